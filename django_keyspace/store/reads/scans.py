"""Runs a ``scan`` in one transaction, within its limits of time and reply size. See ``operations/scanner.py``.

A scan never enters the log, so whether it finishes may depend on the clock.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice, takewhile
from time import monotonic
from typing import TYPE_CHECKING, Any, Final

from django_keyspace.operations.scanner import Bounds, Page, Ranges, Scanner, beyond
from django_keyspace.store.records.record import HEADER_BYTES, deadline_of
from django_keyspace.store.retention.expiry import are_all_live

if TYPE_CHECKING:
    from django_keyspace.store.environment import Environment

REPLY_BYTES_MAX: Final = 15 * 2**20
"""This fits into a frame of any node."""
RECORD_BYTES_MAX: Final = 8 * 2**20
_BYTES_PER_ITEM: Final = 5
_STRIDE_MAX: Final = 1024


class _OverLimit(Exception):
    pass


def scan(
    txn: Any,
    store: Environment,
    now_ms: int,
    database: int,
    prefix: bytes,
    question: Sequence[Any],
    rivals: Sequence[Ranges],
    time_ms: int,
) -> tuple[bool, Any]:
    """Return ``(True, answer)``, or ``(False, None)`` if that would take too long or be too large."""
    name, *arguments = question
    try:
        return True, Scanner(_Snapshot(txn, store, now_ms, database, prefix, time_ms), rivals)(name, arguments)
    except _OverLimit:
        return False, None


class _Snapshot:
    """A :class:`~django_keyspace.operations.scanner.Reader`. It reads deadlines only while a record may have expired."""

    def __init__(self, txn: Any, store: Environment, now_ms: int, database: int, prefix: bytes, time_ms: int) -> None:
        self._cursor, self._record_prefix, self._now_ms = txn.cursor(db=store.databases[database]), prefix, now_ms
        self._are_all_live = are_all_live(txn, store, now_ms, database)
        self._ends_s, self._room_bytes = monotonic() + time_ms / 1000, REPLY_BYTES_MAX

    def page(self, bounds: Bounds, forward: bool, most: int) -> Page:
        (low, high), now_ms = bounds, self._now_ms
        if low.startswith(self._record_prefix):  # records may be large, so no list holds them
            rows = self._keys(bounds, forward, most)
            rest = beyond(bounds, rows[-1], forward) if len(rows) == most else None
            if not self._are_all_live:
                deadlines = self._deadlines(bounds, forward, len(rows))
                rows = [row for row, (at_ms,) in zip(rows, deadlines, strict=True) if not 0 < at_ms <= now_ms]
            start = len(self._record_prefix)
            return Page(rows, [row[start:] for row in rows], rest)
        is_inside = (high,).__gt__ if forward else (low,).__le__
        pairs: list[Any] = list(takewhile(is_inside, islice(self._walk(bounds, forward, True, True), most)))
        rest = beyond(bounds, pairs[-1][0], forward) if len(pairs) == most else None
        if not self._are_all_live:
            pairs = [(row, value) for row, value in pairs if not 0 < deadline_of(value)[0] <= now_ms]
        return Page([row for row, _ in pairs], [value[HEADER_BYTES:] for _, value in pairs], rest)

    def skip(self, bounds: Bounds, forward: bool, most: int) -> tuple[int, Bounds | None]:
        number, stride, (low, high) = 0, 16, bounds
        while number < most:
            stride = min(2 * stride, _STRIDE_MAX, most - number)
            # Fast path: C code takes a whole stride, and only its last key is compared.
            if self._are_all_live:
                live, last = stride, next(islice(self._walk(bounds, forward, True, False), stride - 1, None), b"")
            else:
                deadlines = self._deadlines(bounds, forward, stride)
                live = stride - len([None for (at_ms,) in deadlines if 0 < at_ms <= self._now_ms])
                last = self._cursor.key() if len(deadlines) == stride else b""
            if not low <= last < high:
                rows = (
                    self._keys(bounds, forward, stride)
                    if self._are_all_live
                    else self.page(bounds, forward, stride).rows
                )
                return number + len(rows), None
            number, bounds = number + live, beyond(bounds, last, forward)
        return number, bounds

    def contains(self, rows: list[bytes]) -> Sequence[object]:
        self._check_time()
        if self._are_all_live:
            return list(map(self._cursor.set_key, rows))
        return [self._get(row) is not None for row in rows]

    def look_up(self, rows: Iterable[bytes]) -> list[bytes]:
        keys, prefix = [], self._record_prefix
        for row in rows:
            self._check_time()
            if value := self._get(row):
                key = row[len(prefix) :] if row.startswith(prefix) else value[HEADER_BYTES:]
                self._use_room(len(key) + _BYTES_PER_ITEM)
                keys.append(key)
        return keys

    def records(self, keys: Sequence[bytes]) -> list[bytes | None]:
        found, room_bytes = [], min(self._room_bytes, RECORD_BYTES_MAX)
        for key in keys:
            self._check_time()
            record = self._get(self._record_prefix + key)
            if (room_bytes := room_bytes - len(record or b"") - _BYTES_PER_ITEM) < 0:
                return []
            found.append(record)
        return found

    def reserve(self, items: Sequence[bytes]) -> None:
        self._use_room(sum(map(len, items)) + _BYTES_PER_ITEM * len(items))

    def _use_room(self, size_bytes: int) -> None:
        self._room_bytes -= size_bytes
        if self._room_bytes < 0:
            raise _OverLimit

    def _get(self, row: bytes) -> bytes | None:
        record: bytes | None = self._cursor.get(row)
        return None if record is None or 0 < deadline_of(record)[0] <= self._now_ms else record

    def _keys(self, bounds: Bounds, forward: bool, most: int) -> list[bytes]:
        (low, high), keys = bounds, self._walk(bounds, forward, True, False)
        return list(takewhile(high.__gt__ if forward else low.__le__, islice(keys, most)))

    def _deadlines(self, bounds: Bounds, forward: bool, most: int) -> list[tuple[int]]:
        return list(map(deadline_of, islice(self._walk(bounds, forward, False, True), most)))

    def _walk(self, bounds: Bounds, forward: bool, keys: bool, values: bool) -> Iterator[Any]:
        """Return the rows from one end of a range. They continue past the other end."""
        self._check_time()
        cursor, (low, high) = self._cursor, bounds
        if forward:
            return iter(cursor.iternext(keys, values) if cursor.set_range(low) else ())
        is_found = cursor.prev() if cursor.set_range(high) else cursor.last()
        return iter(cursor.iterprev(keys, values) if is_found else ())

    def _check_time(self) -> None:
        if monotonic() >= self._ends_s:
            raise _OverLimit
