"""Lets a value expire with the key-value objects that it depends on. Their expiry is no write, so it invalidates nothing.

The deadline is written as a tag, such as ``"expires:1800000000000"``. It then reaches the values that are built from this one
in the same way as any other tag.
"""

import re
import time
from collections.abc import Collection
from typing import Final

from django_keyspace.operations import Expire

_PREFIX: Final = "expires:"
_DEADLINE_TAG: Final = re.compile(rf"{_PREFIX}\d{{13}}")


def deadline_name(deadline_ms: int) -> str:
    """Return the tag for a record's deadline. All have the same length, so the earliest sorts first."""
    return f"{_PREFIX}{min(deadline_ms, 10**13 - 1):013}"


def deadline_names(names: Collection[str]) -> set[str]:
    """Return the tags of deadlines among some names."""
    return set(filter(_DEADLINE_TAG.fullmatch, names))


def limited(expire: Expire, names: Collection[str]) -> Expire:
    """Return a write's ``expire`` argument, or the earliest deadline among its tags if that comes first."""
    deadlines = deadline_names(names)
    if not deadlines:
        return expire
    deadline_ms = int(min(deadlines).removeprefix(_PREFIX))
    left_ms = max(deadline_ms - time.time_ns() // 1_000_000, 0)
    return min(expire, left_ms) if isinstance(expire, int) else left_ms
