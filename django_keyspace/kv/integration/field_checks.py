"""Finds the custom fields that need a database, for the system checks."""

import datetime
import uuid
import warnings
from collections.abc import Callable, Iterator
from decimal import Decimal
from typing import Final

from django.db import NotSupportedError

from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace._utils.real_dates import REAL
from django_keyspace.kv.field_hooks import CONNECTION
from django_keyspace.kv.fields import STOCK_PLANS, FieldPlan, column_kind
from django_keyspace.kv.queries.terms import Json

_SAMPLES: Final[dict[type, object]] = {
    str: "1",
    bytes: b"1",
    Json: {},
    REAL.datetime: REAL.datetime(2000, 1, 1, tzinfo=datetime.UTC),
    REAL.date: REAL.date(2000, 1, 1),
    datetime.time: datetime.time(),
    datetime.timedelta: datetime.timedelta(1),
    uuid.UUID: uuid.UUID(int=1),
    **{kind: kind(1) for kind in (bool, int, float, Decimal)},
}


def field_problem(plan: FieldPlan) -> str | None:
    """Return the reason why a field does not work as it does in a table, or None."""
    # Only a field with its own conversions can depend on a database.
    if not plan.is_custom:
        return None
    # The samples are made up, so warnings about them would mean nothing to the site.
    with warnings.catch_warnings(action="ignore"):
        for round_trip in _round_trips(plan):
            if reason := _need_for_database(round_trip):
                return reason
    return None


def _round_trips(plan: FieldPlan) -> Iterator[Callable[[], object]]:
    """Yield calls that store and load a sample. The field's Python values are unknown, so some samples will not fit."""
    field = plan.field
    kind = column_kind(field)
    sample = _SAMPLES.get(kind, "1")
    yield lambda: plan.loaded(plan.stored(sample))
    yield lambda: plan.stored(plan.loaded(STOCK_PLANS[kind].stored(sample)))
    if field.has_default() and not plan.is_volatile:
        yield lambda: plan.loaded(plan.stored(field.get_default()))


def _need_for_database(round_trip: Callable[[], object]) -> str | None:
    """Run a sample through a field's hooks, and return a reason if that fails for lack of a real database.

    Returns None if it passes, or fails for another reason, such as a sample that does not suit the field.
    """
    try:
        round_trip()
    except Exception as error:
        reraise_interrupt(error)
        # The field's plan wraps what a hook raises.
        cause = error.__cause__ or error
        is_unknown_vendor = cause.args == (CONNECTION.vendor,)  # as from a dict with an entry for each database
        if isinstance(cause, NotImplementedError) or is_unknown_vendor:
            return "it supports only certain databases"
        if isinstance(cause, NotSupportedError):
            return str(cause)
    return None
