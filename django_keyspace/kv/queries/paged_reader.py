"""Answers a ``scan`` in the client, with ``list``, ``count`` and ``get_many``.

This serves nodes that lack the operation, and scans beyond the store's limits. Pages are no snapshot, so the reader keeps a
copy of what it reads, and notes the store's revision at each read. If the revisions differ, one batch reads everything again,
and the scan is repeated on that copy. If there is too much to copy, the answer says that it is no snapshot.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from typing import Any, Final, NamedTuple

from django_keyspace.kv.queries.planner import RANGES_MAX, Range
from django_keyspace.operations import PAGE_ROWS_MAX, Call, safe_read
from django_keyspace.operations.scan_questions import Bounds, Ranges
from django_keyspace.operations.scan_walker import Page, beyond
from django_keyspace.operations.scanner import Scanner
from django_keyspace.store.reads.scans import key_of_object
from django_keyspace.store.records.record import HEADER_BYTES

EXACT_MAX: Final = 10_000
"""Up to this many rows are listed to count or skip them, so that the result is exact beside writers."""
_COPIED_MAX: Final = 50_000
"""The most rows that one batch reads again."""
_ATTEMPTS: Final = 5
"""A repeated scan may need rows outside its copies. Reading those can bring in another revision, and so another attempt."""
_SPARE_ROWS: Final = 16
"""A listing has this many more rows than are needed, in case some are deleted or inserted before it is read again."""
_ROWS_MAX: Final = PAGE_ROWS_MAX * 4 // 5
"""A page leaves room for the rows that arrive before it is read again."""
_SKIP_GROWTH: Final = 4
"""While rows are skipped, a page has this many times the rows of all earlier ones."""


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
    """All rows from ``low`` up to ``high``, in ascending order, and their objects' keys."""

    low: bytes
    high: bytes
    rows: list[bytes]
    keys: list[bytes]


class PagedReader:
    """A :class:`~django_keyspace.operations.scan_walker.Reader` that blocks in ``execute``."""

    def __init__(self, execute: Callable[[Call], Any], database: int, record_prefix: bytes) -> None:
        self._execute = execute
        self._database = database
        self._record_prefix = record_prefix
        self._copies: list[_Copy] = []  # in ascending order; they never overlap
        self._values: dict[bytes, bytes | None] = {}  # the copies of single rows
        self._revisions: set[int] = set()
        self._room = _COPIED_MAX  # how many more rows may be copied. Without room, no snapshot is attempted.
        self._probes_may_lag = False

    def scan(self, question: Sequence[Any], rivals: Sequence[Ranges], ranges: Ranges) -> Answer:
        """Answer a question about some ranges."""
        name, *arguments = question
        if name in ("cheapest", "spans"):  # these only prepare another question, so they need no snapshot
            self._room = 0
        if len(ranges) > 1:
            self._plan_first_batch(ranges)
        for _ in range(_ATTEMPTS):
            if self._copies or self._values:
                self._read_again()
            result = Scanner(self, rivals)(name, arguments)
            has_given_way = result is None
            if self._is_snapshot or self._room <= 0 or has_given_way:
                break
            # An object that matches throughout passes a filter's probe at any revision. Reading such probes late therefore
            # does not spoil the snapshot. A probe that places an object in an order does.
            self._probes_may_lag = not _orders_by_probes(question)
        oldest_revision = min(self._revisions, default=0)
        return Answer(result, oldest_revision, self._is_snapshot)

    def page(self, bounds: Bounds, forward: bool, most: int) -> Page:
        """Return rows from a copy, which is made if there is none."""
        low, high = bounds
        if low >= high:
            return Page([], [], None)
        copy = self._copy_at(bounds, forward, most)
        start = bisect_left(copy.rows, low)
        stop = bisect_left(copy.rows, high)
        rows = copy.rows[start:stop]
        keys = copy.keys[start:stop]
        if not forward:
            rows.reverse()
            keys.reverse()
        if len(rows) > most:
            rest = beyond(bounds, rows[most - 1], forward)
            return Page(rows[:most], keys[:most], rest)
        beyond_the_copy = (copy.high, high) if forward else (low, copy.low)
        return Page(rows, keys, beyond_the_copy)

    def skip(self, bounds: Bounds, forward: bool, most: int) -> tuple[int, Bounds | None]:
        """Pass over ``most`` rows, or all. Returns their number, and the rest of the range.

        Rows are listed for as long as a snapshot is attempted. After that the store counts them, which is cheaper.
        """
        rest: Bounds | None = bounds
        number = 0
        may_count = True
        while rest and number < most:
            if number > EXACT_MAX:
                self._room = 0
            lacking = most - number
            is_long = number > _SPARE_ROWS  # a short range ends within the first page, which saves the count
            if may_count and is_long and self._room <= 0:
                counted = self._count_some(rest, forward, lacking)
                if counted is None:
                    may_count = False
                    continue
                passed, rest = counted
            else:
                size = min(lacking, _SKIP_GROWTH * (number + _SPARE_ROWS))
                rows, _, rest = self.page(rest, forward, size)
                passed = len(rows)
            number += passed
        return number, rest

    def contains(self, rows: list[bytes]) -> Sequence[object]:
        """Return a true value for each of these rows that exists."""
        read = self._execute if self._probes_may_lag else self._read
        return self._get(rows, read)

    def look_up(self, rows: Iterable[bytes]) -> list[bytes]:
        """Return the objects' keys for those of some rows that exist."""
        rows = list(rows)
        if len(rows) > self._room:  # too many to read again in one batch
            self._room = 0
        values = self._get(rows, self._read)
        keys = []
        for row, value in zip(rows, values, strict=True):
            if value is not None:
                keys.append(key_of_object(row, value, self._record_prefix))
        return keys

    def records(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return none, so that the query loads them."""
        return []

    def reserve(self, items: Sequence[bytes]) -> None:
        """No-op: this answer is not sent anywhere."""

    @property
    def _is_snapshot(self) -> bool:
        return len(self._revisions) <= 1

    def _plan_first_batch(self, ranges: Ranges) -> None:
        """Add an empty copy of each range. Reading those again fetches the beginnings of all ranges in one call."""
        for low, high in sorted(ranges)[:RANGES_MAX]:
            overlaps = bool(self._copies) and low < self._copies[-1].high
            if not overlaps:
                self._copies.append(_Copy(low, high, [], []))

    def _count_some(self, bounds: Bounds, forward: bool, most: int) -> tuple[int, Bounds | None] | None:
        """Let the store count the next few thousand rows. Returns their number and the rest of the range.

        ``count`` knows only a prefix and a start. Returns None if it has therefore passed the range's end, or ``most`` rows.
        """
        wanted = Range.of(bounds)
        if not wanted.covers(wanted.low):  # the range is empty
            return None
        counted, last_row = self._read(("count", self._database, *wanted.walk(forward), 0))
        if counted > most:
            return None
        if last_row is None:  # the count has reached the end of the prefix
            ends_with_its_prefix = forward and wanted.high is None
            return (counted, None) if ends_with_its_prefix else None
        if not wanted.covers(last_row):
            return None
        return counted, beyond(bounds, last_row, forward)

    def _get(self, rows: Sequence[bytes], read: Callable[[Call], Any]) -> list[bytes | None]:
        """Return the values of some rows, from their copies if they have any."""
        known = self._values if self._room > 0 else {}
        unknown = [row for row in rows if row not in known]
        # A node answers get_many on its event loop, so other clients would wait for a long one.
        for start in range(0, len(unknown), PAGE_ROWS_MAX):
            part = unknown[start : start + PAGE_ROWS_MAX]
            values = read(("get_many", self._database, part))
            known.update(zip(part, values, strict=True))
        return [known[row] for row in rows]

    def _copy_at(self, bounds: Bounds, forward: bool, most: int) -> _Copy:
        """Return the copy that covers the end of a range at which a walk starts. Makes one if there is none."""
        low, high = bounds
        # The copies from `first` up to `end` overlap the range.
        first = bisect_right(self._copies, low, key=attrgetter("high"))
        end = bisect_left(self._copies, high, key=attrgetter("low"))
        if first < end:
            if forward:
                nearest = self._copies[first]
                gap = low, nearest.low
            else:
                nearest = self._copies[end - 1]
                gap = nearest.high, high
            gap_low, gap_high = gap
            if gap_low >= gap_high:
                return nearest
            bounds = gap  # the new copy must not overlap the nearest one

        size = min(most + _SPARE_ROWS, _ROWS_MAX)
        listed, has_more = self._read(self._listing(bounds, forward, size))
        copy = self._copy_of(bounds, forward, listed, has_more)
        if self._room > 0:
            self._copies.insert(first if forward else end, copy)
            self._room -= len(copy.rows)
        return copy

    def _read_again(self) -> None:
        """Replace all copies with what one batch reads."""
        calls = []
        for copy in self._copies:
            grown_rows = len(copy.rows) * 5 // 4 + _SPARE_ROWS  # rows may have arrived
            size = min(grown_rows, PAGE_ROWS_MAX)
            calls.append(self._listing((copy.low, copy.high), True, size))
        calls.append(("get_many", self._database, list(self._values)))

        self._revisions.clear()
        *listings, values = self._read_batch(calls)

        copies = []
        for old, (listed, has_more) in zip(self._copies, listings, strict=True):
            copies.append(self._copy_of((old.low, old.high), True, listed, has_more))
        self._copies = copies
        self._values = dict(zip(self._values, values, strict=True))

    def _listing(self, bounds: Bounds, forward: bool, rows: int) -> Call:
        """Return the call that lists the first rows of a range. It may list further ones of the same prefix."""
        wanted = Range.of(bounds)
        needs_values = not wanted.low.startswith(self._record_prefix)  # an index entry has its object's key there
        return "list", self._database, *wanted.walk(forward), rows, needs_values

    def _copy_of(self, bounds: Bounds, forward: bool, listed: list[Any], has_more: bool) -> _Copy:
        """Return the copy that the answer to a :meth:`_listing` makes."""
        low, high = bounds
        if not forward:
            listed = listed[::-1]
        if low.startswith(self._record_prefix):
            rows = [row for row in listed if low <= row < high]
            keys = [row[len(self._record_prefix) :] for row in rows]
        else:
            entries = [(row, value) for row, value in listed if low <= row < high]
            rows = [row for row, _ in entries]
            keys = [value[HEADER_BYTES:] for _, value in entries]

        has_stopped_inside = has_more and len(rows) == len(listed)
        if has_stopped_inside:  # the copy covers only as much of the range as was listed
            if forward:
                high = rows[-1] + b"\0"
            else:
                low = rows[0]
        return _Copy(low, high, rows, keys)

    def _read_batch(self, calls: list[Call]) -> list[Any]:
        outcomes = self._read(("batch", calls))
        answers = []
        for call, (status, answer) in zip(calls, outcomes, strict=True):
            # A read that failed in the batch raises its error when it is sent alone.
            answers.append(answer if status == "ok" else self._read(call))
        return answers

    def _read(self, call: Call) -> Any:
        """Send a read, and note the revision of its answer."""
        answer, revision, *_ = self._execute(safe_read(call))
        self._revisions.add(revision)
        return answer


def _orders_by_probes(question: Sequence[Any]) -> bool:
    """Return whether a question is a slice whose ties are ordered by walking another index."""
    name, *arguments = question
    if name != "slice":
        return False
    levels, *_ = arguments
    return any(level.ranges for level in levels[1:])
