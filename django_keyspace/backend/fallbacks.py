"""``on_error="miss"``: the fallback results of operations while the store cannot be reached.

A read is a miss, and a write reports that it was not done. A caller never wins anything because the store is down:
``add``, ``cas`` and similar operations return False, and ``atomic``, ``script`` and ``status`` always raise. The table
is keyed by operation, so every cache method, sync or async, degrades by the same rule.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from itertools import count
from typing import Any, Final

from django_keyspace._utils.rate_limited_log import RateLimitedLog
from django_keyspace.exceptions import KeyspaceError, MissingKey, StorageError, TransportError, UnknownOutcome

logger = logging.getLogger("django_keyspace.backend")

OUTAGES: Final = (StorageError, TransportError, UnknownOutcome)
"""Errors that mean that the store, not the caller, is at fault."""
LOG_INTERVAL_S: Final = 30.0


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


def unlogged(error: KeyspaceError) -> KeyspaceError:
    """Mark an error whose cause has been logged, so that :class:`OutageLog` only counts it. Returns the error."""
    vars(error)["_is_unlogged"] = True
    return error


class OutageLog:
    """Counts the errors that were turned into misses, and logs each kind at most every thirty seconds."""

    def __init__(self) -> None:
        self.counts: dict[str, int] = {}
        self._counters: defaultdict[str, count[int]] = defaultdict(partial(count, 1))
        self._log = RateLimitedLog(logger, LOG_INTERVAL_S)

    def note(self, name: str, error: KeyspaceError) -> None:
        """Count an error, and perhaps log it."""
        number = self.counts[error.code] = next(self._counters[error.code])
        if hasattr(error, "_is_unlogged"):
            return
        message = f"{name} answers as if the store were empty ({error.code}, {number} so far): {error}"
        self._log.log(logging.ERROR, (error.code,), message)
