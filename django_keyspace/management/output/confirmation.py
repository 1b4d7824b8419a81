"""Asks for confirmation before a command does something irreversible."""

from __future__ import annotations

import sys
from argparse import ArgumentParser

from django.core.management.base import CommandError


def add_yes_argument(parser: ArgumentParser) -> None:
    """Add ``--yes``, which skips the confirmation, with the alias that Django's own commands use."""
    parser.add_argument(
        "--yes", "--no-input", "--noinput", dest="yes", action="store_true", help="Do not ask for confirmation."
    )


def confirm(warning: str, *, yes: bool) -> None:
    """Continue only if the user agrees. Without a terminal there is no prompt, but "yes" may still be piped in.

    Arguments:
        warning: a sentence that says what will happen.
        yes: the user has agreed already, with ``--yes``.
    Raises:
        CommandError: the answer is not yes, or there is none.
    """
    if yes:
        return
    has_terminal = sys.stdin is not None and sys.stdin.isatty()
    if has_terminal:  # not on standard output, which a program may be reading
        sys.stderr.write(f"{warning}\nType 'yes' to continue: ")
        sys.stderr.flush()
    try:
        reply = input().strip().lower()
    except (EOFError, OSError, RuntimeError):
        reply = ""
    if reply != "yes":
        raise CommandError(
            "Nothing was changed." if has_terminal else f"{warning} Nothing was changed. Add --yes to confirm."
        )
