"""Converts the value of a custom field from the form that releases up to 0.18.0 stored to the form that the ORM would.

Without ``Meta.orm_hooks``, those releases differed from the ORM in three ways that show in a stored value:

- They stored the result of ``get_prep_value`` (the *prepared* form), unless the field had its own ``get_db_prep_value``
  or ``get_db_prep_save``, whose result (the *adapted* form) suited the column. Before 0.3.0, they always did.
- They loaded by ``to_python`` if the field had no ``from_db_value``.
- They passed the stored form itself to a ``from_db_value`` that failed on the column's type, or misread it.

Only ``keyspace_reindex`` stores the result. Other code uses it to decide whether an object must be refused.
"""

from collections.abc import Callable
from typing import Any, Final, NamedTuple

import msgpack
from django.db import models
from django.db.models.base import ModelState

from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace.backend.values.codec import dump_pickle
from django_keyspace.kv.codec.loading import has_setter
from django_keyspace.kv.errors import ModelChanged
from django_keyspace.kv.field_hooks import overrides
from django_keyspace.kv.fields import OrmFieldPlan, plain_form, typed
from django_keyspace.kv.queries.terms import Json

_FAILED = sentinel("_FAILED")
_FIELDS_WITHOUT_BYTES: Final = (
    models.BooleanField,
    models.IntegerField,
    models.FloatField,
    models.DecimalField,
    models.DateField,
    models.TimeField,
    models.DurationField,
    models.UUIDField,
)


class Conversion(NamedTuple):
    """The new form of a stored value.

    Attributes:
        is_lossy: whether it loads as another value than the former form did, as a digest does.
    """

    stored: object
    is_lossy: bool


def conversion_of(plan: OrmFieldPlan, stored: object, is_oldest_key: bool = False) -> Conversion | None:
    """Return the new form of a value that the former rules have stored, or None if it can stay.

    Arguments:
        is_oldest_key: the value is part of a key, and a release before 0.3.0 may have stored it.
    Raises:
        ModelChanged: the field would no longer load or find the value as it did, and no other form helps.
        InvalidValue: the field refuses to save the value.
    """
    value = _former_value(plan, stored)
    if _would_miss(plan, value):
        raise ModelChanged(
            f"Lookups would no longer find the values of {plan.label}, since saving converts them in another way. "
            f"Convert them for both in {type(plan.field).__name__}.get_db_prep_value()."
        )
    if _prepares_to(plan, value, stored):
        saved = plan.stored(value)
        # A value that only has to fit the column, as by rounding, is left to the conversion of types.
        is_other_form = not _are_same(saved, stored) and not _are_same(saved, _attempt(plan.restored, stored))
        if is_other_form and (
            _was_never_adapted(plan, value) or _predates_adapting(plan, value, stored, is_oldest_key)
        ):
            return Conversion(saved, is_lossy=not _are_equal(plan.loaded(saved), value))
    if not _loads_as(plan, stored, value):
        raise ModelChanged(
            f"{plan.label} would no longer load its values as it did. Give {type(plan.field).__name__} a "
            "from_db_value() that takes what the ORM passes: loading does not call to_python()."
        )
    return None


def evident_conversion_of(plan: OrmFieldPlan, stored: object) -> Conversion | None:
    """Like :func:`conversion_of`, for a value that the ORM's rules have probably stored. In doubt, it stays."""
    saved_again = _attempt(lambda: plan.stored(plan.loaded(stored)))
    if _are_same(saved_again, stored):
        return None
    conversion = _attempt(conversion_of, plan, stored)
    return conversion if isinstance(conversion, Conversion) else None


def _former_value(plan: OrmFieldPlan, stored: object) -> Any:
    """Return the Python value that the former rules loaded. Raises ModelChanged if there is none."""
    has_converters = bool(plan.hooks.converters)
    load = plan.hooks.load if has_converters else plan.field.to_python
    column_value = plan.as_from_database(stored)
    forms = [stored] if column_value is stored else [column_value, stored]
    values = [value for form in forms if (value := _attempt(load, form)) is not _FAILED]
    for value in values:
        if _prepares_to(plan, value, stored):
            return value
    if values:
        return values[0]
    if has_converters and plan.hooks.overrides_db_prep:
        # The site may just have added a from_db_value() for the adapted form.
        value = _attempt(plan.field.to_python, column_value)
        if value is not _FAILED and _was_never_adapted(plan, value):
            return value
    return plan.loaded(stored)


def _loads_as(plan: OrmFieldPlan, stored: object, value: object) -> bool:
    """Return True if loading gives an object the attribute that ``value`` would. A descriptor may do the conversion."""
    loaded = _attempt(plan.loaded, stored)
    if _are_equal(loaded, value):
        return True
    model: Any = plan.field.model
    if loaded is _FAILED or model._meta.plain_loading or not has_setter(model, plan.attname):
        return False
    attribute = _attempt(_as_attribute, model, plan.attname, loaded)
    return attribute is not _FAILED and _are_equal(attribute, _attempt(_as_attribute, model, plan.attname, value))


def _as_attribute(model: Any, name: str, value: object) -> Any:
    """Return what a blank object has under a name, once a value has been assigned to it."""
    blank = model.__new__(model)
    vars(blank)["_state"] = ModelState()
    setattr(blank, name, value)
    return getattr(blank, name)


def _prepares_to(plan: OrmFieldPlan, value: object, stored: object) -> bool:
    """Return True if ``stored`` is the prepared form of a value."""
    prepared = _attempt(lambda: plain_form(plan.hooks.prepare(value)))
    return prepared is not _FAILED and typed(plan.column_kind, prepared) == typed(plan.column_kind, stored)


def _would_miss(plan: OrmFieldPlan, value: object) -> bool:
    """Return True if saving and lookups make different forms of a value, which the former rules made up for.

    Django's ``UUIDField`` and ``DurationField`` call ``get_prep_value`` only in lookups.
    """
    field = plan.field
    skips_preparing = isinstance(field, models.UUIDField | models.DurationField) and not plan.hooks.overrides_db_prep
    if not overrides(field, "get_prep_value") or not (skips_preparing or overrides(field, "get_db_prep_save")):
        return False
    saved = _attempt(plan.stored, value)
    if saved is _FAILED:
        return skips_preparing
    is_reproducible = _are_same(saved, _attempt(plan.stored, value))  # lookups never found an encrypted value
    return is_reproducible and plan.column(saved) != _attempt(plan.prepared, value)


def _was_never_adapted(plan: OrmFieldPlan, value: object) -> bool:
    """Return True if even release 0.18.0 stored the prepared form of a value."""
    if not plan.hooks.overrides_db_prep:
        return True
    adapted = _attempt(lambda: plain_form(plan.hooks.for_saving(value)))
    if adapted is _FAILED or adapted is None:
        return False
    holds_anything = plan.kind in (str, bytes, object, Json)
    if isinstance(adapted, bytes) and isinstance(plan.field, _FIELDS_WITHOUT_BYTES):
        return not (holds_anything and overrides(plan.field, "to_python"))
    return not holds_anything and type(typed(plan.kind, adapted)) is not plan.kind


def _predates_adapting(plan: OrmFieldPlan, value: object, stored: object, is_oldest_key: bool) -> bool:
    """Return True if a value is from before 0.3.0, and not the adapted form of another value, such as a digest."""
    saved = plan.stored(value)
    if not _are_same(saved, plan.stored(value)):  # encrypted, so no lookup depends on the form
        return False
    if not is_oldest_key and plan.column(saved) != _attempt(plan.prepared, value):  # lookups would miss it
        return False
    reloaded = _attempt(plan.loaded, saved)
    if _are_equal(reloaded, value) or _are_same(_attempt(plan.stored, reloaded), saved):
        return True
    # Adapting again would change it again. Only its length tells a key from a digest.
    if isinstance(saved, str | bytes) and isinstance(stored, type(saved)) and len(saved) == len(stored):
        return False
    return is_oldest_key


def _are_same(first: object, second: object) -> bool:
    """Return True if two stored values have the same form."""
    return first is not _FAILED and second is not _FAILED and msgpack.packb(first) == msgpack.packb(second)


def _are_equal(first: object, second: object) -> bool:
    """Return True if two Python values are equal. A site's class need not define ``==``."""
    if _attempt(lambda: bool(first == second)) is True:
        return True
    return type(first) is type(second) and _attempt(dump_pickle, first) == _attempt(dump_pickle, second)


def _attempt(function: Callable[..., Any], *arguments: object) -> Any:
    """Return a function's result, or ``_FAILED``. A site's hook may refuse a value with any exception."""
    try:
        return function(*arguments)
    except Exception as error:
        reraise_interrupt(error, lambda: function(*arguments))
        return _FAILED
