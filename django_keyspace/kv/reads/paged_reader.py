"""Answers a ``scan`` in the client, with ``list``, ``count`` and ``get_many``.

This serves scans beyond the store's limits. Usually all pages come from a held state. For ``iterator()`` and on nodes of 0.19.0
they do not, so the reader keeps a copy of what it reads, and notes the store's revision at each read. If the revisions differ,
one batch reads everything again, and the scan is repeated on that copy. If there is too much to copy, the reply says that it is
no snapshot.

A *row* is the key of a record or an index entry in the store, and a *key* is that of its object. *Bounds* are an
inclusive lower and an exclusive upper row. A *probe* tests a condition by looking for an object's entry in another
index. A *rival* is another plan for the query, to which the scan *gives way* if it turns out to be cheaper.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from typing import Any, Final, NamedTuple

from django_keyspace.exceptions import ValueTooLarge
from django_keyspace.kv.reads.planner import RANGES_MAX, Range
from django_keyspace.operations import PAGE_ROWS_MAX, Call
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


class ScanReply(NamedTuple):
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
    """A :class:`~django_keyspace.operations.scan_walker.Reader` that blocks in ``read``, which returns a result and a revision.

    ``_copy_budget`` is the number of rows that may still be copied. Once it is used up or set to 0, the reader no
    longer attempts a snapshot.
    """

    def __init__(self, read: Callable[[Call], tuple[Any, int]], database: int, record_prefix: bytes) -> None:
        self._read_with_revision = read
        self._database = database
        self._record_prefix = record_prefix
        self._copies: list[_Copy] = []  # in ascending order; they never overlap
        self._copied_values: dict[bytes, bytes | None] = {}  # the copies of single rows
        self._revisions: set[int] = set()
        self._copy_budget = _COPIED_MAX
        self._probes_may_lag = False

    def scan(self, question: Sequence[Any], rivals: Sequence[Ranges], ranges: Ranges) -> ScanReply:
        """Run a scan, and repeat it on fresh copies until all its reads come from one revision, if that is feasible.

        Arguments:
            question: the name of a method of the scanner, followed by its arguments.
            rivals: the ranges of each rival.
            ranges: those that the question is about. One batch reads the beginning of each.
        """
        name, *arguments = question
        if name in ("cheapest", "spans"):  # these only prepare another question, so they need no snapshot
            self._copy_budget = 0
        if len(ranges) > 1:
            self._plan_first_batch(ranges)
        for _ in range(_ATTEMPTS):
            if self._copies or self._copied_values:
                self._read_again()
            result = Scanner(self, rivals)(name, arguments)
            has_given_way = result is None
            if self._is_snapshot or self._copy_budget <= 0 or has_given_way:
                break
            # An object that matches throughout passes a filter's probe at any revision. Reading such probes late therefore
            # does not spoil the snapshot. A probe that places an object in an order does.
            self._probes_may_lag = not _orders_by_probes(question)
        oldest_revision = min(self._revisions, default=0)
        return ScanReply(result, oldest_revision, self._is_snapshot)

    def page(self, bounds: Bounds, forward: bool, limit: int) -> Page:
        """Return up to ``limit`` rows from one end of a range, their objects' keys, and the bounds of what remains.

        The rows come from a copy, which is made if there is none. The page is short if the copy ends before the range.
        """
        low, high = bounds
        if low >= high:
            return Page([], [], None)
        copy = self._copy_at(bounds, forward, limit)
        start = bisect_left(copy.rows, low)
        stop = bisect_left(copy.rows, high)
        rows = copy.rows[start:stop]
        keys = copy.keys[start:stop]
        if not forward:
            rows.reverse()
            keys.reverse()
        if len(rows) > limit:
            rest = beyond(bounds, rows[limit - 1], forward)
            return Page(rows[:limit], keys[:limit], rest)
        beyond_the_copy = (copy.high, high) if forward else (low, copy.low)
        return Page(rows, keys, beyond_the_copy)

    def skip(self, bounds: Bounds, forward: bool, limit: int) -> tuple[int, Bounds | None]:
        """Pass over ``limit`` rows, or all. Returns their number, and the rest of the range.

        Rows are listed for as long as a snapshot is attempted, which ends after ``EXACT_MAX`` of them. After that the
        store counts them, which is cheaper.
        """
        rest: Bounds | None = bounds
        skipped = 0
        may_count = True
        while rest and skipped < limit:
            if skipped > EXACT_MAX:
                self._copy_budget = 0
            remaining = limit - skipped
            is_long = skipped > _SPARE_ROWS  # a short range ends within the first page, which saves the count
            if may_count and is_long and self._copy_budget <= 0:
                count_result = self._count_some(rest, forward, remaining)
                if count_result is None:
                    # The count has gone too far, so the remaining rows are listed.
                    may_count = False
                    continue
                passed, rest = count_result
            else:
                # Pages grow with the number of rows that were skipped already.
                size = min(remaining, _SKIP_GROWTH * (skipped + _SPARE_ROWS))
                rows, _, rest = self.page(rest, forward, size)
                passed = len(rows)
            skipped += passed
        return skipped, rest

    def contains(self, rows: list[bytes]) -> Sequence[object]:
        """Return a true value for each of these rows that exists."""
        read = self._read_late if self._probes_may_lag else self._read
        return self._get_values(rows, read)

    def look_up(self, rows: Iterable[bytes]) -> list[bytes]:
        """Return the objects' keys for those of some rows that exist."""
        rows = list(rows)
        if len(rows) > self._copy_budget:  # too many to read again in one batch
            self._copy_budget = 0
        values = self._get_values(rows, self._read)
        keys = []
        for row, value in zip(rows, values, strict=True):
            if value is not None:
                keys.append(key_of_object(row, value, self._record_prefix))
        return keys

    def records(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return no records, so that the query loads them."""
        return []

    def reserve(self, items: Sequence[bytes]) -> None:
        """No-op: the result is not sent anywhere, so its size has no limit."""

    @property
    def _is_snapshot(self) -> bool:
        return len(self._revisions) <= 1

    def _plan_first_batch(self, ranges: Ranges) -> None:
        """Add an empty copy of each range. Reading those again fetches the beginnings of all ranges in one call."""
        for low, high in sorted(ranges)[:RANGES_MAX]:
            overlaps = bool(self._copies) and low < self._copies[-1].high
            if not overlaps:
                self._copies.append(_Copy(low, high, [], []))

    def _count_some(self, bounds: Bounds, forward: bool, limit: int) -> tuple[int, Bounds | None] | None:
        """Let the store count the next few thousand rows. Returns their number and the rest of the range.

        ``count`` takes only a prefix and a start, so it may pass the end of the range, or count more than ``limit``
        rows. If it may have done either, the result is None, and the caller has to list the rows instead.
        """
        key_range = Range.of(bounds)
        if not key_range.covers(key_range.low):  # the range is empty
            return None
        count, last_row = self._read(("count", self._database, *key_range.walk(forward), 0))
        if count > limit:
            return None
        if last_row is None:  # the count has reached the end of the prefix
            ends_with_its_prefix = forward and key_range.high is None
            return (count, None) if ends_with_its_prefix else None
        if not key_range.covers(last_row):
            return None
        return count, beyond(bounds, last_row, forward)

    def _get_values(self, rows: Sequence[bytes], read: Callable[[Call], Any]) -> list[bytes | None]:
        """Return the values of some rows, from their copies if they have any."""
        values_by_row = self._copied_values if self._copy_budget > 0 else {}
        uncopied_rows = [row for row in rows if row not in values_by_row]
        # A node answers get_many on its event loop, so other clients would wait for a long one.
        for start in range(0, len(uncopied_rows), PAGE_ROWS_MAX):
            chunk = uncopied_rows[start : start + PAGE_ROWS_MAX]
            values = read(("get_many", self._database, chunk))
            values_by_row.update(zip(chunk, values, strict=True))
        return [values_by_row[row] for row in rows]

    def _copy_at(self, bounds: Bounds, forward: bool, limit: int) -> _Copy:
        """Return the copy that covers the end of a range at which a walk starts. Makes one if there is none.

        The copies are sorted and never overlap. A new one has about ``limit`` rows, and is kept while the budget lasts.
        """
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
                # There is no gap between the start of the walk and this copy.
                return nearest
            bounds = gap  # the new copy must not overlap the nearest one

        size = min(limit + _SPARE_ROWS, _ROWS_MAX)
        listed, has_more = self._read(self._list_call(bounds, forward, size))
        copy = self._make_copy(bounds, forward, listed, has_more)
        if self._copy_budget > 0:
            self._copies.insert(first if forward else end, copy)
            self._copy_budget -= len(copy.rows)
        return copy

    def _read_again(self) -> None:
        """Replace the copies of ranges and of single rows with what one batch reads, and forget earlier revisions."""
        calls = []
        for copy in self._copies:
            grown_rows = len(copy.rows) * 5 // 4 + _SPARE_ROWS  # rows may have arrived
            size = min(grown_rows, PAGE_ROWS_MAX)
            calls.append(self._list_call((copy.low, copy.high), True, size))
        calls.append(("get_many", self._database, list(self._copied_values)))

        self._revisions.clear()
        *listings, values = self._read_batch(calls)

        copies = []
        for old, (listed, has_more) in zip(self._copies, listings, strict=True):
            copies.append(self._make_copy((old.low, old.high), True, listed, has_more))
        self._copies = copies
        self._copied_values = dict(zip(self._copied_values, values, strict=True))

    def _list_call(self, bounds: Bounds, forward: bool, limit: int) -> Call:
        """Return the call that lists the first rows of a range. It may list further ones of the same prefix."""
        key_range = Range.of(bounds)
        needs_values = not key_range.low.startswith(self._record_prefix)  # an index entry has its object's key there
        return "list", self._database, *key_range.walk(forward), limit, needs_values

    def _make_copy(self, bounds: Bounds, forward: bool, listed: list[Any], has_more: bool) -> _Copy:
        """Turn the result of a ``list`` call into a copy, in ascending order and without the rows outside the bounds.

        ``listed`` has plain rows for a range of records, and pairs of a row and its value for a range of an index.
        """
        low, high = bounds
        if not forward:
            listed = listed[::-1]
        if low.startswith(self._record_prefix):
            rows = [row for row in listed if low <= row < high]
            keys = [row[len(self._record_prefix) :] for row in rows]
        else:
            entries = [(row, value) for row, value in listed if low <= row < high]
            rows = [row for row, _ in entries]
            # The payload of an index entry is its object's key.
            keys = [value[HEADER_BYTES:] for _, value in entries]

        has_stopped_inside = has_more and len(rows) == len(listed)
        if has_stopped_inside:  # the copy covers only as much of the range as was listed
            if forward:
                high = rows[-1] + b"\0"
            else:
                low = rows[0]
        return _Copy(low, high, rows, keys)

    def _read_batch(self, calls: list[Call]) -> list[Any]:
        try:
            outcomes = self._read(("batch", calls))
        except ValueTooLarge:  # a client does not split the batch of a held state
            return list(map(self._read, calls))
        results = []
        for call, (status, result) in zip(calls, outcomes, strict=True):
            # A read that failed in the batch raises its error when it is sent alone.
            results.append(result if status == "ok" else self._read(call))
        return results

    def _read(self, call: Call) -> Any:
        """Send a read, and note the revision of the store at which it was answered."""
        result, revision = self._read_with_revision(call)
        self._revisions.add(revision)
        return result

    def _read_late(self, call: Call) -> Any:
        """Send a read whose revision does not matter."""
        result, _ = self._read_with_revision(call)
        return result


def _orders_by_probes(question: Sequence[Any]) -> bool:
    """Return whether a question is a slice whose ties are ordered by walking another index."""
    name, *arguments = question
    if name != "slice":
        return False
    levels, *_ = arguments
    return any(level.ranges for level in levels[1:])
