"""Enforces a node's limit on the size of a reply while the reply is being built.

A read stops at the limit and raises ``ValueTooLarge``. A write in the log cannot stop, because every member must apply it, and
earlier releases apply it in full. So it continues without keeping its results, and its reply is *dropped*: the result is an
``UnknownOutcome``. Nodes normally refuse such a write before they log it: see ``node/server/write_admission.py``.

Dropping a reply never changes the stored state. The exactly-once table would not have kept a result of that size either.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from django_keyspace.exceptions import KeyspaceError, UnknownOutcome, ValueTooLarge
from django_keyspace.operations import Call
from django_keyspace.operations.steps import Steps

NO_LIMIT: Final = 2**62
_ITEM_BYTES: Final = 16
"""Counted for each key or record besides its length. More would drop results that fit into the exactly-once table."""
_SMALL: Final = frozenset({str, bool, int, type(None)})
_HARMLESS_READS: Final = frozenset({"get", "get_many", "exists", "ttl", "list", "count"})
"""Reads that cannot fail, so that skipping them does not change the outcome of an atomic block."""


def size_of(result: Any, item_bytes: int = _ITEM_BYTES) -> int:
    """Return the size of the keys and records in a result. A dropped reply exceeds every limit."""
    kind = type(result)
    if kind is bytes:
        return len(result) + item_bytes
    if kind is not list and kind is not tuple:
        return NO_LIMIT if kind is UnknownOutcome else 0
    size_bytes = 0
    for part in result:
        if type(part) not in _SMALL:  # Fast path: saves a call for most parts
            size_bytes += size_of(part, item_bytes)
    return size_bytes


def reply_too_large(limit_bytes: float) -> ValueTooLarge:
    """Return the error for a call that was refused because of its reply."""
    return ValueTooLarge(
        f"The reply would exceed the limit of {limit_bytes:,} bytes. Nothing was changed. Read fewer values at a time, or "
        "raise the node's --value-bytes-max."
    )


def dropped_reply() -> UnknownOutcome:
    """Return the result of a write whose reply was too large."""
    return UnknownOutcome("The write was applied, but its reply is too large to send. Read the keys to see the result.")


class ReplyBudget:
    """Counts the parts of one reply against a limit.

    Arguments:
        error: returns the error to raise, given the limit.
    """

    def __init__(self, limit_bytes: float, error: Callable[[float], KeyspaceError] = reply_too_large) -> None:
        self._error = error
        self._limit_bytes = self._room_bytes = limit_bytes

    def spend[T](self, part: T) -> T:
        """Count a part and return it. Raises the error once the limit is exceeded."""
        self._room_bytes -= size_of(part)
        if self._room_bytes < 0:
            raise self._error(self._limit_bytes)
        return part

    def collect[T](self, parts: Iterable[T]) -> list[T]:
        """Return the parts as a list. Pass an iterator, so that no part is made after the limit is exceeded."""
        return list(parts if self._limit_bytes >= NO_LIMIT else map(self.spend, parts))

    def run[T](self, steps: Steps[T]) -> Steps[T]:
        """Run steps that gather the results of their reads, and count those results.

        Each call, result and error passes through unchanged, until a result exceeds the limit.
        """
        try:
            call = next(steps)
            while True:
                try:
                    result = yield call
                except KeyspaceError as error:
                    call = steps.throw(error)
                else:
                    call = steps.send(self.spend(result))
        except StopIteration as end:
            value: T = end.value
            return value


def apply_block(apply: Callable[[Call], Any], calls: Sequence[Call], limit_bytes: int) -> list[Any] | UnknownOutcome:
    """Apply all operations of a batch or an atomic block. Returns their results, or a dropped reply if those exceed the limit."""
    if limit_bytes == NO_LIMIT:
        return list(map(apply, calls))
    results = []
    remaining_calls = iter(calls)
    for call in remaining_calls:
        results.append(apply(call))
        limit_bytes -= size_of(results[-1])
        if limit_bytes < 0:
            break
    else:
        return results
    # The reply is too large. The remaining writes must still be applied, but no result is kept in memory.
    results.clear()
    for call in remaining_calls:
        if call[0] not in _HARMLESS_READS:
            apply(call)
    return dropped_reply()


def drop_excess(results: Iterable[Any], limit_bytes: int) -> list[Any]:
    """Return the results of independent writes, and drop each reply that would take their total over the limit."""
    if limit_bytes == NO_LIMIT:
        return list(results)
    replies = []
    for result in results:
        size_bytes = 0 if result is True else size_of(result)
        if size_bytes <= limit_bytes:
            limit_bytes -= size_bytes
            replies.append(result)
        else:
            replies.append(result if isinstance(result, KeyspaceError) else dropped_reply())
    return replies
