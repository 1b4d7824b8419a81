"""Checks the arguments of an update, and turns them into *changes*: see ``codec/codec.py``."""

from collections.abc import Mapping

from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.codec.loading import has_setter
from django_keyspace.kv.errors import QueryError
from django_keyspace.kv.expressions import is_expression
from django_keyspace.kv.fields import FieldPlan
from django_keyspace.kv.meta_options import Options
from django_keyspace.kv.queries.resolver import Resolver
from django_keyspace.kv.queries.terms import Readings, Term
from django_keyspace.kv.records import Data
from django_keyspace.kv.writes.composite_values import whole_value
from django_keyspace.operations.steps import Steps


def plan_for_update(meta: Options, name: str) -> FieldPlan:
    """Return the plan of a field that an update may set."""
    plan = meta.plan_of(name)
    if plan.name in meta.key_names:
        raise QueryError(
            f"{plan.label} is part of the key, so it cannot be updated. Create another object and delete this one."
        )
    return plan


def checked_changes(
    storage: Storage,
    values: Mapping[str, object],
    annotations: Mapping[str, Term] | None = None,
    refuse_parts: bool = False,
    readings: Readings | None = None,
) -> Steps[Data]:
    """Check the arguments of an update. Values become stored values, and expressions functions of the old data.

    Arguments:
        annotations: further names that the expressions may refer to.
        refuse_parts: refuse a value of which a part belongs in a field that is not named, such as an amount's
            currency.
        readings: shared with the update's condition and its other objects, so that ``Now()`` has one value.
    """
    readings = {} if readings is None else readings
    changes = {}
    for name, value in values.items():
        plan = plan_for_update(storage.meta, name)
        if type(value) is not plan.kind and is_expression(value):
            term = yield from Resolver(storage.model, annotations).assignment(plan, value).bound(readings)
            changes[plan.name] = storage.codec.evaluator(term)
        else:
            changes[plan.name] = plan.stored(value)
            if refuse_parts and has_setter(storage.model, plan.attname):
                # Only a field's descriptor can set another field. The check needs the object's data, so it is a
                # function too.
                changes[plan.name] = whole_value(storage.model, plan, value, values.keys())
    return changes
