"""``validate_constraints()``: tests an object against ``Meta.constraints``, and reports Django's errors."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, Any

from django.core.exceptions import NON_FIELD_ERRORS, ValidationError

from django_keyspace.exceptions import InvalidArgument
from django_keyspace.kv.access.choice import access_to
from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.codec.initial_values import initial_stored_value
from django_keyspace.kv.constraints import Constraint
from django_keyspace.kv.expressions import is_expression
from django_keyspace.kv.meta_options import Options
from django_keyspace.kv.queryset import QuerySet
from django_keyspace.operations.steps import Steps
from django_keyspace.store.records.record import payload_of

if TYPE_CHECKING:
    from django_keyspace.kv.model import Model


def validate_constraints(obj: Model, excluded: Collection[str]) -> None:
    """Raise ValidationError for the constraints that an object violates, except those that need an excluded field."""
    errors: dict[str, list[ValidationError]] = {}
    for constraint in obj._meta.enforced_constraints:
        condition_plans = constraint.condition.plans if constraint.condition else ()
        names = {*constraint.field_names, *(plan.name for plan in condition_plans)}
        if names.isdisjoint(excluded) and _is_violated(obj, constraint, names):
            field_name, error = violation_error(obj, constraint)
            errors.setdefault(field_name, []).append(error)
    if errors:
        raise ValidationError(errors)


def groups_of_constraints(meta: Options) -> list[tuple[str, ...]]:
    """Return the unique groups whose errors only :func:`validate_constraints` should report.

    A single field with the usual message is not among them: its first error excludes it from further validation.
    """
    plain_constraints = [constraint for constraint in meta.enforced_constraints if constraint.condition is None]
    return [
        constraint.field_names
        for constraint in plain_constraints
        if len(constraint.field_names) > 1 or constraint.has_own_message
    ]


def violation_error(obj: Model, constraint: Constraint) -> tuple[str, ValidationError]:
    """Return the error for a violation, behind the name of the field that Django reports it for."""
    declared = constraint.declared
    if constraint.condition is None and not constraint.has_own_message:
        error: ValidationError = obj.unique_error_message(type(obj), constraint.field_names)
    else:
        error = ValidationError(declared.get_violation_error_message(), code=declared.violation_error_code)
    concerns_one_field = error.code == "unique" and len(constraint.field_names) == 1
    return constraint.field_names[0] if concerns_one_field else NON_FIELD_ERRORS, error


def has_duplicate(obj: Model, names: Iterable[str], *conditions: Any) -> bool:
    """Return whether another object has the same values in some fields, and meets the conditions."""
    values = {name: getattr(obj, name) for name in names}
    # As in SQL, None never counts as a duplicate. The value of an expression is not known yet.
    if any(value is None or is_expression(value) for value in values.values()):
        return False
    try:
        own_key = obj._own_storage().codec.key_as_read(obj)
        # One match may be this object itself, so two are enough to find another.
        matches = QuerySet[Any](type(obj), obj._state.db).filter(*conditions, **values)[:2]
        return any(other.key_bytes() != own_key for other in matches)
    except InvalidArgument:  # clean_fields() reports wrong values
        return False


def _is_violated(obj: Model, constraint: Constraint, names: Iterable[str]) -> bool:
    if constraint.condition is None:
        return has_duplicate(obj, constraint.field_names)
    storage = obj._own_storage()
    try:
        data = {name: _stored_value(storage, obj, name) for name in names}
        meets_condition = constraint.condition.evaluate(data)
        if not constraint.field_names:
            return meets_condition is False
        entry = storage.meta.indexes[constraint.index_name].entry(data, b"")
    except InvalidArgument:  # a wrong value, which clean_fields() reports, or an F() whose result is not known yet
        return False
    if entry is None:
        return False
    if constraint.index_name not in storage._run(storage.schema.for_reading()).ready:
        return has_duplicate(obj, constraint.field_names, constraint.declared.condition)
    # A query cannot use this index, and might have to scan.
    owner = storage._run(_owner_of(storage, entry))
    return owner is not None and owner != storage.codec.key_as_read(obj)


def _stored_value(storage: Storage, obj: Model, name: str) -> object:
    plan = storage.meta.plans[name]
    value = getattr(obj, plan.attname)
    return None if value is None else initial_stored_value(storage.model, plan, value, {})


def _owner_of(storage: Storage, entry: bytes) -> Steps[bytes | None]:
    (record,) = yield from access_to(storage).read([entry])
    return None if record is None else payload_of(record)
