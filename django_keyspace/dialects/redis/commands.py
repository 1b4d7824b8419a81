"""Looks up Redis commands. Importing this module fills the table."""

from django_keyspace.dialects.redis import (
    blocking,
    collections,
    information,
    keys,
    scripts,
    sorting,
    strings,
    transactions,
)
from django_keyspace.dialects.redis.table import COMMANDS, Command

__all__ = [
    "COMMANDS",
    "blocking",
    "collections",
    "find_command",
    "information",
    "keys",
    "scripts",
    "sorting",
    "strings",
    "transactions",
]


def find_command(name: bytes) -> Command | None:
    """Return the command with this name, in any case, or None."""
    return COMMANDS.get(name.decode("latin-1").lower())
