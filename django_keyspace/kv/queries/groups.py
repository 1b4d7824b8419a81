"""Answers ``distinct()``, ``dates()`` and grouped counts from the runs of equal values in an index."""

from __future__ import annotations

from collections.abc import Sequence
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from django_keyspace._utils.real_dates import REAL
from django_keyspace.kv.queries.lookups import Condition, joined, operands
from django_keyspace.kv.queries.matches import FIRST_ROWS, Listing
from django_keyspace.kv.queries.paged_reader import EXACT_MAX, Answer
from django_keyspace.kv.queries.periods import Period, excludes_none, period_of
from django_keyspace.kv.queries.planner import QueryPlan, make_plans
from django_keyspace.kv.queries.scans import cheapest, scan
from django_keyspace.kv.queries.terms import Column, Row, Sort, Term, fields_of
from django_keyspace.kv.records import Found
from django_keyspace.operations.ordered_encoding import EXACT_BYTES, ordered
from django_keyspace.operations.scan_questions import SMALL, UNLIMITED, Grouping, Run, Span
from django_keyspace.operations.steps import Steps

if TYPE_CHECKING:
    from django_keyspace.kv.persistence.storage import Storage

_SAMPLE_GROWTH: Final = 4
_FINE_SPAN_BYTES: Final = 4
"""Stored datetimes that agree in this many bytes lie within 13 days."""
_COARSE_SPAN_BYTES: Final = 3
"""Stored datetimes that agree in this many bytes lie within 9 years, and dates within 256 days."""


class _GroupedBy(NamedTuple):
    """The columns of a grouping. With a period, the last of them counts only by that unit of the calendar."""

    columns: list[Column]
    period: Period | None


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
        self._storage = storage
        self._plan = plan
        self._names = names
        self._period = period
        self._rivals = rivals
        self._grouping = Grouping(plan.bounds(), len(plan.source.prefix), len(names))
        self._intervals: list[bytes] | None = None

    @classmethod
    def of(cls, storage: Storage, where: Term, terms: Sequence[Term]) -> Steps[Runs | None]:
        """Return the runs for some terms; None if no source has them."""
        grouped = _grouped_by(storage, terms)
        if grouped is None:
            return None
        if grouped.period:
            where = _with_plain_null_test(where, grouped.period.column.name)

        state = yield from storage.schema.for_reading()
        order = tuple(map(Sort, grouped.columns))
        plans = make_plans(storage.meta, where, order, state.ready)
        # Exact plans come first, since they need no probes. Then come those that need no objects.
        for plan in sorted(plans, key=lambda plan: (not plan.is_exact, not plan.is_decided)):
            names = _columns_of_runs(plan, grouped)
            if names is None:
                continue
            rivals = []
            if not plan.is_exact:
                rivals = [other for other in plans if other.is_narrowed and other is not plan]
            return cls(storage, plan, names, grouped.period, rivals)
        return None

    def has_values_of(self, names: Sequence[str]) -> bool:
        """Return whether keys alone give the values of some fields. They do not keep the form of decimals."""
        fields = [self._storage.meta.plans[name] for name in names]
        needs_records = any(field.is_custom or field.kind is Decimal for field in fields)
        return self._plan.is_decided and not needs_records

    def rows(self, counts: bool) -> Steps[list[tuple[Row, int]] | None]:
        """Return the values of each run, and with ``counts`` its length; None if all objects have to be loaded."""
        answer = yield from self._scan(1, counts)
        if answer is None:
            return None
        runs: list[Run] = answer.result
        if not answer.is_snapshot:
            # Objects that moved may be missing. The manual allows that only in counts that are too large to load.
            is_large_count = counts and sum(run.length for run in runs) > EXACT_MAX
            if not is_large_count:
                return None
        if not self._keeps_index_order:
            runs.sort(key=lambda run: run.sample[0])
        return [(self._values(run.first_row), run.length) for run in runs]

    def representatives(self, where: Term) -> Steps[list[Found] | None]:
        """Return at least one matching record of each run that has any; None if all objects have to be loaded.

        Loads the first objects of each run, and then more and more, until each run has a match or has ended.
        """
        loaded_max = UNLIMITED
        if self._rivals and not self._plan.is_decided:  # loading more objects than a rival has would not pay
            _, loaded_max = yield from cheapest(self._storage, self._rivals, SMALL)

        found: list[Found] = []
        loaded: set[bytes] = set()
        represented: set[bytes] = set()  # the first rows of the runs that have a match
        samples = 1
        while len(loaded) + FIRST_ROWS < loaded_max:
            answer = yield from self._scan(samples, counts=False)
            if answer is None or not answer.is_snapshot:
                return None
            open_runs: list[Run] = [run for run in answer.result if run.first_row not in represented]
            keys = [key for run in open_runs for key in run.sample if key not in loaded]
            listing = Listing(self._storage, self._plan, where, answer, keys)
            matches = yield from listing.between(0, UNLIMITED)
            found += matches or []
            loaded.update(keys)

            # An object that was written after the scan may have left its run, so it does not represent that run.
            settled = {key for key, _ in matches or []} - listing.newer
            needs_more = False
            for run in open_runs:
                if not settled.isdisjoint(run.sample):
                    represented.add(run.first_row)
                elif len(run.sample) == samples:  # the run may go on
                    needs_more = True
            if not needs_more:
                return found if self._keeps_index_order else sorted(found)
            samples *= _SAMPLE_GROWTH
        return None

    @property
    def _keeps_index_order(self) -> bool:
        """Whether loading all objects would meet the groups in the order of this plan, rather than in that of the key."""
        return self._plan.is_exact and bool(self._plan.used)

    def _scan(self, samples: int, counts: bool) -> Steps[Answer | None]:
        """Return an answer whose result is a list of runs; None if a rival is cheaper, or if keys cannot tell the runs."""
        if self._intervals is None:
            self._intervals = yield from self._bounds_of_periods()
        question = "groups", self._grouping, self._plan.probes, self._intervals, samples, counts
        answer = yield from scan(self._storage, self._grouping.ranges, question, self._rivals)
        if answer.result is None:
            return None
        runs = list(map(Run._make, answer.result))
        if any(_is_hashed(run.first_row) for run in runs):
            return None
        return answer._replace(result=runs)

    def _bounds_of_periods(self) -> Steps[list[bytes]]:
        """Return the starts and ends of the periods near the stored values. A value outside them makes a run of its own."""
        period = self._period
        if period is None:
            return []
        bounds: list[Any] = []
        for first, last in (yield from self._stretches_of_values(period)):
            value = first
            if bounds:  # an earlier stretch may have reached into this one's periods
                value = max(first, bounds[-1])
            while value <= last:
                pair = period.bounds(value)
                if pair is None:  # at the ends of the calendar, or in a time zone that cannot tell
                    break
                start, end = pair
                if end <= value:  # possible where clocks are set back across midnight; the loop would never end
                    break
                bounds += [start, end]
                value = end
        return list(map(ordered, bounds))

    def _stretches_of_values(self, period: Period) -> Steps[list[tuple[Any, Any]]]:
        """Return the first and the last value of each stretch of time that has objects, ascending.

        This leaves out the many empty periods that lie between a few old or distant values and the others.
        """
        is_fine = period.column.kind is REAL.datetime and period.unit in ("week", "day", "date")
        value_bytes = _FINE_SPAN_BYTES if is_fine else _COARSE_SPAN_BYTES
        answer = yield from scan(self._storage, self._grouping.ranges, ("spans", self._grouping, value_bytes))
        stretches = []
        for span in map(Span._make, answer.result):
            if _is_hashed(span.first_row) or _is_hashed(span.last_row):
                continue
            first = self._values(span.first_row)[period.column.name]
            last = self._values(span.last_row)[period.column.name]
            if first is not None and last is not None:
                stretches.append((first, last))
        return sorted(stretches)

    def _values(self, row: bytes) -> Row:
        return self._plan.source.values_in(row, self._names)


def _grouped_by(storage: Storage, terms: Sequence[Term]) -> _GroupedBy | None:
    """Return the columns of some terms; None unless they are fields, and at most one period of a further field."""
    if not terms:
        return None
    columns = []
    periods: dict[object, Period] = {}
    for term in terms:
        if isinstance(term, Column):
            columns.append(term)
            continue
        period = period_of(term)
        if period is None:
            return None
        # The same period may be both selected and ordered by, in terms that are different objects.
        periods.setdefault((period.unit, period.column.name, period.zone), period)
    if not periods:
        return _GroupedBy(columns, None)
    if len(periods) > 1:
        return None

    (period,) = periods.values()
    name = period.column.name
    if name in fields_of(columns):  # each value of the field is a group of its own anyway
        return None
    if storage.meta.plans[name].is_custom:  # its stored values need not be dates
        return None
    return _GroupedBy([*columns, period.column], period)


def _with_plain_null_test(where: Term, name: str) -> Term:
    """Replace the conditions that only exclude None from a field, as ``dates()`` adds one, with one that an index serves."""
    conditions: list[Term] = []
    for condition in operands(where):
        if excludes_none(condition, name):
            conditions.append(Condition(name, "isnull", False))
        else:
            conditions.append(condition)
    return joined(*conditions)


def _columns_of_runs(plan: QueryPlan, grouped: _GroupedBy) -> list[str] | None:
    """Return the leading columns of a plan's source that include the grouped ones; None if reading its runs does not pay."""
    if not plan.ranges:
        return None
    wanted = fields_of(grouped.columns)
    names = plan.source.names_through(wanted)
    if not set(names).issuperset(wanted):
        return None

    if grouped.period:
        # A scan can merge the values of a period only in a run's last column.
        has_runs = names[-1] == grouped.period.column.name
    else:
        # Rows never agree in all columns of their source, so each would be a run of its own.
        has_runs = len(names) < len(plan.source.columns)
    if not has_runs:
        return None

    if plan.is_exact:
        return names
    # With further conditions, runs must be few: one for each group, and either decided by keys or as long as a period.
    if not plan.sort and (plan.is_decided or grouped.period):
        return names
    return None


def _is_hashed(row: bytes) -> bool:
    """Return whether a row is so long that a hash may have replaced the end of its values."""
    return len(row) > EXACT_BYTES
