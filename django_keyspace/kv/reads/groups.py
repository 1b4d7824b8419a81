"""Answers ``distinct()``, ``dates()`` and grouped counts from the runs of equal values in an index.

A *row* is the key of an index entry or a record in the store. A *run* is a sequence of rows that begin with the same
values. A scan returns each run's first row, its length, and a *sample*: the keys of its first objects. A *period* is a
unit of the calendar, such as the month of ``TruncMonth``. Dates in one period count as the same value.

A plan has *exact ranges* if each of its rows matches. It is *decided by keys* if no object has to be loaded to tell.
"""

from collections.abc import Sequence
from decimal import Decimal
from typing import Any, Final, NamedTuple

from django_keyspace._utils.real_dates import REAL
from django_keyspace.backend.tagging.key_value_models import needs_deadlines
from django_keyspace.exceptions import TooStale
from django_keyspace.kv.access.base import Access
from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.queries.lookups import Condition, joined, operands
from django_keyspace.kv.queries.terms import Column, Row, Sort, Term, fields_of
from django_keyspace.kv.reads.first_deadline import expire_with_plan
from django_keyspace.kv.reads.matches import FIRST_ROWS, Listing
from django_keyspace.kv.reads.periods import Period, excludes_none, period_of
from django_keyspace.kv.reads.planner import QueryPlan, make_plans
from django_keyspace.kv.reads.query_state import LATEST, QueryState
from django_keyspace.kv.reads.scans import ScanReply, cheapest, scan, survey
from django_keyspace.kv.records import Found
from django_keyspace.operations.ordered_encoding import EXACT_BYTES, ordered
from django_keyspace.operations.scan_questions import SMALL, UNLIMITED, Grouping, Run, Span
from django_keyspace.operations.steps import Steps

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
        self,
        storage: Storage,
        state: QueryState,
        plan: QueryPlan,
        names: list[str],
        period: Period | None,
        rivals: list[QueryPlan],
    ) -> None:
        self._storage = storage
        self._state = state
        self._plan = plan
        self._column_names = names
        self._period = period
        self._rivals = rivals
        self._grouping = Grouping(plan.bounds(), len(plan.source.prefix), len(names))
        self._period_bounds: list[bytes] | None = None

    @classmethod
    def of(cls, access: Access, state: QueryState, where: Term, terms: Sequence[Term]) -> Steps[Runs | None]:
        """Return the runs for grouping by some terms; None if no source has them, or if reading them does not pay."""
        storage = access.storage
        grouped_by = _grouped_by(storage, terms)
        # The store's runs would lack a transaction's pending writes, and could not be guarded.
        if grouped_by is None or not access.is_direct:
            return None
        if grouped_by.period:
            # dates() adds a condition that excludes None. Put it in the form that an index can serve.
            where = _with_plain_null_test(where, grouped_by.period.column.name)

        index_state = yield from storage.schema.for_reading()
        # A source that is ordered by the grouped columns has equal values next to each other.
        order = tuple(map(Sort, grouped_by.columns))
        plans = make_plans(storage.meta, where, order, index_state.ready)
        # Exact plans come first, since they need no probes. Then come those that need no objects.
        for plan in sorted(plans, key=lambda plan: (not plan.has_exact_ranges, not plan.is_decided_by_keys)):
            column_names = _columns_of_runs(plan, grouped_by)
            if column_names is None:
                continue
            rivals = []
            # This plan passes rows that do not match, so another one may turn out to be cheaper.
            if not plan.has_exact_ranges:
                rivals = [other for other in plans if other.is_narrowed and other is not plan]
            return cls(storage, state, plan, column_names, grouped_by.period, rivals)
        return None

    def has_values_of(self, names: Sequence[str]) -> bool:
        """Return whether keys alone give the values of some fields. They do not keep the form of decimals."""
        fields = [self._storage.meta.plans[name] for name in names]
        needs_records = any(field.is_custom or field.kind is Decimal for field in fields)
        return self._plan.is_decided_by_keys and not needs_records

    def rows(self, needs_lengths: bool) -> Steps[list[tuple[Row, int]] | None]:
        """Return a pair of values and length for each run; None if all objects have to be loaded.

        The lengths are valid only with ``needs_lengths``.
        """
        if needs_deadlines(self._storage.meta) and not (yield from expire_with_plan(self._storage, self._plan)):
            return None
        # A sample of one object is enough to sort the runs below.
        reply = yield from self._scan_runs(1, needs_lengths)
        if reply is None:
            return None
        runs: list[Run] = reply.result
        if not self._keeps_index_order:
            # The groups must come in the same order as if all objects were loaded. For this plan, that is the order of
            # the primary key and not that of the index, so sort by each run's first key.
            runs.sort(key=lambda run: run.sample[0])
        return [(self._values_in(run.first_row), run.length) for run in runs]

    def representatives(self, where: Term) -> Steps[list[Found] | None]:
        """Return at least one matching record of each run that has any; None if all objects have to be loaded.

        Loads the first objects of each run, and then more and more, until each run has a match or has ended. It gives
        up if a rival plan would be cheaper.
        """
        loaded_max = UNLIMITED
        if self._rivals and not self._plan.is_decided_by_keys:  # loading more objects than a rival has would not pay
            # Count the rows of the smallest rival plan, but no more than SMALL.
            _, loaded_max = yield from cheapest(self._storage, self._rivals, SMALL)

        records: list[Found] = []
        loaded_keys: set[bytes] = set()
        represented: set[bytes] = set()  # the first rows of the runs that have a match
        sample_size = 1
        # Give up once the objects loaded so far, with a margin of one page, are as many as that rival would load.
        while len(loaded_keys) + FIRST_ROWS < loaded_max:
            reply = yield from self._scan_runs(sample_size, counts=False)
            if reply is None:
                return None
            unrepresented_runs: list[Run] = [run for run in reply.result if run.first_row not in represented]
            keys = [key for run in unrepresented_runs for key in run.sample if key not in loaded_keys]
            # Load the objects with these keys, and keep those that meet the condition.
            listing = Listing(self._storage, self._state, self._plan, where, reply, keys)
            matches = yield from listing.read_slice(0, UNLIMITED)
            records += matches or []
            loaded_keys.update(keys)

            # An object that was written after the scan may have left its run, so it does not represent that run.
            unchanged_matches = {key for key, _ in matches or []} - listing.changed_since_scan
            needs_more = False
            for run in unrepresented_runs:
                if not unchanged_matches.isdisjoint(run.sample):
                    represented.add(run.first_row)
                elif len(run.sample) == sample_size:  # the run may go on
                    needs_more = True
            if not needs_more:
                # Use the order in which loading all objects would meet them: that of the index, or else of the key.
                return records if self._keeps_index_order else sorted(records)
            sample_size *= _SAMPLE_GROWTH
        return None

    @property
    def _keeps_index_order(self) -> bool:
        """Whether loading all objects would meet the groups in the order of this plan, rather than in that of the key."""
        return self._plan.has_exact_ranges and bool(self._plan.enforced)

    def _scan_runs(self, sample_size: int, counts: bool) -> Steps[ScanReply | None]:
        """Return a reply with a list of runs; None if a rival is cheaper, or if a hash hides the values of a run."""
        if self._period_bounds is None:
            self._period_bounds = yield from self._bounds_of_periods()
        question = "groups", self._grouping, self._plan.probes, self._period_bounds, sample_size, counts
        try:
            reply = yield from scan(self._storage, self._state, self._grouping.ranges, question, self._rivals)
        except TooStale:
            if self._state is not LATEST:
                raise
            return None  # iterator() can load the objects without a state
        if reply.result is None:
            return None
        runs = list(map(Run._make, reply.result))
        if any(_is_hashed(run.first_row) for run in runs):
            return None
        return reply._replace(result=runs)

    def _bounds_of_periods(self) -> Steps[list[bytes]]:
        """Return the encoded start and end of each period near the stored values, ascending; empty without a period.

        The scan merges the rows of each such period into one run. A value outside them makes a run of its own.
        """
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

        This leaves out the many empty periods that lie between a few old or distant values and the others. The values
        of a stretch agree in the first bytes of their encoding. Short periods get shorter stretches, by comparing more
        bytes.
        """
        has_short_periods = period.column.kind is REAL.datetime and period.unit in ("week", "day", "date")
        value_bytes = _FINE_SPAN_BYTES if has_short_periods else _COARSE_SPAN_BYTES
        spans = yield from survey(self._storage, self._grouping.ranges, ("spans", self._grouping, value_bytes))
        stretches = []
        for span in map(Span._make, spans):
            # The values cannot be read from a row that ends in a hash.
            if _is_hashed(span.first_row) or _is_hashed(span.last_row):
                continue
            first = self._values_in(span.first_row)[period.column.name]
            last = self._values_in(span.last_row)[period.column.name]
            if first is not None and last is not None:
                stretches.append((first, last))
        return sorted(stretches)

    def _values_in(self, row: bytes) -> Row:
        return self._plan.source.values_in(row, self._column_names)


def _grouped_by(storage: Storage, terms: Sequence[Term]) -> _GroupedBy | None:
    """Return the columns to group by for some terms; None if runs cannot serve them.

    Runs serve plain fields, and at most one period of a further field, as in
    ``values("city", month=TruncMonth("day"))``. The period's field becomes the last column.
    """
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


def _columns_of_runs(plan: QueryPlan, grouped_by: _GroupedBy) -> list[str] | None:
    """Return the leading columns of a plan's source that include the grouped ones; None if reading its runs does not pay."""
    if not plan.ranges:
        return None
    grouped_names = fields_of(grouped_by.columns)
    leading_names = plan.source.names_through(grouped_names)
    if not set(leading_names).issuperset(grouped_names):
        return None

    if grouped_by.period:
        # A scan can merge the values of a period only in a run's last column.
        has_runs = leading_names[-1] == grouped_by.period.column.name
    else:
        # Rows never agree in all columns of their source, so each would be a run of its own.
        has_runs = len(leading_names) < len(plan.source.columns)
    if not has_runs:
        return None

    if plan.has_exact_ranges:
        return leading_names
    # With further conditions, runs must be few: one for each group, and either decided by keys or as long as a period.
    if not plan.sort and (plan.is_decided_by_keys or grouped_by.period):
        return leading_names
    return None


def _is_hashed(row: bytes) -> bool:
    """Return whether a row is so long that a hash may have replaced the end of its values."""
    return len(row) > EXACT_BYTES
