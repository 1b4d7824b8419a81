"""Guards partial writes of a field that keeps a part of its value in another field, such as an amount with its currency.

``update()`` writes only the fields that it names, so it would store the new amount with the old currency.
"""

from collections.abc import Callable, Collection
from typing import Any

from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace.kv.errors import ModelChanged
from django_keyspace.kv.field_hooks import HOOK_ERRORS
from django_keyspace.kv.fields import FieldPlan
from django_keyspace.kv.records import Data, ModelState


def whole_value(model: Any, plan: FieldPlan, value: object, named: Collection[str]) -> Callable[[Data], object]:
    """Return a function from an object's data to its new value, which raises InvalidValue if a part would be lost.

    Arguments:
        named: the fields that the update writes.
    """

    def check_parts(data: Data) -> object:
        if unnamed_fields := fields_with_parts(model, plan, value, data).difference(named):
            names = " and ".join(sorted(unnamed_fields))
            raise plan.refusal(value, f"a part of the value belongs in {names}. Pass {names} to update(), too")
        return value

    return check_parts


def fields_with_parts(model: Any, plan: FieldPlan, value: object, data: Data) -> set[str]:
    """Return the other fields that assigning a value changes, if the field reads as another value without those changes."""
    try:
        return _try_assignment(model, plan, value, data)
    except (*HOOK_ERRORS, ModelChanged) as error:  # the descriptor may need an object that __init__ has made
        reraise_interrupt(error)
        return set()


def _try_assignment(model: Any, plan: FieldPlan, value: object, data: Data) -> set[str]:
    """Assign a value to a throwaway object with some data, and return the other fields that hold parts of the value.

    For example, assigning five euros to ``price`` may also set ``price_currency``.
    """
    old_values = {field_plan.attname: field_plan.loaded(data[name]) for name, field_plan in model._meta.plans.items()}
    trial_obj = _object_with(model, old_values)
    setattr(trial_obj, plan.attname, value)
    side_effects = {}
    for name in old_values.keys() - {plan.attname}:
        new_value = vars(trial_obj).get(name)
        if new_value != old_values[name]:
            side_effects[name] = new_value
    if not side_effects:
        return set()
    # The other changes are parts of the value only if the field reads differently without them.
    updated = old_values | {plan.attname: plan.loaded(plan.stored(value))}
    read_without_parts = getattr(_object_with(model, updated), plan.attname)
    read_with_parts = getattr(_object_with(model, updated | side_effects), plan.attname)
    return set(side_effects) if read_without_parts != read_with_parts else set()


def _object_with(model: Any, values: dict[str, object]) -> Any:
    obj = model.__new__(model)
    vars(obj).update(values, _state=ModelState())
    return obj
