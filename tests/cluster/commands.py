"""Runs a management command against a cluster."""

import io

from django.core.management import call_command
from django.core.management.base import CommandError


def run(name: str, *arguments: str) -> tuple[str, str | None]:
    """``(output, error or None)`` of a command."""
    out = io.StringIO()
    more = [] if name == "keyspace_recover" else ["--timeout", "20000"]  # the machine may be busy
    try:
        call_command(name, *arguments, *more, stdout=out, stderr=io.StringIO(), no_color=True)
    except CommandError as error:
        return out.getvalue(), str(error)
    return out.getvalue(), None
