"""Answers a ``scan`` in the client, with ``list``, ``count`` and ``get_many``.

This serves scans beyond the store's limits. ``scans.py`` sees to it that all pages of an answer come from one state.

A *row* is the key of a record or an index entry in the store, and a *key* is that of its object. *Bounds* are an
inclusive lower and an exclusive upper row.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import batched
from typing import Any, Final

from django_keyspace.exceptions import ValueTooLarge
from django_keyspace.kv.reads.planner import RANGES_MAX, Range
from django_keyspace.operations import PAGE_ROWS_MAX, Call
from django_keyspace.operations.scan_questions import Bounds, Ranges
from django_keyspace.operations.scan_walker import Page, beyond
from django_keyspace.store.reads.scans import key_of_object
from django_keyspace.store.records.record import HEADER_BYTES, deadline_of

_FIRST_ROWS: Final = 16
"""A range of up to this many rows is short: one listing has them all."""
_SKIP_GROWTH: Final = 4
"""While rows are skipped, a page has this many times the rows of all earlier ones."""


class PagedReader:
    """A :class:`~django_keyspace.operations.scan_walker.Reader` that blocks in ``read``."""

    def __init__(self, read: Callable[[Call], Any], database: int, record_prefix: bytes) -> None:
        self._read = read
        self._database = database
        self._record_prefix = record_prefix
        self._short_ranges: dict[Bounds, Page] = {}

    def read_short_ranges(self, ranges: Ranges) -> None:
        """Read those of many ranges that are short in a few batches. Each value of a long ``in`` would cost a round trip."""
        for some_ranges in batched(ranges, RANGES_MAX, strict=False):
            calls = [self._list_call(bounds, True, _FIRST_ROWS) for bounds in some_ranges]
            try:
                outcomes = self._read(("batch", calls))
            except ValueTooLarge:  # a client does not split the batch of a held state
                return
            for bounds, (status, result) in zip(some_ranges, outcomes, strict=True):
                if status != "ok":  # page() sends the read alone, which raises its error
                    continue
                listed, has_more = result
                page = self._make_page(bounds, True, listed, has_more)
                if page.rest is None:
                    self._short_ranges[bounds] = page

    def page(self, bounds: Bounds, forward: bool, limit: int) -> Page:
        """Return up to ``limit`` rows from one end of a range, their objects' keys, and the bounds of what remains."""
        low, high = bounds
        if low >= high:
            return Page([], [], None)
        whole = self._short_ranges.get((low, high))
        if whole is None:
            listed, has_more = self._read(self._list_call(bounds, forward, min(limit, PAGE_ROWS_MAX)))
            return self._make_page(bounds, forward, listed, has_more)
        step = 1 if forward else -1
        rows = whole.rows[::step][:limit]
        keys = whole.keys[::step][:limit]
        rest = beyond(bounds, rows[-1], forward) if len(whole.rows) > limit else None
        return Page(rows, keys, rest)

    def skip(self, bounds: Bounds, forward: bool, limit: int) -> tuple[int, Bounds | None]:
        """Pass over ``limit`` rows, or all. Returns their number, and the rest of the range.

        The first rows are listed, since a short range ends among them. After that the store counts, which is cheaper.
        """
        rest: Bounds | None = bounds
        skipped = 0
        may_count = True
        while rest and skipped < limit:
            remaining = limit - skipped
            if may_count and skipped > _FIRST_ROWS:
                count_result = self._count_some(rest, forward, remaining)
                if count_result is None:
                    # The count has gone too far, so the remaining rows are listed.
                    may_count = False
                    continue
                passed, rest = count_result
            else:
                size = min(remaining, _SKIP_GROWTH * (skipped + _FIRST_ROWS))
                rows, _, rest = self.page(rest, forward, size)
                passed = len(rows)
            skipped += passed
        return skipped, rest

    def contains(self, rows: list[bytes]) -> Sequence[object]:
        """Return a true value for each of these rows that exists."""
        return self._get_values(rows)

    def look_up(self, rows: Iterable[bytes]) -> list[bytes]:
        """Return the objects' keys for those of some rows that exist."""
        rows = list(rows)
        keys = []
        for row, value in zip(rows, self._get_values(rows), strict=True):
            if value is not None:
                keys.append(key_of_object(row, value, self._record_prefix))
        return keys

    def deadlines_in(self, bounds: Bounds) -> Iterator[list[int]]:
        """Yield the deadline of each row of a range, in pages."""
        rest: Bounds | None = bounds
        while rest:
            rows, _, rest = self.page(rest, True, PAGE_ROWS_MAX)
            yield self.deadlines_of(rows)

    def deadlines_of(self, rows: list[bytes]) -> list[int]:
        """Return the deadlines of those of some rows that exist."""
        return [deadline_of(value)[0] for value in self._get_values(rows) if value is not None]

    def records(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return no records, so that the query loads them."""
        return []

    def reserve(self, items: Sequence[bytes]) -> None:
        """No-op: the result is not sent anywhere, so its size has no limit."""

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

    def _get_values(self, rows: Sequence[bytes]) -> list[bytes | None]:
        values = []
        # A node answers get_many on its event loop, so other clients would wait for a long one.
        for chunk in batched(rows, PAGE_ROWS_MAX, strict=False):
            values += self._read(("get_many", self._database, chunk))
        return values

    def _list_call(self, bounds: Bounds, forward: bool, limit: int) -> Call:
        """Return the call that lists the first rows of a range. It may list further ones of the same prefix."""
        key_range = Range.of(bounds)
        needs_values = not key_range.low.startswith(self._record_prefix)  # an index entry has its object's key there
        return "list", self._database, *key_range.walk(forward), limit, needs_values

    def _make_page(self, bounds: Bounds, forward: bool, listed: list[Any], has_more: bool) -> Page:
        """Turn the result of a ``list`` call into a page, without the rows outside the bounds.

        ``listed`` has plain rows for a range of records, and pairs of a row and its value for a range of an index.
        """
        low, high = bounds
        if low.startswith(self._record_prefix):
            rows = [row for row in listed if low <= row < high]
            keys = [row[len(self._record_prefix) :] for row in rows]
        else:
            entries = [(row, value) for row, value in listed if low <= row < high]
            rows = [row for row, _ in entries]
            # The payload of an index entry is its object's key.
            keys = [value[HEADER_BYTES:] for _, value in entries]
        has_stopped_inside = has_more and len(rows) == len(listed)
        rest = beyond(bounds, rows[-1], forward) if has_stopped_inside else None
        return Page(rows, keys, rest)
