"""``on_error="miss"``: the fallback results of operations while the store cannot be reached.

A read is a miss, and a write reports that it was not done. A caller never wins anything because the store is down:
``add``, ``cas`` and similar operations return False, and ``atomic``, ``script`` and ``status`` always raise. The table
is keyed by operation, so every cache method, sync or async, degrades by the same rule.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from django_keyspace.exceptions import KeyspaceError, MissingKey


def _missing(arguments: tuple[Any, ...], error: KeyspaceError) -> Any:
    raise MissingKey(f"The store cannot be reached, so the key counts as missing: {error}") from error


def _at(arguments: tuple[Any, ...], error: KeyspaceError) -> Any:
    _, _, _, (name, *inner) = arguments
    if name not in MISS_ANSWERS:
        raise error
    return MISS_ANSWERS[name](tuple(inner), error), 0, None, ""


def _answer(value: Any) -> Callable[[tuple[Any, ...], KeyspaceError], Any]:
    return lambda arguments, error: value


MISS_ANSWERS: Final[dict[str, Callable[[tuple[Any, ...], KeyspaceError], Any]]] = {
    "get": _answer(None),
    "get_many": lambda arguments, error: [None] * len(arguments[1]),
    "exists": _answer(False),
    "length": _answer(None),
    "ttl": _answer(None),
    "list": lambda arguments, error: ([], False),
    "count": _answer((0, None)),
    "match_regex": _answer(([], None)),
    "match_similar": _answer(([], None)),
    "at": _at,
    "set": _answer(False),
    "set_many": _answer(0),
    "touch": _answer(False),
    "delete": _answer(False),
    "delete_many": _answer(0),
    "incr": _missing,
    "incr_float": _missing,
    "append": _answer(0),
    "cas": _answer((False, None)),
    "remove": _answer(None),
    "rename": _answer(False),
    "prune": _answer(0),
    "delete_range": _answer(0),
    "clear": _answer(0),
    "set_expiry": _answer(False),
    "remove_expiry": _answer(0),
    "clear_expiries": _answer(0),
    "cull": _answer(0),
    "collection_read": _answer(None),
    "collection_write": _answer(None),
    "invalidate": _answer(False),
    "batch": lambda arguments, error: [(error.code, str(error))] * len(arguments[0]),
}
"""The fallback result of each operation while the store is unreachable. Operations that are not listed raise."""
