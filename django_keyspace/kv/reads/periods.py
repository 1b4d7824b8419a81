"""Finds where years, months, weeks and days begin, so that an index on a date can serve them.

A *bound* term has the current time zone filled in as a constant. *Siblings* are conditions that AND joins.
"""

import datetime
from typing import Any, Final, NamedTuple

from django.conf import settings

from django_keyspace._utils.real_dates import REAL
from django_keyspace.kv.meta_options import Options
from django_keyspace.kv.queries import functions
from django_keyspace.kv.queries.lookups import COMPARISONS, Condition, Group, operands
from django_keyspace.kv.queries.terms import Column, Constant, Function, Term

_DAYS_MAX: Final = {"year": 366, "quarter": 92, "month": 31, "week": 7, "day": 1, "date": 1}
_NO_SUCH_DAY: Final = (TypeError, ValueError, OverflowError)


class Period(NamedTuple):
    """A unit of the calendar, for a field in a time zone."""

    unit: str
    column: Column
    zone: datetime.tzinfo

    def bounds(self, value: datetime.date) -> tuple[datetime.date, datetime.date] | None:
        """Return the column values at which a value's period and the next one begin; None if there are none."""
        try:
            first = self._first_day(value)
            following = self._first_day(first + datetime.timedelta(_DAYS_MAX[self.unit]))
            return self._midnight(first), self._midnight(following)
        except _NO_SUCH_DAY:
            return None

    def _first_day(self, value: datetime.date) -> Any:
        return functions.truncate(self.unit, REAL.date, value, self.zone)

    def _midnight(self, day: datetime.date) -> datetime.date:
        if self.column.kind is REAL.date:
            return day
        moment = REAL.datetime.combine(day, datetime.time())
        if settings.USE_TZ:
            moment = moment.replace(tzinfo=self.zone).astimezone(datetime.UTC)
        if not self._first_day(moment - moment.resolution) < day == self._first_day(moment):
            raise ValueError(f"{self.zone} does not tell when {day} begins.")  # as with the zones of pytz
        return moment


def period_of(term: Term) -> Period | None:
    """Return the period of a bound term that has another value in each: a ``Trunc`` or a year."""
    part = _date_part(term)
    return part if part and (part.unit == "year" or term.kind in functions.DATES) else None


def _date_part(term: Term) -> Period | None:
    match term:
        case Function(name=unit, children=(Column() as column, Constant(value=zone))) if unit in _DAYS_MAX:
            return Period(unit, column, zone)
    return None


def with_date_ranges(meta: Options, where: Term, is_negated: bool = False) -> Term:
    """Return a bound condition with comparisons of the field in place of ``__year`` and ``__date``.

    ``joined__year=2025`` becomes ``2025-01-01 <= joined < 2026-01-01``, which an index can serve. Nested groups are
    rewritten too. ``is_negated`` says whether the enclosing groups negate this one.
    """
    # A Condition compares the field itself, so it has no date part to replace.
    if not isinstance(where, Group) or all(isinstance(child, Condition) for child in where.children):
        return where
    is_negated = is_negated != where.negated
    # Flatten nested groups of the same connector, so that all siblings are in one list.
    children = operands(Group(where.children, where.any_of), where.any_of)
    replacements: dict[Term, Term] = {}
    for child in children:
        if isinstance(child, Group):
            replacements[child] = with_date_ranges(meta, child, is_negated)
        elif comparison := _parse_comparison(child):
            field_name = comparison.part.column.name
            siblings = [] if where.any_of else children  # the conditions that must hold as well
            # For None, the lookup is unknown and the comparisons are false. Only NOT can tell these apart.
            none_matters = is_negated and meta.plans[field_name].field.null
            if not none_matters or any(excludes_none(sibling, field_name) for sibling in siblings):
                replacements |= _range_replacements(comparison, siblings)
    if all(new is old for old, new in replacements.items()):
        return where
    return Group(tuple(replacements.get(child, child) for child in children), where.any_of, where.negated)


def excludes_none(term: Term, name: str) -> bool:
    """Return True for ``name__isnull=False``."""
    match term:
        case Condition(field, "isnull", False):
            return field == name
        case Function(name="isnull", children=(Column(name=field), Constant(value=False))):
            return field == name
    return False


class _Comparison(NamedTuple):
    """A lookup on a part of a date, such as ``joined__year__gte=2025``: the whole term, and its three pieces."""

    term: Term
    part: Period
    lookup: str
    value: Any


def _parse_comparison(term: Term) -> _Comparison | None:
    """Take apart a term such as ``joined__year__gte=2025``. Returns None for any other term."""
    match term:
        case Function(name=lookup, children=(left, Constant(value=value))) if lookup in ("exact", *COMPARISONS):
            part = _date_part(left)
            if part is None:
                return None
            expected_type = REAL.date if part.unit == "date" else int
            if type(value) is expected_type:
                return _Comparison(term, part, lookup, value)
    return None


def _range_replacements(comparison: _Comparison, siblings: list[Term]) -> dict[Term, Term]:
    """Return the terms to replace for a lookup of a year or a date, each with its substitute; empty if it is no range.

    ``joined__year=2025`` becomes ``2025-01-01 <= joined < 2026-01-01``. With ``joined__month=3`` among its siblings,
    the range shrinks to March, and with ``joined__day=9`` as well to that day. The range then absorbs those siblings.
    """
    term, period, lookup, value = comparison
    absorbed: dict[str, _Comparison] = {}
    if period.unit == "year":
        if lookup == "exact":
            absorbed = _month_and_day(period, siblings)
        month = day = 1
        if "month" in absorbed:
            month = absorbed["month"].value
            period = absorbed["month"].part
        if "day" in absorbed:
            day = absorbed["day"].value
            period = absorbed["day"].part
        try:
            value = REAL.date(value, month, day)
        except _NO_SUCH_DAY:
            return {}
    elif period.unit != "date":  # a month or a day alone recurs, so it is not one range
        return {}
    bounds = period.bounds(value)
    if bounds is None:
        return {}
    start, end = bounds
    replacements = {term: _period_condition(period.column.name, lookup, start, end)}
    for sibling in absorbed.values():
        replacements[sibling.term] = Group()  # always true
    return replacements


def _month_and_day(year: Period, siblings: list[Term]) -> dict[str, _Comparison]:
    """Return the siblings that name an exact month and day for the field and the zone of a year, by unit."""
    exact_by_unit = {}
    for sibling in siblings:
        comparison = _parse_comparison(sibling)
        if comparison is None or comparison.lookup != "exact":
            continue
        if comparison.part.column.name == year.column.name and comparison.part.zone == year.zone:
            exact_by_unit[comparison.part.unit] = comparison
    if "month" not in exact_by_unit:  # without its month, a day recurs within the year
        return {}
    return {unit: exact_by_unit[unit] for unit in ("month", "day") if unit in exact_by_unit}


def _period_condition(name: str, lookup: str, start: datetime.date, end: datetime.date) -> Term:
    """Return the condition on a field that stands for a lookup of the period ``start <= value < end``.

    For example, ``joined__year__gt=2025`` means ``joined >= 2026-01-01``. The last case is ``exact``.
    """
    match lookup:
        case "gt":
            return Condition(name, "gte", end)
        case "gte":
            return Condition(name, "gte", start)
        case "lt":
            return Condition(name, "lt", start)
        case "lte":
            return Condition(name, "lt", end)
    return Group((Condition(name, "gte", start), Condition(name, "lt", end)))
