"""The meaning of ``scan``, the read behind model queries: counts, slices and groups of key ranges.

A *row* is a record or an index entry, and stands for one object. A scan selects the rows in some *ranges*. Each *probe* is a
prefix in another index, under which the object must have an entry too. A *run* is a sequence of rows whose keys begin with
the same values. The scanner evaluates no condition and decodes no object.

It reads through a :class:`Reader`: a transaction in ``store/reads/scans.py``, or pages in ``kv/queries/paged_reader.py``.
"""

from __future__ import annotations

import sys
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, compress
from typing import Any, Final, NamedTuple, Protocol

from django_keyspace.exceptions import InvalidArgument
from django_keyspace.operations.arguments import KEY_BYTES_MAX
from django_keyspace.operations.ordered_encoding import EXACT_BYTES, end_of_prefix, read_ordered, short_entry
from django_keyspace.operations.packed_rows import unpack_rows

Bounds = tuple[bytes, bytes]
"""An inclusive lower bound and an exclusive upper bound."""
Ranges = Sequence[Bounds]
"""Bounds in ascending order that do not overlap."""
Probes = Sequence[bytes | set[bytes]]
"""Prefixes. Within a scan, a set of objects' keys can stand in for one."""
Level = tuple[Ranges, bool, int, int, bool]
"""One step of an order: ``(ranges, forward, prefix_bytes, columns, can_probe)``.

The next level orders the runs that agree in ``columns`` values after the prefix; with 0 columns, the order is complete. A later
level without ranges walks the run itself. One with ranges walks those, and keeps the run's objects. With ``can_probe``, a run's
prefix is a probe for its objects. Otherwise their keys are listed first.
"""
Grouping = tuple[Ranges, int, int]
"""Ranges, and the ``prefix_bytes`` and ``columns`` that divide them into runs."""

UNLIMITED: Final = sys.maxsize
SMALL: Final = 4_096
"""A plan with fewer rows is small: one scan returns its records."""
_PROBES_PER_RIVAL_ROW: Final = 4
"""A scan gives way to a rival after this many probes for each of the rival's rows.

Loading an object costs more probes than that. But the probes are wasted once the scan gives way, and a slice may repeat them.
"""
_FIRST_ROWS, _ROWS_MAX = 16, 512
_SORTED_RUN_MAX: Final = 500
"""The client sorts a run of this length faster than a scan finds its objects in another index."""


class Page(NamedTuple):
    """Consecutive rows.

    Attributes:
        rows: their keys in the store.
        keys: the keys of their objects.
        rest: the part of the range that follows them; None if it is known to be empty.
    """

    rows: list[bytes]
    keys: list[bytes]
    rest: Bounds | None


class Reader(Protocol):
    """The live rows of a model."""

    def page(self, bounds: Bounds, forward: bool, most: int) -> Page:
        """Return at most so many rows from one end of a range. A short page does not mean that the range has ended."""

    def skip(self, bounds: Bounds, forward: bool, most: int) -> tuple[int, Bounds | None]:
        """Pass over ``most`` rows, or all. Returns their number, and the rest of the range."""

    def contains(self, rows: list[bytes]) -> Sequence[object]:
        """Return a true value for each of these rows that exists."""

    def look_up(self, rows: Iterable[bytes]) -> list[bytes]:
        """Return the objects' keys for those of some rows that exist."""

    def records(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the records of some objects, or an empty list if the reply has no room for them."""

    def reserve(self, items: Sequence[bytes]) -> None:
        """Count some keys or rows, which the scan keeps, towards its limit of size."""


def beyond(bounds: Bounds, row: bytes, forward: bool) -> Bounds:
    """Return the part of a range that a walk reaches after a row."""
    low, high = bounds
    return (row + b"\0", high) if forward else (low, row)


class _TooManyProbes(Exception):
    """Loading the objects of a rival has become cheaper than further probes."""

    def __init__(self, rival: int) -> None:
        self.rival = rival


class Scanner:
    """Answers one question, which is the name of a public method.

    Arguments:
        rivals: the ranges of other plans. It gives up once loading a rival's objects promises to be cheaper.
    """

    def __init__(self, reader: Reader, rivals: Sequence[Ranges]) -> None:
        self._reader, self._rivals = reader, [(ranges, 0, 1) for ranges in rivals]
        self._probed = self._compare_at = 0

    def __call__(self, question: str, arguments: Sequence[Any]) -> Any:
        """Return the answer, or None after giving up."""
        try:
            return getattr(self, question)(*arguments)
        except _TooManyProbes:
            return None

    def count(self, ranges: Ranges, probes: Probes, most: int) -> int:
        """Return the number of rows, up to ``most``."""
        number, _ = self._skip(ranges, probes, True, most)
        return number

    def cheapest(self, candidates: Sequence[tuple[Ranges, int, int]], cost_max: int) -> tuple[int | None, int]:
        """Compare ``(ranges, further rows, cost per row)``. Counts in growing steps, so a large candidate costs little.

        Returns the position and the cost of the cheapest; None and ``cost_max`` if none costs less than that.
        """
        best, cost = None, 0
        while best is None and cost < cost_max:
            cost = min(8 * cost or 64, cost_max)
            for position, (ranges, further, weight) in enumerate(candidates):
                if (counted := weight * (further + self.count(ranges, (), -(-cost // weight)))) < cost:
                    best, cost = position, counted
        return best, cost

    def keys(
        self, parts: Sequence[tuple[Ranges, Probes, Iterable[bytes]]], forward: bool, records_max: int
    ) -> tuple[Any, ...]:
        """Return the objects' keys for each part, and their records unless there are more than ``records_max``.

        A part is ``(ranges, probes, rows)``. If it names rows, those are looked up instead.
        """
        found = [
            self._reader.look_up(rows) if rows else self._take(ranges, probes, forward, UNLIMITED)
            for ranges, probes, rows in parts
        ]
        are_few = sum(map(len, found)) <= records_max
        return found, self._reader.records(list(chain.from_iterable(found))) if are_few else []

    def keys_of_packed(
        self, parts: Sequence[tuple[Ranges, Probes, bytes]], forward: bool, records_max: int
    ) -> tuple[Any, ...]:
        """Like :meth:`keys`, with each part's rows in the form of ``packed_rows.py``."""
        unpacked = [(ranges, probes, unpack_rows(rows) if rows else ()) for ranges, probes, rows in parts]
        return self.keys(unpacked, forward, records_max)

    def slice(
        self, levels: Sequence[Level], probes: Probes, offset: int, size: int, records_max: int
    ) -> tuple[Any, ...]:
        """Return ``(keys, lead, is_full, records)`` for a slice of an order. The caller sorts the runs.

        A run at either end that the levels cannot order is returned whole. ``lead`` objects then come before the slice.
        """
        keys, lead, is_full = self._slice(levels, probes, offset, size)
        return keys, lead, is_full, self._reader.records(keys) if len(keys) <= records_max else []

    def groups(
        self, grouping: Grouping, probes: Probes, intervals: Sequence[bytes], samples: int, counts: bool
    ) -> list[tuple[bytes, list[bytes], int]]:
        """Return the first row of each run, the keys of its first ``samples`` objects, and with ``counts`` its length.

        Arguments:
            intervals: starts and ends in turn, ascending. In the last column, the values of an interval count as equal.
        """
        ranges, prefix_bytes, columns = grouping
        found: list[tuple[bytes, list[bytes], int]] = []
        for low, high in ranges:
            rest: Bounds | None = low, high
            end, size = low, _FIRST_ROWS
            while rest:
                rows, keys, rest = self._page(rest, probes, True, size)
                position, number, size = 0, 0, min(4 * size, _ROWS_MAX)
                while position < len(rows):
                    if rows[position] >= end:
                        end = min(_end_of_group(rows[position], prefix_bytes, columns, intervals), high)
                        found.append((rows[position], [], 0))
                    (first, sample, number), stop = found[-1], bisect_left(rows, end, position)
                    sample += (added := keys[position : min(stop, position + samples - len(sample))])
                    self._reader.reserve(added if number else [first, *added])
                    number, position = number + stop - position, stop
                    found[-1] = first, sample, number
                if rest and number >= max(samples, _FIRST_ROWS if counts or not probes else 1):  # jump over a long run
                    unread, _ = rest
                    if counts:
                        found[-1] = first, sample, number + self.count([(unread, end)], probes, UNLIMITED)
                    rest, size = (max(unread, end), high), _FIRST_ROWS
        return found

    def spans(self, grouping: Grouping, value_bytes: int) -> list[Bounds]:
        """Return the first and the last row of each run, comparing only the first bytes of the last column."""
        ranges, prefix_bytes, columns = grouping
        found = []
        for low, high in ranges:
            while first := self._first_row((low, high), True):
                low = min(_above(first[: len(_run_of(first, prefix_bytes, columns - 1)) + value_bytes]), high)
                found.append(span := (first, self._first_row((first, low), False) or first))
                self._reader.reserve(span)
        return found

    def _slice(self, levels: Sequence[Level], probes: Probes, offset: int, size: int) -> tuple[list[bytes], int, bool]:
        ranges, forward, prefix_bytes, columns, _ = levels[0]
        _, rest = self._skip(ranges, probes, forward, offset)
        rows: list[bytes] = []
        keys = self._take(rest, probes, forward, size, rows if columns else None)
        if not rows:
            return keys, 0, len(keys) == size
        # Only the first and the last run may be incomplete. Each is replaced by as many objects in the next level's order.
        lead, (first, last) = 0, (_run_of(row, prefix_bytes, columns) for row in (rows[0], rows[-1]))
        if last != first:
            taken = sum(row.startswith(last) for row in rows)
            keys[-taken:], _, _ = self._slice_of_run(levels, probes, rows[-1], 0, taken)
        if offset or last == first:
            before = _within(ranges, beyond((first, _above(first)), rows[0], not forward)) if offset else []
            taken = sum(row.startswith(first) for row in rows)
            keys[:taken], lead, _ = self._slice_of_run(
                levels, probes, rows[0], self.count(before, probes, offset), taken
            )
        return keys, lead, len(rows) == size

    def _slice_of_run(
        self, levels: Sequence[Level], probes: Probes, row: bytes, offset: int, size: int
    ) -> tuple[list[bytes], int, bool]:
        (ranges, _, prefix_bytes, columns, can_probe), *later = levels
        prefix = _run_of(row, prefix_bytes, columns)
        run = _within(ranges, (prefix, _above(prefix)))
        if later and len(row) <= EXACT_BYTES:  # hashed entries are not in order
            following, *after = later
            if not following[0]:
                return self._slice([(run, *following[1:]), *after], probes, offset, size)
            if self.count(run, probes, _SORTED_RUN_MAX) == _SORTED_RUN_MAX:
                in_run: Probes = [prefix, *probes] if can_probe else [set(self._take(run, probes, True, UNLIMITED))]
                # The run is a rival too, since its objects may all come late in the other index.
                self._rivals.append((run, 0, 1))
                try:
                    return self._slice(later, in_run, offset, size)
                except _TooManyProbes as signal:
                    if signal.rival != len(self._rivals) - 1:
                        raise
                finally:
                    self._rivals.pop()
        return self._take(run, probes, True, UNLIMITED), offset, True

    def _skip(self, ranges: Ranges, probes: Probes, forward: bool, most: int) -> tuple[int, Ranges]:
        """Pass over ``most`` rows, or all. Returns their number, and the ranges that remain."""
        number, pending = 0, list(ranges[::-1] if forward else ranges)
        while pending and number < most:
            bounds, lacking = pending.pop(), most - number
            if probes:
                rows, _, rest = self._page(bounds, probes, forward, _ROWS_MAX)
                if (passed := min(len(rows), lacking)) == lacking:
                    rest = beyond(bounds, rows[passed - 1], forward)
            else:
                passed, rest = self._reader.skip(bounds, forward, lacking)
            number += passed
            if rest:
                pending.append(rest)
        return number, pending[::-1] if forward else pending

    def _take(
        self, ranges: Ranges, probes: Probes, forward: bool, most: int, rows: list[bytes] | None = None
    ) -> list[bytes]:
        """Return the objects' keys for the first rows, and add those rows to a list."""
        keys: list[bytes] = []
        for page in self._pages(ranges, probes, forward, most):
            if rows is not None:
                added_rows = page.rows[: most - len(keys)]
                self._reader.reserve(added_rows)
                rows += added_rows
            keys += (added := page.keys[: most - len(keys)])
            self._reader.reserve(added)
            if len(keys) == most:
                break
        return keys

    def _first_row(self, bounds: Bounds, forward: bool) -> bytes | None:
        return next((row for page in self._pages([bounds], (), forward, 1) for row in page.rows), None)

    def _pages(self, ranges: Ranges, probes: Probes, forward: bool, size: int) -> Iterator[Page]:
        rest: Bounds | None
        for rest in ranges if forward else reversed(ranges):
            while rest:
                yield (page := self._page(rest, probes, forward, size := min(size, _ROWS_MAX)))
                rest, size = page.rest, 2 * size

    def _page(self, bounds: Bounds, probes: Probes, forward: bool, most: int) -> Page:
        if not probes:
            return self._reader.page(bounds, forward, most)
        if self._rivals and self._probed >= self._compare_at:
            objects = self._probed // _PROBES_PER_RIVAL_ROW + 4 * _FIRST_ROWS
            cheaper, _ = self.cheapest(self._rivals, objects)
            if cheaper is not None:
                raise _TooManyProbes(cheaper)
            self._compare_at = self._probed * 3 // 2 + _ROWS_MAX
        rows, keys, rest = self._reader.page(bounds, forward, most)
        self._probed += len(rows)
        for probe in probes:
            exist = self._probe(probe, keys)
            rows, keys = list(compress(rows, exist)), list(compress(keys, exist))
        return Page(rows, keys, rest)

    def _probe(self, probe: bytes | set[bytes], keys: list[bytes]) -> Sequence[object]:
        if isinstance(probe, set):
            return [key in probe for key in keys]
        entries = [probe + key for key in keys]
        if max(map(len, entries), default=0) > KEY_BYTES_MAX:
            entries = list(map(short_entry, entries))
        return self._reader.contains(entries)


def _run_of(row: bytes, prefix_bytes: int, columns: int) -> bytes:
    """Return the prefix of a row that holds its leading values, or as much of them as is never hashed."""
    exact, end = row[:EXACT_BYTES], prefix_bytes
    try:
        for _ in range(columns):
            _, end = read_ordered(exact, end)
    except InvalidArgument:
        return exact
    return exact[:end]


def _above(prefix: bytes) -> bytes:
    """Return the upper bound of the keys with a prefix."""
    return end_of_prefix(prefix) or b"\xff" * (KEY_BYTES_MAX + 1)


def _end_of_group(row: bytes, prefix_bytes: int, columns: int, intervals: Sequence[bytes]) -> bytes:
    if intervals:
        prefix = _run_of(row, prefix_bytes, columns - 1)
        if (position := bisect_right(intervals, row[len(prefix) :])) % 2 and position < len(intervals):
            return prefix + intervals[position]
    return _above(_run_of(row, prefix_bytes, columns))


def _within(ranges: Ranges, bounds: Bounds) -> Ranges:
    start, end = bounds
    return [(max(low, start), min(high, end)) for low, high in ranges if low < end and start < high]
