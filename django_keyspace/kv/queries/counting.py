"""Counts the keys in ranges without listing them.

The store counts a few thousand keys in a call, and names the last one. An entry that moves between two calls is missed or
counted twice. To correct that, all calls are repeated in one consistent read. A slice that has grown or shrunk then ends at
another key, so that read also lists the keys around each former end, which give the difference.
"""

from __future__ import annotations

import bisect
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

from django_keyspace.kv.queries.moved_objects import MoveTracker
from django_keyspace.kv.queries.planner import Range, shared_bytes
from django_keyspace.operations import AFTER, KEY_BYTES_MAX, Call
from django_keyspace.operations.steps import Steps

_LISTED_KEYS: Final = 64
"""A range with an upper bound is first listed this far, which is all that a narrow one needs."""
_BATCH_CALLS_MAX: Final = 256
_KEYS_PER_CALL: Final = 16
"""A count with a limit sends a call for this many keys that it lacks, so that it does not run far beyond the limit."""
_SPARE_KEYS: Final = (8, 64, 512)
"""How many keys are listed on each side of a slice's end, step by step."""
_NO_LIMIT: Final = 2**31


@dataclass(slots=True)
class _Slice:
    """The keys that one call counts, from one end of a range.

    Attributes:
        position: which of the caller's ranges it is a part of.
        last: the key at which the call stopped; None if it reached the other end.
    """

    position: int
    keys: Range
    forward: bool = True
    is_listed: bool = False
    last: bytes | None = None
    spare_keys: int = 0


class KeyCounter:
    """Counts the keys in each of some ranges, and stops when their sum has reached ``most``."""

    def __init__(self, moves: MoveTracker, ranges: Sequence[Range], most: int = sys.maxsize) -> None:
        self._moves, self._ranges, self._most = moves, ranges, most
        self._slices: list[_Slice] = []
        self._has_stopped = False

    def count(self) -> Steps[list[int]]:
        """Return the numbers. Entries that move meanwhile may distort them."""
        numbers, total = [0] * len(self._ranges), 0
        pending = [_Slice(at, keys, is_listed=keys.high is not None) for at, keys in enumerate(self._ranges)]
        while pending and total < self._most:
            size = min((self._most - total) // _KEYS_PER_CALL + 1, _BATCH_CALLS_MAX)
            batch, pending = pending[:size], pending[size:]
            answers = yield from self._moves.read_many(list(map(self._call, batch)))
            for part, answer in zip(batch, answers, strict=True):
                number, remainder = self._take(part, answer)
                numbers[part.position] += number
                total += number
                pending += remainder
        self._has_stopped = total >= self._most
        return numbers

    def exact_count(self, checked_max: int = sys.maxsize) -> Steps[list[int] | None]:
        """Return :meth:`count`, or :meth:`recount` if the store was written and the sum is at most ``checked_max``."""
        numbers = yield from self.count()
        if self._moves.saw_writes and sum(numbers) <= checked_max:
            return (yield from self.recount(self._moves.read_many))
        return numbers

    def recount(self, read_many: Callable[[list[Call]], Steps[list[Any]]]) -> Steps[list[int] | None]:
        """Return the numbers at one moment; None if the ranges have changed too much since :meth:`count`."""
        unknown = self._slices
        for spare_keys in _SPARE_KEYS:
            for part in unknown:
                part.spare_keys = spare_keys
            answers = iter((yield from read_many([call for part in self._slices for call in self._recalls(part)])))
            numbers, unknown = [0] * len(self._ranges), []
            for part in self._slices:
                if (number := _recounted(part, answers)) is None:
                    unknown.append(part)
                else:
                    numbers[part.position] += number
            if not unknown:
                return None if self._has_stopped and sum(numbers) < self._most else numbers
        return None

    def _call(self, part: _Slice) -> Call:
        keys = part.keys
        arguments = self._moves.database, keys.prefix, *(keys.start if part.forward else keys.end), part.forward
        if part.is_listed:
            return "list", *arguments, _LISTED_KEYS + part.spare_keys, False
        # A count that reaches its limit does not name its last key, which tells whether it has passed an upper bound.
        return "count", *arguments, _NO_LIMIT if part.forward and keys.high else min(self._most, _NO_LIMIT)

    def _recalls(self, part: _Slice) -> Iterator[Call]:
        yield self._call(part)
        if part.last is not None:
            for skip, forward in ((False, not part.forward), (AFTER, part.forward)):
                yield "list", self._moves.database, part.keys.prefix, part.last, skip, forward, part.spare_keys, False

    def _take(self, part: _Slice, answer: Any) -> tuple[int, list[_Slice]]:
        """Return the number that an answer adds, and what remains to be counted."""
        keys = part.keys
        if part.is_listed:
            if (number := _number_listed(keys, *answer)) is None:
                return (self._most, []) if self._most <= _LISTED_KEYS else (0, [_Slice(part.position, keys)])
        else:
            number, part.last = answer
            if part.forward and keys.high and (part.last is None or part.last >= keys.high):
                return 0, _by_prefixes(part.position, keys.low, keys.high)
        self._slices.append(part)
        if part.last is None:
            return number, []
        rest = keys._replace(low=part.last + b"\0") if part.forward else keys._replace(high=part.last)
        return number, [_Slice(part.position, rest, part.forward)]


def _number_listed(wanted: Range, keys: list[bytes], more: bool) -> int | None:
    """Return the number of keys in a range with an upper bound; None if the listing ends before that."""
    number = bisect.bisect_left(keys, wanted.high or b"")
    return None if more and number == len(keys) else number


def _by_prefixes(position: int, low: bytes, high: bytes) -> list[_Slice]:
    """Split a range into parts that each run to an end of their prefix, because the store knows no other bound."""
    shared = shared_bytes(low, high)
    if shared == len(low):
        parts = [_Slice(position, Range(low, low, high), forward=False)]
    else:
        *prefixes, top = (low[:shared] + bytes([byte]) for byte in range(low[shared], high[shared] + 1))
        parts = [_Slice(position, Range(prefix, max(prefix, low), None)) for prefix in prefixes]
        parts.append(_Slice(position, Range(top, top, high), forward=False))
    return [part for part in parts if len(part.keys.prefix) <= KEY_BYTES_MAX]


def _recounted(part: _Slice, answers: Iterator[Any]) -> int | None:
    """Consume a slice's answers. Returns its number of keys up to its former end; None if they do not tell."""
    if part.is_listed:
        return _number_listed(part.keys, *next(answers))
    counted, last = next(answers)
    number = int(counted)
    if part.last is None:
        return number if last is None else None
    (inside, _), (beyond, more) = next(answers), next(answers)
    if last is None:
        return None if more else number - len(beyond)
    if last in inside:
        return number + int(inside.index(last))
    return number - int(beyond.index(last)) - 1 if last in beyond else None
