"""Asks for confirmation before a command does something irreversible."""

import sys
from argparse import ArgumentParser

from django.core.management.base import CommandError


def add_yes_argument(parser: ArgumentParser) -> None:
    """Add ``--yes``, which skips the confirmation, with the alias that Django's own commands use."""
    parser.add_argument(
        "--yes", "--no-input", "--noinput", dest="yes", action="store_true", help="Do not ask for confirmation."
    )


def add_overwrite_arguments(parser: ArgumentParser) -> None:
    """Add the flags for :func:`confirm_overwriting`. Here, ``--no-input`` does not mean yes."""
    parser.add_argument(
        "--yes", dest="overwrites", action="store_true", help="Replace what exists already, without asking."
    )
    parser.add_argument(
        "--no-input",
        "--noinput",
        dest="interactive",
        action="store_false",
        help="Do not prompt. Without --yes or --keep-existing, fail instead of replacing what exists.",
    )


def confirm_overwriting(warning: str, *, may_prompt: bool) -> None:
    """Like :func:`confirm`, for a load whose data may be older than what it would replace."""
    confirm(f"{warning} To keep them, add --keep-existing.", yes=False, may_prompt=may_prompt)


def confirm(warning: str, *, yes: bool, may_prompt: bool = True) -> None:
    """Continue only if the user agrees. Without a terminal there is no prompt, but "yes" may still be piped in.

    Arguments:
        warning: a sentence that says what will happen.
        yes: the user has agreed already, with ``--yes``.
        may_prompt: False refuses without reading standard input.
    Raises:
        CommandError: the answer is not yes, or there is none.
    """
    if yes:
        return
    has_terminal = may_prompt and sys.stdin is not None and sys.stdin.isatty()
    if has_terminal:  # not on standard output, which a program may be reading
        sys.stderr.write(f"{warning}\nType 'yes' to continue: ")
        sys.stderr.flush()
    try:
        reply = input().strip().lower() if may_prompt else ""
    except EOFError, OSError, RuntimeError:
        reply = ""
    if reply != "yes":
        raise CommandError(
            "Nothing was changed." if has_terminal else f"{warning} Nothing was changed. Add --yes to confirm."
        )
