"""Answers ``distinct()`` and grouped counts by stepping through an index: each page begins after the last value so far."""

from __future__ import annotations

import bisect
from collections.abc import Sequence
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from django_keyspace.kv.persistence.key_layout import EXACT_BYTES
from django_keyspace.kv.persistence.ordered_encoding import ordered
from django_keyspace.kv.queries.counting import KeyCounter
from django_keyspace.kv.queries.cursor import Cursor, Walk, plan_size
from django_keyspace.kv.queries.lookups import Condition, joined, operands
from django_keyspace.kv.queries.moved_objects import ATTEMPTS, MoveTracker
from django_keyspace.kv.queries.periods import Period, excludes_none, period_of
from django_keyspace.kv.queries.planner import ABOVE_VALUES, QueryPlan, Range, Source, make_plans
from django_keyspace.kv.queries.terms import Column, Row, Sort, Term, fields_of
from django_keyspace.kv.records import Found
from django_keyspace.operations.steps import Steps

if TYPE_CHECKING:
    from django_keyspace.kv.persistence.storage import Storage

_ROWS_PER_VALUE: Final = 40
"""Listing this many entries costs about as much as a call. So pages grow only while values have fewer objects."""
_FEW_VALUES: Final = 250
_OBJECTS_PER_VALUE_MIN: Final = 8
"""With many values that have fewer objects than this, stepping is no faster than a scan."""
_SAMPLED_PAGES: Final = 32
"""While values have many objects, pages have one row. One page in this many is larger, to notice a change."""
_OBJECTS_PER_STEP: Final = 4
"""Stepping to the next period pays if it skips this many objects."""
_FEW_STEPS: Final = 40
_OBJECTS_PER_LATE_STEP: Final = 100
"""Beyond a few steps, their round trips matter more than the bytes that they save."""
_FEW_OBJECTS: Final = 160
_FILTERED_ROWS: Final = 12
"""The first page of a period, if not all of its objects match."""


class _Grouping(NamedTuple):
    """Divides a source into runs of keys with equal values in its leading columns. The last may count by period."""

    source: Source
    names: list[str]
    period: Period | None

    def run_of(self, key: bytes) -> Range:
        """Return the run that an unhashed key is in."""
        values, prefix = self.source.split(key, self.names)
        last: Any = values[self.names[-1]]
        if self.period is None or last is None or (bounds := self.period.bounds(last)) is None:
            return Range(prefix, prefix, None)
        (_, prefix), (start, end) = self.source.split(key, self.names[:-1]), bounds
        return Range(prefix, prefix + ordered(start), max(prefix + ordered(end), key + b"\0"))

    def end_of(self, key: bytes) -> bytes:
        """Return a bound between the keys of a run and those of the next."""
        run = self.run_of(key)
        return run.high or run.prefix + ABOVE_VALUES


def _groupings(storage: Storage, where: Term, terms: Sequence[Term]) -> Steps[list[tuple[QueryPlan, _Grouping]]]:
    """Return the plans in which the objects of a run agree in some terms, those that need no filter first."""
    columns = [term for term in terms if isinstance(term, Column)]
    periods = [period_of(term) for term in terms if not isinstance(term, Column)]
    kinds = {each and (each.unit, each.column.name, each.zone) for each in periods}
    if not terms or None in kinds or len(kinds) > 1:
        return []
    if period := next(iter(periods), None):
        name = period.column.name
        if name in fields_of(columns) or storage.meta.plans[name].is_custom:
            return []
        columns.append(period.column)
        where = joined(
            *(Condition(name, "isnull", False) if excludes_none(each, name) else each for each in operands(where))
        )
    state, found = (yield from storage.schema.for_reading()), []
    for plan in make_plans(storage.meta, where, tuple(map(Sort, columns)), state.ready):
        names = plan.source.names_through(fields_of(columns))
        has_runs = names[-1] == period.column.name if period else len(names) < len(plan.source.columns)
        if has_runs and plan.ranges and {*names} >= {*fields_of(columns)} and (plan.is_exact or not plan.sort):
            found.append((plan, _Grouping(plan.source, names, period)))
    return [(plan, each) for is_exact in (True, False) for plan, each in found if plan.is_exact is is_exact]


def representatives(storage: Storage, where: Term, terms: Sequence[Term]) -> Steps[list[Found] | None]:
    """Return at least one record for each distinct row of some terms; None if all objects have to be read."""
    for plan, grouping in (yield from _groupings(storage, where, terms))[:1]:
        for _ in range(ATTEMPTS if plan.is_exact else 0):
            walk = _SteppingWalk(storage, plan, where)
            if (firsts := (yield from walk.first_rows(grouping))) is None:
                return None
            if (found := (yield from walk.records(firsts))) is not None:
                return found
        if plan.is_exact or grouping.period:
            return (yield from _SteppingWalk(storage, plan, where).first_matches(grouping))
    return None


def grouped_counts(storage: Storage, where: Term, terms: Sequence[Term]) -> Steps[list[tuple[Row, int]] | None]:
    """Return the fields that some terms read, with a number of objects; None if all objects have to be read.

    Several rows may belong to one group.
    """
    fields = [storage.meta.plans[name] for name in fields_of(terms)]
    if any(plan.is_custom or plan.kind is Decimal for plan in fields):  # a key does not keep the form of such values
        return None
    for plan, grouping in (yield from _groupings(storage, where, terms))[:1]:
        for _ in range(ATTEMPTS if plan.is_exact else 0):
            if (
                firsts := (yield from _SteppingWalk(storage, plan, where).first_rows(grouping, with_values=False))
            ) is None:
                break
            runs = [_within(plan, grouping.run_of(key), key) for key, _ in firsts]
            numbers = yield from KeyCounter(MoveTracker(storage), [*runs, *plan.ranges]).exact_count()
            # The total reveals a value that has appeared since.
            if numbers and sum(numbers[: len(runs)]) == sum(numbers[len(runs) :]):
                splits = [plan.source.split(key, grouping.names) for key, _ in firsts]
                return [(Row(row.items()), number) for (row, _), number in zip(splits, numbers, strict=False) if number]
    return None


def _within(plan: QueryPlan, run: Range, key: bytes) -> Range:
    """Return the part of a run that lies in the plan's range with a key."""
    outer = next(each for each in plan.ranges if each.covers(key))
    prefix = max(run.prefix, outer.prefix)
    highs = [high for high in (run.high, outer.high) if high and high.startswith(prefix)]
    return Range(prefix, max(run.low, outer.low), min(highs, default=None))


class _SteppingWalk(Walk):
    def first_rows(self, grouping: _Grouping, with_values: bool = True) -> Steps[list[Found] | None]:
        """Return the first row of each run; None if a scan is better."""
        firsts, listed, lone_pages = list[Found](), 0, 0
        while (rows := (yield from self._list(with_values))) is not None:
            position, known = 0, len(firsts)
            while position < len(rows):
                key, _ = rows[position]
                if len(key) > EXACT_BYTES:
                    return None
                firsts.append(rows[position])
                self._skip_to(end := grouping.end_of(key))
                position = bisect.bisect_left(rows, (end,), position)
            values = len(firsts) - known
            lone_pages = lone_pages + 1 if values <= 1 else 0
            self._rows = 1 if lone_pages % _SAMPLED_PAGES > 2 else min(_ROWS_PER_VALUE * max(values, 1), self._rows_max)
            listed += max(len(rows), _ROWS_PER_VALUE)
            is_dense = len(firsts) > max(_FEW_VALUES, listed // _OBJECTS_PER_VALUE_MIN)
            if is_dense or (self.moves and self.moves.needs_scan):
                return None
        return firsts

    def records(self, firsts: list[Found]) -> Steps[list[Found] | None]:
        """Return the records of some rows, and those that have moved; None if a row is out of date."""
        found = yield from self._records_of(firsts)
        if len(found) < len(firsts):  # an object has just lost its value, which others may still have
            return None
        self._seen.update(key for key, _ in found)
        found += yield from self.moved()
        return found if self.plan.used else sorted(found)  # the order of a scan

    def first_matches(self, grouping: _Grouping) -> Steps[list[Found] | None]:
        """Return a matching record of each run, and those that have moved; None if reading all matches is cheaper."""
        storage, plan, source = self.storage, self.plan, self.plan.source
        rival = yield from Cursor(storage, self._where).plan()
        found, steps, size, most = list[Found](), 0, 0, 0
        first_rows = self._rows = 1 if plan.is_exact else _FILTERED_ROWS
        weight = 1 if plan.is_exact else 1 / _OBJECTS_PER_STEP if plan.prefilter else _OBJECTS_PER_STEP
        while True:
            stepping = _OBJECTS_PER_STEP * steps + _OBJECTS_PER_LATE_STEP * max(steps - _FEW_STEPS, 0)
            cost = max(int(weight * self.examined) + stepping, _FEW_OBJECTS)
            if most <= size < cost:
                size = yield from plan_size(storage, rival, most := 8 * cost)
            if size < cost:
                return None
            if (page := (yield from self.next_in_order())) is None:
                return sorted(found + (yield from self.moved()))
            if page:
                key, record = page[-1]
                entry = source.index.entry(storage.current_data(record), key) if source.index else source.prefix + key
                if entry is None or len(entry) > EXACT_BYTES:
                    return None
                self._skip_to(grouping.end_of(entry))
                found, steps, self._rows = found + page, steps + 1, first_rows

    def _skip_to(self, key: bytes) -> None:
        if self._start is not None and self._start < key:
            self._start, self._skip = key, False
