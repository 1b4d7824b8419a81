"""Finds the records of a query, page by page.

No transaction or snapshot is held between pages. An index entry yields an object only if the record, which is read
after it, still has the entry's values. Objects that move in an index during the query come last (``moved_objects.py``).

There are no statistics. If several plans are possible, the cursor counts their keys in growing steps, which costs a fraction
of reading objects, and takes the first plan that turns out to be small.
"""

from __future__ import annotations

import heapq
import sys
from itertools import compress
from operator import itemgetter
from typing import TYPE_CHECKING, Final

from django_keyspace.kv.errors import warn
from django_keyspace.kv.persistence.key_layout import EXACT_BYTES, short_entry
from django_keyspace.kv.queries.batches import matching
from django_keyspace.kv.queries.counting import KeyCounter
from django_keyspace.kv.queries.lookups import Condition, joined
from django_keyspace.kv.queries.moved_objects import ATTEMPTS, LISTED_ROWS_MAX, MoveTracker
from django_keyspace.kv.queries.offsets import clipped, key_at, offset_error
from django_keyspace.kv.queries.planner import ABOVE_VALUES, QueryPlan, make_plans, total_order
from django_keyspace.kv.queries.range_sets import covering_plan
from django_keyspace.kv.queries.terms import Order, Term, fields_of
from django_keyspace.kv.records import Found
from django_keyspace.operations import AFTER, PAGE_ROWS_MAX
from django_keyspace.operations.steps import Steps
from django_keyspace.store.record import HEADER_BYTES, revision_of

if TYPE_CHECKING:
    from django_keyspace.kv.persistence.storage import Storage

_FIRST_ROWS: Final = 50
"""Rows of the first page; each further page has twice as many, up to the most that a listing returns."""
_FEW: Final = 10
_PROBES: Final = (64, 512, 4096)
"""How many keys of each plan are counted, step by step, before the planner's own ranking decides."""
_KEYS_PER_OBJECT: Final = 4
"""While a sliced query reads one object in the wanted order, it counts this many keys of the other plans."""
_RECOUNTED_MAX: Final = 10_000
"""A count or an offset of up to this many objects is corrected for concurrent writes."""
_MARGIN: Final = 4
"""This many objects are read on each side of a slice, so that its offset can be corrected."""
_SKIPPED_MIN: Final = 100
"""Below this offset, reading the objects costs less than the further calls that would skip them."""


class ScanWarning(RuntimeWarning):
    """A query reads many objects that it does not need, because neither the key nor an index narrows it."""


def warn_of_scan(storage: Storage, how: object, names: list[str]) -> None:
    """Issue the :class:`ScanWarning` for a query that selects or groups by some fields."""
    meta, ready = storage.meta, storage.schema.known.ready
    indexes = {name: index.field_names[0] for name, index in meta.indexes.items() if index.field_names[0] in names}
    indexed = {meta.key_names[0], *indexes.values()}
    if unbuilt := sorted(indexes.keys() - ready):
        advice = f"Run keyspace_reindex to build the index on {' and '.join(unbuilt)}"
    elif lacking := [name for name in names if name not in indexed and meta.plans[name].is_ordered]:
        advice = f"Add {' or '.join(lacking)} to Meta.indexes and run keyspace_reindex"
    else:
        advice = "Its indexes cannot serve this query. Narrow it with a value or a range of an indexed field"
    warn(
        f"A query for {meta.label} has looked at more than {storage.alias_state.config.scan_warning_keys:,} objects: {how}. "
        f"{advice}, or raise the scan_warning_keys option.",
        ScanWarning,
    )


class Walk:
    """Reads the records of a plan in the order of its source.

    Arguments:
        where: the query's whole condition.
        rows: how many rows may be enough; None if that is not known.
        moves: the tracker of a query that this walk is a part of.

    Attributes:
        examined: how many objects were read, or dropped by the plan's prefilter.
    """

    def __init__(
        self, storage: Storage, plan: QueryPlan, where: Term, rows: int | None = None, moves: MoveTracker | None = None
    ) -> None:
        self.storage, self.plan, self._where = storage, plan, where
        self.moves = moves or (MoveTracker(storage) if _uses_index(plan) else None)
        self._drops_results = bool(moves and plan.rest.children)
        self.examined = 0
        self._is_done = False
        self._rows_max = min(PAGE_ROWS_MAX, LISTED_ROWS_MAX) if self.moves else PAGE_ROWS_MAX
        self._rows = min(rows or _FIRST_ROWS, self._rows_max)
        self._position = 0
        self._start: bytes | None = None
        """The key at which the next page begins; None at the beginning of a range."""
        self._skip: bool | str = AFTER
        self._branches = [Walk(storage, branch, where, rows, self.moves) for branch in reversed(plan.branches)]
        self._seen: set[bytes] = set()

    def next_page(self) -> Steps[list[Found] | None]:
        """Return the next records that match, which may be none; None at the end."""
        if self._is_done:
            return None
        if (page := (yield from self.next_in_order())) is not None:
            return page
        self._is_done = True
        return (yield from self.moved()) or None

    def expect(self, rows: int) -> None:
        """Limit the next page to the number of rows that will probably be enough."""
        self._rows = min(self._rows, max(rows, _FIRST_ROWS))

    def moved(self) -> Steps[list[Found]]:
        """Return the records that match, but were missed so far because they moved."""
        found = (yield from self.moves.missed(self._where, self._seen)) if self.moves else []
        return list(filter(self._is_in_ranges, found))

    def _is_in_ranges(self, found: Found) -> bool:
        """Return False for a record in the part of an index that an offset has skipped."""
        if self.plan.keys is not None or (index := self.plan.source.index) is None:
            return True
        entry = index.entry(self.storage.current_data(found[1]), found[0]) or b""
        return any(wanted.covers(entry) for wanted in self.plan.ranges)

    def next_in_order(self) -> Steps[list[Found] | None]:
        """Like :meth:`next_page`, without the records that have moved."""
        found = yield from (self._next_branch() if self.plan.branches else self._next_records())
        if found is None:
            return None
        self._count_examined(len(found))
        if self.moves:
            # Branches overlap, and a loop over the results may move an object ahead in the index.
            found = [each for each in found if each[0] not in self._seen]
            self._seen.update(key for key, _ in found)
        return matching(self.storage, self.plan.rest, found) if self.plan.rest.children else found

    def _next_branch(self) -> Steps[list[Found] | None]:
        while self._branches:
            if (page := (yield from self._branches[-1].next_in_order())) is not None:
                return page
            self._branches.pop()
        return None

    def _next_records(self) -> Steps[list[Found] | None]:
        rows = yield from (self._list() if self.plan.keys is None else self._look_up(self.plan.keys))
        if rows and self.plan.prefilter and len(rows) > _FEW and not self._drops_results:
            keys = [short_entry(self.plan.prefilter + value[HEADER_BYTES:]) for _, value in rows]
            rows = list(compress(rows, (yield from self.storage.read_keys(keys))))
            self._count_examined(len(keys) - len(rows))
        return (yield from self._records_of(rows)) if rows else rows

    def _records_of(self, rows: list[Found]) -> Steps[list[Found]]:
        storage, index = self.storage, self.plan.source.index
        if index is None:
            skip = len(self.plan.source.prefix)
            found = [(key[skip:], record) for key, record in rows]
        else:
            keys = [value[HEADER_BYTES:] for _, value in rows]
            records = yield from storage.read_many(keys)
            # An entry and a record of the same revision belong together, unless upgrade() changes the values.
            trusts = storage.meta.version == 1
            found = [
                (key, record)
                for (entry, value), key, record in zip(rows, keys, records, strict=True)
                if record is not None
                if (trusts and revision_of(value) == revision_of(record))
                or index.entry(storage.current_data(record), key) == entry
            ]
            if self.moves and len(found) < len(keys):
                self.moves.outdated += sorted(set(keys).difference(key for key, _ in found))
        return (yield from storage.filled(found)) if storage.schema.known.unfilled else found

    def _look_up(self, wanted: tuple[bytes, ...]) -> Steps[list[Found] | None]:
        keys = wanted[self._position : self._position + PAGE_ROWS_MAX]
        if not keys:
            return None
        self._position += len(keys)
        call = "get_many", self.storage.database, keys
        records = yield from (self.moves.read(*call) if self.moves else self.storage.read_keys(keys))
        rows = [(key, record) for key, record in zip(keys, records, strict=True) if record]
        if self.moves:
            self.moves.remember(call, rows, None, self._drops_results)
        return rows

    def _list(self, with_values: bool = True) -> Steps[list[Found] | None]:
        """Read one page of a range; the next range begins when one is at its end."""
        if self._position >= len(self.plan.ranges):
            return None
        wanted, forward = self.plan.ranges[self._position], self.plan.forward
        if self._start is not None:
            start, skip = self._start, self._skip
        else:
            start, skip = wanted.start if forward else wanted.end
        call = "list", self.storage.database, wanted.prefix, start, skip, forward, self._rows, with_values
        listed, more = (yield from self.moves.read(*call)) if self.moves else (yield call)
        rows: list[Found] = listed if with_values else [(key, b"") for key in listed]
        if rows:
            (self._start, _), self._skip = rows[-1], AFTER
            if forward and wanted.high is not None and self._start >= wanted.high:
                rows, more = [row for row in rows if row[0] < wanted.high], False
            elif not forward and self._start < wanted.low:
                rows, more = [row for row in rows if row[0] >= wanted.low], False
        if self.moves:
            if more and self._start:
                wanted = wanted._replace(high=self._start + b"\0") if forward else wanted._replace(low=self._start)
            self.moves.remember(call, rows, wanted, self._drops_results)
        if more:
            self._rows = min(2 * self._rows, self._rows_max)
        else:
            self._position, self._start = self._position + 1, None
        return list(rows)

    def _count_examined(self, number: int) -> None:
        most = self.storage.alias_state.config.scan_warning_keys
        self.examined += number
        if most and self.examined - number <= most < self.examined and self.plan.is_scan:
            warn_of_scan(self.storage, self.plan, fields_of([self.plan.rest]))


class _KeyOrderWalk(Walk):
    """Lists all entries of a plan first, and sorts them by their objects' keys. It can then stop loading at a slice's end."""

    _unread: list[Found] | None = None

    def _list(self, with_values: bool = True) -> Steps[list[Found] | None]:
        size = self._rows
        if self._unread is None:
            self._unread, self._rows = [], max(size, _FIRST_ROWS)
            while (rows := (yield from super()._list())) is not None:
                self._unread += rows
            self._unread.sort(key=lambda row: row[1][HEADER_BYTES:], reverse=self.plan.key_order == "descending")
        page, self._unread, self._rows = self._unread[:size], self._unread[size:], min(2 * size, self._rows_max)
        return page or None


class _Top:
    """Collects the first ``most`` records of a plan in the wanted order, and reads no further than necessary."""

    def __init__(
        self, storage: Storage, plan: QueryPlan, where: Term, order: Order, most: int | None, moves: MoveTracker | None
    ) -> None:
        rows = most and (most + _FEW if plan.sort or plan.rest.children else most)
        self.walk = (_KeyOrderWalk if plan.key_order else Walk)(storage, plan, where, rows, moves)
        self._storage, self._plan, self._where, self._order, self._most = storage, plan, where, order, most
        self._read = storage.row_reader(sort.term for sort in (*plan.presorted, *plan.sort))
        self._rows: list[tuple[bytes, bytes, Found]] = []
        """The sort key in two parts, of which the walk is ordered by the first, and the record."""

    def advance(self, examined_max: float) -> Steps[list[Found] | None]:
        """Return the result, or None if that needs more than ``examined_max`` records."""
        plan, most = self._plan, self._most
        while (page := (yield from self.walk.next_in_order())) is not None:
            rows = self._rows
            rows += map(self._keyed, page)
            if most is not None and len(rows) >= most:
                if not plan.sort:
                    break
                (presorted_at_limit, _, _), (presorted_at_end, _, _) = rows[most - 1], rows[-1]
                if presorted_at_limit != presorted_at_end:
                    break
                if plan.presorted and len(rows) >= max(most + _FEW, _FIRST_ROWS):
                    return (yield from self._split_tie(most))
                if len(rows) > 2 * most + PAGE_ROWS_MAX:
                    self._rows = heapq.nsmallest(most, rows, key=itemgetter(0, 1))
            elif most and rows and (plan.presorted or not plan.sort):
                self.walk.expect((most + _FEW - len(rows)) * self.walk.examined // len(rows))
            if self.walk.examined >= examined_max:
                return None
        return (yield from self._with_moved(self._sorted()[:most]))

    def finish(self, cost_max: int) -> Steps[list[Found] | None]:
        """Return the result, if the matches so far suggest that this is cheaper than loading ``cost_max`` objects."""
        examined_max = self.walk.examined + cost_max * (_KEYS_PER_OBJECT if self._plan.prefilter else 1)
        # Passing keys is cheap, so it pays even without a match so far, as when all the newest tickets are open.
        unconditional_max = cost_max if self._plan.prefilter and self.walk.examined else 0
        while (examined := self.walk.examined) < examined_max:
            if examined >= unconditional_max and (self._most or 0) * examined >= len(self._rows) * examined_max:
                break
            if (found := (yield from self.advance(0))) is not None:
                return found
        return None

    def _with_moved(self, found: list[Found]) -> Steps[list[Found]]:
        """Sort the records that have moved into the result."""
        return self._merged(found, moved) if (moved := (yield from self.walk.moved())) else found

    def _merged(self, found: list[Found], more: list[Found]) -> list[Found]:
        read = self._storage.row_reader(sort.term for sort in self._order)

        def position(each: Found) -> list[bytes]:
            row = read(self._storage.current_data(each[1]))
            return [sort.key(row) for sort in self._order]

        return sorted(dict(more + found).items(), key=position)[: self._most]

    def _keyed(self, found: Found) -> tuple[bytes, bytes, Found]:
        plan = self._plan
        if not plan.sort:
            return b"", b"", found
        row = self._read(self._storage.current_data(found[1]))
        first = b"".join([sort.key(row) for sort in plan.presorted])
        return first, b"".join([sort.key(row) for sort in plan.sort]), found

    def _sorted(self) -> list[Found]:
        return [found for _, _, found in sorted(self._rows, key=itemgetter(0, 1))]

    def _split_tie(self, most: int) -> Steps[list[Found]]:
        """The slice ends inside a long run of equal values: ask for the best of that run with a query of its own."""
        _, _, (_, record) = self._rows[-1]
        row = self._read(self._storage.current_data(record))
        equal = _equal_to({name: row[name] for name in fields_of(sort.term for sort in self._plan.presorted)})
        rest = Cursor(self._storage, joined(self._where, *equal), self._order, 0, most, self.walk.moves)
        return (yield from self._with_moved(self._merged(self._sorted()[:most], (yield from rest.all()))))


class Cursor:
    """The records of a query, in order and in pages.

    Arguments:
        where, order: bound terms.
        low, high: the slice.
        moves: the tracker of a query that this one is a part of.

    Attributes:
        streams: whether to return pages in the order of an index as they are read. Objects that move then come last.
    """

    def __init__(
        self,
        storage: Storage,
        where: Term,
        order: Order = (),
        low: int = 0,
        high: int | None = None,
        moves: MoveTracker | None = None,
    ) -> None:
        self.storage, self._where, self._moves = storage, where, moves
        self.streams = False
        self._order = total_order(storage.meta, where, order) if order else ()
        self._low, self._high = low, high
        self._walk: Walk | None = None
        self._position = 0
        self._is_done = high is not None and high <= low

    def _plans(self) -> Steps[list[QueryPlan]]:
        state = yield from self.storage.schema.for_reading()
        return make_plans(self.storage.meta, self._where, self._order, state.ready)

    def plan(self) -> Steps[QueryPlan]:
        """Return the plan for reading all results."""
        return (yield from self._choose((yield from self._plans())))

    def _choose(self, plans: list[QueryPlan]) -> Steps[QueryPlan]:
        rivals = [plan for plan in plans if plan.is_narrowed]
        if rivals not in ([], plans[:1]):
            # Without a slice, all of a plan is read, so that further counting pays.
            reads_all = self._high is None and all(plan.rest.children for plan in rivals) and plans[0] is rivals[0]
            for most in (*_PROBES, 16 * _PROBES[-1]) if reads_all else _PROBES:
                small, _ = yield from self._smallest(rivals, most)
                if small:
                    return small
        return plans[0]

    def _smallest(self, plans: list[QueryPlan], most: int) -> Steps[tuple[QueryPlan | None, int]]:
        best = None
        for plan in plans:
            if (size := (yield from plan_size(self.storage, plan, most))) < most:
                best, most = plan, size
        return best, most

    def _top(self, plan: QueryPlan) -> _Top:
        return _Top(self.storage, plan, self._where, self._order, self._high, self._moves)

    def _first_in_order(self, plans: list[QueryPlan], high: int) -> Steps[list[Found] | None]:
        """Read a source that has the order, unless a condition turns out to leave so few objects that sorting is cheaper."""
        ordered = [plan for plan in plans if not plan.sort or plan.presorted]
        if not ordered:
            return (yield from self._top((yield from self._choose(plans))).advance(sys.maxsize))
        top, most = self._top(ordered[0]), max(_PROBES[0], _KEYS_PER_OBJECT * high)
        rivals = [plan for plan in plans if plan.is_narrowed and plan is not ordered[0] and ordered[0].rest.children]
        rivals = [_sorting_entries(plan, ordered[0]) for plan in rivals]
        while True:
            is_cheap = top.walk.examined and all(plan.key_order and plan.is_exact for plan in rivals)
            keys_per_object = _KEYS_PER_OBJECT if is_cheap else 1
            small, size = yield from self._smallest(rivals, most * keys_per_object)
            if small:
                found = yield from top.finish(size // keys_per_object)
                return found or (yield from self._top(small).advance(sys.maxsize))
            if (found := (yield from top.advance(most // _KEYS_PER_OBJECT))) is not None:
                return found
            most *= 4

    def _skip_offset(self) -> Steps[list[Found] | None]:
        """Return the slice without reading the objects before it; None if keys alone cannot tell where it begins."""
        if self.streams and not (self._order and self._high):
            return None
        plans = (yield from self._plans()) if self._order else [(yield from self.plan())]
        plan = next((each for each in plans if each.is_exact and (each.presorted or not each.sort)), None)
        if plan is None:
            return None
        if self._moves or not _uses_index(plan) or self._low > _RECOUNTED_MAX:
            return (yield from self._slice(plan, self._low, self._high, self._moves or MoveTracker(self.storage)))
        low, high, error = self._low, self._high, 0
        for _ in range(ATTEMPTS if high and high - low <= max(low, _FIRST_ROWS) else 1):
            # The writes that have spoiled an attempt are likely to continue.
            start, end = max(low - _MARGIN - max(2 * error, 0), 0), high and high + _MARGIN - min(2 * error, 0)
            if (found := (yield from self._slice(plan, start, end, moves := MoveTracker(self.storage)))) is None:
                break
            if (measured := (yield from offset_error(moves))) is not None:
                error, first = measured, start + measured
                is_short = high and end and len(found) == end - start and end + error < high
                if first <= low and not is_short:
                    return found[low - first : high and high - first]
        return None

    def _slice(self, plan: QueryPlan, start: int, end: int | None, tracker: MoveTracker) -> Steps[list[Found] | None]:
        """Return the records between two positions, and note what was skipped; None if the first has a hashed entry."""
        key = yield from key_at(tracker, plan, start)
        if key is None:
            tracker.skipped.append((plan, start))
            return []
        if len(key) > EXACT_BYTES:
            return None
        storage, size, moves = self.storage, end and end - start, tracker if _uses_index(plan) else self._moves
        found, low, high = list[Found](), key, key + b"\0"
        if plan.sort:  # the objects that tie with this one have another order, so they take a query of their own
            names = plan.source.names_through(fields_of(sort.term for sort in plan.presorted))
            values, tie = plan.source.split(key, names)
            passed = clipped(plan, tie, low) if plan.forward else clipped(plan, high, tie + ABOVE_VALUES)
            offset = yield from plan_size(storage, passed, sys.maxsize, moves)
            where = joined(*_equal_to(values), *(each for each in plan.used if each.field not in values))
            found = yield from Cursor(storage, where, self._order, offset, size and offset + size, moves).all()
            before = clipped(plan, high=tie) if plan.forward else clipped(plan, low=tie + ABOVE_VALUES)
            tracker.skipped.append((before, start - offset))
            tracker.pages_changed |= not found
            if len(found) == size:
                return found
            low, high = tie + ABOVE_VALUES, tie
        else:
            tracker.skipped.append((clipped(plan, high=low) if plan.forward else clipped(plan, low=high), start))
        rest = clipped(plan, low=low) if plan.forward else clipped(plan, high=high)
        more = yield from _Top(storage, rest, self._where, self._order, size, moves).advance(sys.maxsize)
        seen = dict(found)
        return (found + [each for each in more or () if each[0] not in seen])[:size]

    def next_page(self) -> Steps[list[Found] | None]:
        """Return the next records, which may be none; None at the end."""
        if self._is_done:
            return None
        if self._walk is not None:
            page = yield from self._walk.next_page()
        elif self._low >= _SKIPPED_MIN and (page := (yield from self._skip_offset())) is not None:
            self._position = self._low
        elif self._order and self._high is not None:
            page = yield from self._first_in_order((yield from self._plans()), self._high)
        elif (plan := (yield from self.plan())).sort or (self._order and _uses_index(plan) and not self.streams):
            page = yield from self._top(plan).advance(sys.maxsize)
        else:
            self._walk = Walk(self.storage, plan, self._where, None if plan.rest.children else self._high)
            page = yield from self._walk.next_page()
        if page is None:
            return None
        start, self._position = self._position, self._position + len(page)
        self._is_done = self._walk is None or (self._high is not None and self._position >= self._high)
        return page[max(self._low - start, 0) : None if self._high is None else self._high - start]

    def all(self) -> Steps[list[Found]]:
        """Return all remaining records."""
        found = []
        while (page := (yield from self.next_page())) is not None:
            found += page
        return found

    def count(self) -> Steps[int]:
        """Return the number of records in the slice."""
        plan, most = (yield from self.plan()), sys.maxsize if self._high is None else self._high
        if not plan.is_exact and plan.keys is None and most > _FEW:
            plan = covering_plan(self.storage.meta, self._where, self.storage.schema.known.ready) or plan
        number = 0
        for _ in range(ATTEMPTS if plan.is_exact and most > _FEW else 0):
            counter = KeyCounter(MoveTracker(self.storage), plan.ranges, most)
            if numbers := (yield from counter.exact_count(_RECOUNTED_MAX) if _uses_index(plan) else counter.count()):
                number = sum(numbers)
                break
        # A few entries are checked against their records, so that count() agrees with get() even on a damaged index.
        if number <= _FEW:
            walk, number = Walk(self.storage, plan, self._where, None if plan.rest.children else self._high), 0
            while number < most and (page := (yield from walk.next_page())) is not None:
                number += len(page)
        return max(min(number, most) - self._low, 0)


def _sorting_entries(plan: QueryPlan, ordered: QueryPlan) -> QueryPlan:
    """Let a plan sort its index entries instead of its objects, if the order is that of the key."""
    is_by_key = not (ordered.source.index or ordered.sort or ordered.is_narrowed)
    if is_by_key and plan.source.index and plan.ranges and plan.sort:
        return plan._replace(sort=(), presorted=(), key_order="ascending" if ordered.forward else "descending")
    return plan


def _equal_to(values: dict[str, object]) -> list[Condition]:
    return [Condition(name, *(("isnull", True) if each is None else ("exact", each))) for name, each in values.items()]


def _uses_index(plan: QueryPlan) -> bool:
    return bool(plan.branches) or plan.source.index is not None


def plan_size(storage: Storage, plan: QueryPlan, most: int, moves: MoveTracker | None = None) -> Steps[int]:
    """Count the keys that a plan would read; stops when it has reached ``most``."""
    number = len(plan.keys or ())
    for branch in plan.branches:
        number += yield from plan_size(storage, branch, most - number)
    return number + sum((yield from KeyCounter(moves or MoveTracker(storage), plan.ranges, most - number).count()))
