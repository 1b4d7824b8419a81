"""Walks the rows of some ranges for ``scanner.py``, and keeps those that pass the probes.

``scan_questions.py`` defines the words. The rows come from a :class:`Reader`: a transaction in ``store/reads/scans.py``, or pages
in ``kv/queries/paged_reader.py``.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import compress
from typing import Final, NamedTuple, Protocol

from django_keyspace.operations.arguments import KEY_BYTES_MAX
from django_keyspace.operations.ordered_encoding import short_entry
from django_keyspace.operations.scan_questions import Bounds, Candidate, Choice, Probes, Ranges

ROWS_MAX: Final = 512
"""The most rows in a page. The reader checks its limits, and the walker its rivals, between pages."""
_FIRST_COST_LIMIT: Final = 64
_COST_LIMIT_GROWTH: Final = 8
_TINY_RIVAL_ROWS: Final = 64
"""A rival with fewer rows wins before the first probe."""
_PROBES_PER_RIVAL_ROW: Final = 4
"""A walk gives way to a rival after this many probes for each of the rival's rows.

Loading an object costs more probes than that. But the probes are wasted once the walk gives way, and a slice may repeat them.
"""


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
    if forward:
        return row + b"\0", high  # no key lies between a row and the row with a zero byte appended
    return low, row


class RivalIsCheaper(Exception):
    """Loading the objects of a rival promises to be cheaper than further probes."""

    def __init__(self, rival: Candidate) -> None:
        self.rival = rival


class Walker:
    """Counts, skips and lists rows. Each method that is given probes may raise :class:`RivalIsCheaper`.

    Attributes:
        rivals: the plans to which the walk gives way if few rows pass its probes.
    """

    def __init__(self, reader: Reader, rivals: list[Candidate]) -> None:
        self.rivals = rivals
        self._reader = reader
        self._rows_probed = 0
        self._next_comparison = 0

    def count(self, ranges: Ranges, probes: Probes, most: int) -> int:
        """Return the number of rows, up to ``most``."""
        number, _ = self.skip(ranges, probes, True, most)
        return number

    def cheapest(self, candidates: Sequence[Candidate], cost_max: int) -> Choice:
        """Return the cheapest candidate that costs less than ``cost_max``.

        Counting stops at a limit, which grows until a candidate stays below it. A large candidate thus costs little time.
        """
        best = None
        limit = 0
        while best is None and limit < cost_max:
            limit = max(_COST_LIMIT_GROWTH * limit, _FIRST_COST_LIMIT)
            limit = min(limit, cost_max)
            for position, candidate in enumerate(candidates):
                cost = self._cost_up_to(candidate, limit)
                if cost < limit:
                    best = position
                    limit = cost  # the remaining candidates have to beat this one
        return Choice(best, limit)

    def skip(self, ranges: Ranges, probes: Probes, forward: bool, most: int) -> tuple[int, Ranges]:
        """Pass over ``most`` rows, or all. Returns their number, and the ranges that remain."""
        pending = list(ranges)  # a stack, with the next range on top
        if forward:
            pending.reverse()
        number = 0
        while pending and number < most:
            passed, rest = self._skip_some(pending.pop(), probes, forward, most - number)
            number += passed
            if rest:
                pending.append(rest)
        if forward:
            pending.reverse()
        return number, pending

    def first_pages(self, ranges: Ranges, probes: Probes, forward: bool, most: int) -> Iterator[Page]:
        """Yield the first ``most`` rows, in pages. The pages have no ``rest``."""
        lacking = most
        size = min(most, ROWS_MAX)
        rest: Bounds | None
        for rest in ranges if forward else reversed(ranges):
            while rest and lacking:
                rows, keys, rest = self.page(rest, probes, forward, size)
                page = Page(rows[:lacking], keys[:lacking], None)
                lacking -= len(page.rows)
                yield page
                size = min(2 * size, ROWS_MAX)  # if the page was not enough, many rows are dropped

    def first_keys(self, ranges: Ranges, probes: Probes, forward: bool, most: int) -> list[bytes]:
        """Return the objects' keys for the first ``most`` rows."""
        keys: list[bytes] = []
        for page in self.first_pages(ranges, probes, forward, most):
            self._reader.reserve(page.keys)
            keys += page.keys
        return keys

    def first_row(self, bounds: Bounds, forward: bool) -> bytes | None:
        """Return the row at one end of a range; None if the range is empty."""
        for page in self.first_pages([bounds], (), forward, 1):
            if page.rows:
                return page.rows[0]
        return None

    def page(self, bounds: Bounds, probes: Probes, forward: bool, most: int) -> Page:
        """Read up to ``most`` rows from one end of a range, and return those that pass the probes."""
        if not probes:
            return self._reader.page(bounds, forward, most)
        if self.rivals and self._rows_probed >= self._next_comparison:
            self._compare_with_rivals()
        rows, keys, rest = self._reader.page(bounds, forward, most)
        self._rows_probed += len(rows)
        for probe in probes:
            passes = self._probe(probe, keys)
            rows = list(compress(rows, passes))
            keys = list(compress(keys, passes))
        return Page(rows, keys, rest)

    def _cost_up_to(self, candidate: Candidate, limit: int) -> int:
        """Return a candidate's cost, or some number of at least ``limit``."""
        rows_max = (limit + candidate.weight - 1) // candidate.weight  # rounded up
        rows = self.count(candidate.ranges, (), rows_max)
        return (rows + candidate.lookups) * candidate.weight

    def _skip_some(self, bounds: Bounds, probes: Probes, forward: bool, most: int) -> tuple[int, Bounds | None]:
        """Pass over up to ``most`` rows of one range. Returns their number, and the rest of the range."""
        if not probes:
            return self._reader.skip(bounds, forward, most)
        page = self.page(bounds, probes, forward, ROWS_MAX)
        if len(page.rows) < most:
            return len(page.rows), page.rest
        last_skipped = page.rows[most - 1]
        return most, beyond(bounds, last_skipped, forward)

    def _compare_with_rivals(self) -> None:
        """Raise :class:`RivalIsCheaper` if the probes so far outweigh the rows of a rival."""
        rows_max = self._rows_probed // _PROBES_PER_RIVAL_ROW + _TINY_RIVAL_ROWS
        choice = self.cheapest(self.rivals, rows_max)
        if choice.position is not None:
            raise RivalIsCheaper(self.rivals[choice.position])
        # Each comparison counts the rivals anew, so the next one waits until the probes have grown by half.
        self._next_comparison = self._rows_probed * 3 // 2 + ROWS_MAX

    def _probe(self, probe: bytes | set[bytes], keys: list[bytes]) -> Sequence[object]:
        """Return a true value for each object that passes a probe."""
        if isinstance(probe, set):
            return [key in probe for key in keys]
        entries = [probe + key for key in keys]
        longest = max(map(len, entries), default=0)
        if longest > KEY_BYTES_MAX:  # such an entry is stored with a hash in place of its end
            entries = list(map(short_entry, entries))
        return self._reader.contains(entries)
