"""The stored values of fields that have none yet: defaults, and the expressions of a new object."""

from __future__ import annotations

from typing import TYPE_CHECKING

from django_keyspace.kv.errors import InvalidValue
from django_keyspace.kv.expressions import is_expression
from django_keyspace.kv.fields import FieldPlan
from django_keyspace.kv.queries.resolver import Resolver
from django_keyspace.kv.queries.terms import Readings, fields_of

if TYPE_CHECKING:
    from django_keyspace.kv.model import Model


def stored_default(model: type[Model], plan: FieldPlan) -> object:
    """Return the stored value of a field's default; None if it has no valid one."""
    try:
        return initial_stored_value(model, plan, plan.default(), {})
    except InvalidValue:
        return None


def initial_stored_value(model: type[Model], plan: FieldPlan, value: object, readings: Readings) -> object:
    """Return the stored form of a value, or of the result of an expression that reads no field."""
    if not is_expression(value):
        return plan.stored(value)
    term = Resolver(model).assignment(plan, value)
    if fields_of([term]):
        raise plan.refusal(value, "a new object has no stored values to compute it from")
    return plan.stored(term.with_readings(readings).evaluate({}))
