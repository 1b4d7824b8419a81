"""Guards partial writes of a field that keeps a part of its value in another field, such as an amount with its currency.

``update()`` writes only the fields that it names, so it would store the new amount with the old currency.
"""

from __future__ import annotations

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

    def checked(data: Data) -> object:
        if others := fields_with_parts(model, plan, value, data).difference(named):
            names = " and ".join(sorted(others))
            raise plan.refusal(value, f"a part of the value belongs in {names}. Pass {names} to update(), too")
        return value

    return checked


def fields_with_parts(model: Any, plan: FieldPlan, value: object, data: Data) -> set[str]:
    """Return the other fields that assigning a value changes, if the field reads as another value without those changes."""
    try:
        return _try_assignment(model, plan, value, data)
    except (*HOOK_ERRORS, ModelChanged) as error:  # the descriptor may need an object that __init__ has made
        reraise_interrupt(error)
        return set()


def _try_assignment(model: Any, plan: FieldPlan, value: object, data: Data) -> set[str]:
    old = {each.attname: each.loaded(data[name]) for name, each in model._meta.plans.items()}
    assigned = _object_with(model, old)
    setattr(assigned, plan.attname, value)
    others = {}
    for name in old.keys() - {plan.attname}:
        new = vars(assigned).get(name)
        if new != old[name]:
            others[name] = new
    if not others:
        return set()
    # The other changes are parts of the value only if the field reads differently without them.
    updated = old | {plan.attname: plan.loaded(plan.stored(value))}
    alone = getattr(_object_with(model, updated), plan.attname)
    whole = getattr(_object_with(model, updated | others), plan.attname)
    return set(others) if alone != whole else set()


def _object_with(model: Any, values: dict[str, object]) -> Any:
    obj = model.__new__(model)
    vars(obj).update(values, _state=ModelState())
    return obj
