"""Answers a ``scan`` in the client, with ``list``, ``count`` and ``get_many``.

This serves nodes that lack the operation, and scans beyond the store's limits. Pages are no snapshot. So if the store was
written meanwhile, all pages are read again in one batch, and the scan is repeated on that copy.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from typing import Any, Final, NamedTuple

from django_keyspace.kv.queries.planner import RANGES_MAX, Range
from django_keyspace.operations import PAGE_ROWS_MAX, Call, safe_read
from django_keyspace.operations.scanner import Bounds, Page, Ranges, Scanner, beyond
from django_keyspace.store.records.record import HEADER_BYTES

EXACT_MAX: Final = 10_000
"""Up to this many rows are listed to count or skip them, so that the result is exact beside writers."""
_COPIED_MAX: Final = 50_000
"""The most rows that one batch reads again."""
_ATTEMPTS: Final = 5
_SPARE_ROWS: Final = 16
_ROWS_MAX: Final = PAGE_ROWS_MAX * 4 // 5
"""A page leaves room for the rows that arrive before it is read again."""


class Answer(NamedTuple):
    """The outcome of a scan.

    Attributes:
        revision: a record with a higher revision may have been written after its row was read.
        is_snapshot: False if an object that moved meanwhile may have been missed, or seen twice.
    """

    result: Any
    revision: int
    is_snapshot: bool = True


class _Copy(NamedTuple):
    """All rows between two bounds, in ascending order, and their objects' keys."""

    low: bytes
    high: bytes
    rows: list[bytes]
    keys: list[bytes]


class PagedReader:
    """A :class:`~django_keyspace.operations.scanner.Reader` that blocks in ``execute``."""

    def __init__(self, execute: Callable[[Call], Any], database: int, record_prefix: bytes) -> None:
        self._execute, self._database, self._record_prefix = execute, database, record_prefix
        self._copies: list[_Copy] = []
        self._values: dict[bytes, bytes | None] = {}
        self._revisions: set[int] = set()
        self._room, self._probes_may_lag = _COPIED_MAX, False

    def scan(self, question: Sequence[Any], rivals: Sequence[Ranges], ranges: Ranges) -> Answer:
        """Answer a question. If it has several ranges, one batch reads the beginning of each."""
        name, *arguments = question
        if name in ("cheapest", "spans"):  # these only prepare another question
            self._room = 0
        for low, high in sorted(ranges)[:RANGES_MAX] if len(ranges) > 1 else ():
            if not self._copies or self._copies[-1].high <= low:
                self._copies.append(_Copy(low, high, [], []))
        for _ in range(_ATTEMPTS):
            if self._copies or self._values:
                self._read_again()
            result = Scanner(self, rivals)(name, arguments)
            if len(self._revisions) <= 1 or self._room <= 0 or result is None:
                break
            # An object that matches throughout passes a filter's probe at any revision, unlike one that places it in an order.
            self._probes_may_lag = name != "slice" or not any(other for other, *_ in arguments[0][1:])
        return Answer(result, min(self._revisions, default=0), len(self._revisions) <= 1)

    def page(self, bounds: Bounds, forward: bool, most: int) -> Page:
        """Return rows from a copy, which is made if there is none."""
        low, high = bounds
        if low >= high:
            return Page([], [], None)
        copy = self._copy_at(bounds, forward, most)
        inside, step = slice(bisect_left(copy.rows, low), bisect_left(copy.rows, high)), 1 if forward else -1
        rows, keys = copy.rows[inside][::step], copy.keys[inside][::step]
        if len(rows) > most:
            return Page(rows[:most], keys[:most], beyond(bounds, rows[most - 1], forward))
        return Page(rows, keys, (copy.high, high) if forward else (low, copy.low))

    def skip(self, bounds: Bounds, forward: bool, most: int) -> tuple[int, Bounds | None]:
        """List the first rows, and let the store count those beyond :data:`EXACT_MAX`."""
        rest: Bounds | None = bounds
        number, may_count = 0, True
        while rest and number < most:
            if number > EXACT_MAX:
                self._room = 0
            if may_count and number > _SPARE_ROWS and self._room <= 0 and (wanted := Range.of(rest)).covers(wanted.low):
                counted, last = self._read(("count", self._database, *wanted.walk(forward), 0))
                if last is None and forward and wanted.high is None and number + counted <= most:
                    return number + counted, None
                if may_count := last is not None and wanted.covers(last) and number + counted <= most:
                    number, rest = number + counted, beyond(rest, last, forward)
            else:
                rows, _, rest = self.page(rest, forward, min(most - number, 4 * (number + _SPARE_ROWS)))
                number += len(rows)
        return number, rest

    def contains(self, rows: list[bytes]) -> Sequence[object]:
        """Probe rows."""
        return self._get(rows, self._execute if self._probes_may_lag else self._read)

    def look_up(self, rows: Iterable[bytes]) -> list[bytes]:
        """Return the objects' keys for the rows that exist."""
        rows = list(rows)
        if len(rows) > self._room:  # too many to read again in one batch
            self._room = 0
        prefix, pairs = self._record_prefix, zip(rows, self._get(rows, self._read), strict=True)
        return [row[len(prefix) :] if row.startswith(prefix) else value[HEADER_BYTES:] for row, value in pairs if value]

    def records(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return none, so that the query loads them."""
        return []

    def reserve(self, items: Sequence[bytes]) -> None:
        """No-op: this answer is not sent anywhere."""

    def _get(self, rows: Sequence[bytes], read: Callable[[Call], Any]) -> list[bytes | None]:
        known = self._values if self._room > 0 else {}
        unknown = [row for row in rows if row not in known]
        # A node answers get_many on its event loop, so other clients would wait for a long one.
        for start in range(0, len(unknown), PAGE_ROWS_MAX):
            part = unknown[start : start + PAGE_ROWS_MAX]
            known.update(zip(part, read(("get_many", self._database, part)), strict=True))
        return [known[row] for row in rows]

    def _copy_at(self, bounds: Bounds, forward: bool, most: int) -> _Copy:
        """Return the copy that covers one end of a range. Copies never overlap."""
        (low, high), copies = bounds, self._copies
        first, end = bisect_right(copies, low, key=attrgetter("high")), bisect_left(copies, high, key=attrgetter("low"))
        if first < end:
            nearest = copies[first if forward else end - 1]
            if nearest.low <= low if forward else high <= nearest.high:
                return nearest
            bounds = (low, nearest.low) if forward else (nearest.high, high)
        listing = self._listing(bounds, forward, min(most + _SPARE_ROWS, _ROWS_MAX))
        copy = self._copy(bounds, forward, *self._read(listing))
        if self._room > 0:
            copies.insert(first if forward else end, copy)
            self._room -= len(copy.rows)
        return copy

    def _read_again(self) -> None:
        calls = [
            self._listing((low, high), True, min(len(rows) * 5 // 4 + _SPARE_ROWS, PAGE_ROWS_MAX))
            for low, high, rows, _ in self._copies
        ]
        calls.append(("get_many", self._database, list(self._values)))
        self._revisions.clear()
        # A read that failed in the batch raises its error when it is sent alone.
        *listings, entries = (
            answer if status == "ok" else self._read(call)
            for call, (status, answer) in zip(calls, self._read(("batch", calls)), strict=True)
        )
        self._copies = [
            self._copy((old.low, old.high), True, *new) for old, new in zip(self._copies, listings, strict=True)
        ]
        self._values = dict(zip(self._values, entries, strict=True))

    def _listing(self, bounds: Bounds, forward: bool, rows: int) -> Call:
        wanted = Range.of(bounds)
        return "list", self._database, *wanted.walk(forward), rows, not wanted.low.startswith(self._record_prefix)

    def _copy(self, bounds: Bounds, forward: bool, listed: list[Any], more: bool) -> _Copy:
        (low, high), listed = bounds, listed if forward else listed[::-1]
        if low.startswith(self._record_prefix):
            rows = [row for row in listed if low <= row < high]
            keys = [row[len(self._record_prefix) :] for row in rows]
        else:
            rows = [row for row, _ in listed if low <= row < high]
            keys = [value[HEADER_BYTES:] for row, value in listed if low <= row < high]
        if more and len(rows) == len(listed):
            low, high = (low, rows[-1] + b"\0") if forward else (rows[0], high)
        return _Copy(low, high, rows, keys)

    def _read(self, call: Call) -> Any:
        answer, revision, *_ = self._execute(safe_read(call))
        self._revisions.add(revision)
        return answer
