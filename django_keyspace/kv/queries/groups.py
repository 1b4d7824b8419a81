"""Answers ``distinct()``, ``dates()`` and grouped counts from the runs of equal values in an index."""

from __future__ import annotations

import datetime
from collections.abc import Sequence
from decimal import Decimal
from typing import TYPE_CHECKING, Any, NamedTuple

from django_keyspace.kv.queries.lookups import Condition, joined, operands
from django_keyspace.kv.queries.matches import FIRST_ROWS, Listing
from django_keyspace.kv.queries.paged_reader import EXACT_MAX, Answer
from django_keyspace.kv.queries.periods import Period, excludes_none, period_of
from django_keyspace.kv.queries.planner import QueryPlan, make_plans
from django_keyspace.kv.queries.scans import cheapest, scan
from django_keyspace.kv.queries.terms import Column, Row, Sort, Term, fields_of
from django_keyspace.kv.records import Found
from django_keyspace.operations.ordered_encoding import EXACT_BYTES, ordered
from django_keyspace.operations.scanner import SMALL, UNLIMITED, Grouping
from django_keyspace.operations.steps import Steps

if TYPE_CHECKING:
    from django_keyspace.kv.persistence.storage import Storage


class _Run(NamedTuple):
    first_row: bytes
    sample: Sequence[bytes]
    length: int


class Runs:
    """Divides a plan into runs whose objects agree in some terms. Several runs may belong to one group.

    Arguments:
        names: the leading columns of the plan's source that make a run.
        period: the unit by which the last of them counts, if any.
        rivals: other plans, whose objects may be cheaper to load.
    """

    def __init__(
        self, storage: Storage, plan: QueryPlan, names: list[str], period: Period | None, rivals: list[QueryPlan]
    ) -> None:
        self._storage, self._plan, self._names, self._period, self._rivals = storage, plan, names, period, rivals
        self._ranges = plan.bounds()
        self._grouping: Grouping = self._ranges, len(plan.source.prefix), len(names)
        self._intervals: list[bytes] | None = None

    @classmethod
    def of(cls, storage: Storage, where: Term, terms: Sequence[Term]) -> Steps[Runs | None]:
        """Return the runs for some terms; None if no source has them."""
        columns = [term for term in terms if isinstance(term, Column)]
        periods = [period_of(term) for term in terms if not isinstance(term, Column)]
        kinds = {each and (each.unit, each.column.name, each.zone) for each in periods}
        if not terms or None in kinds or len(kinds) > 1:
            return None
        if period := next(iter(periods), None):
            name = period.column.name
            if name in fields_of(columns) or storage.meta.plans[name].is_custom:
                return None
            columns.append(period.column)
            where = joined(
                *(Condition(name, "isnull", False) if excludes_none(each, name) else each for each in operands(where))
            )
        state = yield from storage.schema.for_reading()
        plans = make_plans(storage.meta, where, tuple(map(Sort, columns)), state.ready)
        for plan in sorted(plans, key=lambda plan: (not plan.is_exact, not plan.is_decided)):
            names = plan.source.names_through(fields_of(columns))
            has_runs = names[-1] == period.column.name if period else len(names) < len(plan.source.columns)
            is_usable = plan.is_exact or (not plan.sort and (plan.is_decided or period))
            if has_runs and is_usable and plan.ranges and {*names} >= {*fields_of(columns)}:
                rivals = [each for each in plans if each.is_narrowed and each is not plan and not plan.is_exact]
                return cls(storage, plan, names, period, rivals)
        return None

    def has_values_of(self, names: Sequence[str]) -> bool:
        """Return whether keys alone give the values of some fields. They do not keep the form of decimals."""
        fields = [self._storage.meta.plans[name] for name in names]
        return self._plan.is_decided and not any(plan.is_custom or plan.kind is Decimal for plan in fields)

    def rows(self, counts: bool) -> Steps[list[tuple[Row, int]] | None]:
        """Return the values of each run, and with ``counts`` its length; None if all objects have to be loaded."""
        if (answer := (yield from self._scan(1, counts))) is None:
            return None
        runs: list[_Run] = answer.result
        if not answer.is_snapshot and not (counts and sum(run.length for run in runs) > EXACT_MAX):
            return None
        if not self._keeps_index_order:
            runs.sort(key=lambda run: run.sample[0])
        return [(self._values(run.first_row), run.length) for run in runs]

    def representatives(self, where: Term) -> Steps[list[Found] | None]:
        """Return a matching record of each run; None if all objects have to be loaded.

        Lists the first objects of each run, and then four times as many, until each run has a match or has ended.
        """
        loaded_max = UNLIMITED
        if self._rivals and not self._plan.is_decided:
            _, loaded_max = yield from cheapest(self._storage, self._rivals, SMALL)
        found, seen, witnesses, samples = list[Found](), set[bytes](), set[bytes](), 1
        while len(seen) + FIRST_ROWS < loaded_max and (answer := (yield from self._scan(samples, False))):
            if not answer.is_snapshot:
                break
            open_runs: list[_Run] = [run for run in answer.result if run.first_row not in witnesses]
            keys = [key for run in open_runs for key in run.sample if key not in seen]
            listing = Listing(self._storage, self._plan, where, answer, keys)
            matches = (yield from listing.between(0, UNLIMITED)) or []
            settled = {key for key, _ in matches} - listing.newer
            witnesses |= {run.first_row for run in open_runs if not settled.isdisjoint(run.sample)}
            found += matches
            if all(run.first_row in witnesses or len(run.sample) < samples for run in open_runs):
                return found if self._keeps_index_order else sorted(found)
            seen.update(keys)
            samples *= 4
        return None

    @property
    def _keeps_index_order(self) -> bool:
        """Whether loading all objects would meet the groups in the order of this plan, rather than in that of the key."""
        return self._plan.is_exact and bool(self._plan.used)

    def _periods(self, period: Period) -> Steps[list[bytes]]:
        """Return the bounds of the periods near the stored values. A value outside them makes a run of its own."""
        # Four bytes of a datetime span 13 days, and three 9 years. Three bytes of a date span 256 days.
        is_fine = period.column.kind is datetime.datetime and period.unit in ("week", "day", "date")
        answer = yield from scan(self._storage, self._ranges, "spans", self._grouping, 4 if is_fine else 3)
        spans: list[list[Any]] = [
            [self._values(row)[period.column.name] for row in span]
            for span in answer.result
            if max(map(len, span)) <= EXACT_BYTES
        ]
        bounds: list[Any] = []
        for first, last in sorted(span for span in spans if None not in span):
            value = max([first, *bounds[-1:]])
            while value <= last and (pair := period.bounds(value)) and value < pair[-1]:
                bounds += pair
                _, value = pair
        return list(map(ordered, bounds))

    def _scan(self, samples: int, counts: bool) -> Steps[Answer | None]:
        if self._intervals is None:
            self._intervals = (yield from self._periods(self._period)) if self._period else []
        question = "groups", self._grouping, self._plan.probes, self._intervals, samples, counts
        answer = yield from scan(self._storage, self._ranges, *question, rivals=self._rivals)
        runs = list(map(_Run._make, answer.result or ()))
        is_hashed = any(len(run.first_row) > EXACT_BYTES for run in runs)
        return None if answer.result is None or is_hashed else answer._replace(result=runs)

    def _values(self, row: bytes) -> Row:
        return self._plan.source.values_in(row, self._names)
