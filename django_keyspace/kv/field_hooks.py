"""Calls the methods by which a custom field converts its values, in the ORM's order and with the ORM's arguments.

Fields that were written for earlier releases expect other arguments: no None, and the stored form in ``from_db_value``.
Where the two differ, the arguments that the field accepts are used.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, Final, NoReturn

from django.core.exceptions import ValidationError
from django.db import NotSupportedError, models
from django.db.backends.base.features import BaseDatabaseFeatures
from django.db.backends.base.operations import BaseDatabaseOperations
from django.db.backends.dummy import base as dummy
from django.db.models.expressions import Col

from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace.kv.code_inspection import only_parses

CONVERSION_ERRORS: Final = (ValidationError, TypeError, ValueError, ArithmeticError, AttributeError)
HOOK_ERRORS: Final = (*CONVERSION_ERRORS, LookupError, NotImplementedError, NotSupportedError, RecursionError)
PYTHON_HOOKS: Final = ("to_python", "get_prep_value", "from_db_value")
DATABASE_HOOKS: Final = ("get_db_prep_value", "get_db_prep_save", "get_db_converters")
_SAMPLE_TEXT: Final = " Some, text! "
_SKIP_GET_PREP_VALUE: Final = (models.UUIDField.get_db_prep_value, models.DurationField.get_db_prep_value)


def overrides(field: models.Field[Any, Any], *hooks: str) -> bool:
    """Return True if a field has one of these methods, and it is not Django's."""
    methods = filter(None, (getattr(field, hook, None) for hook in hooks))
    return any(not getattr(method, "__module__", "").startswith("django.db.models.") for method in methods)


class _Operations(BaseDatabaseOperations):
    def _unchanged(self, value: Any) -> Any:
        return value

    adapt_datefield_value = adapt_datetimefield_value = adapt_timefield_value = _unchanged


class _Features(BaseDatabaseFeatures):
    has_native_uuid_field = has_native_duration_field = has_native_json_field = True
    supports_transactions = False


class _Connection(dummy.DatabaseWrapper):
    """The ``connection`` that hooks get: a database that has a column type for each of Python's types, and runs no SQL."""

    vendor = display_name = "keyspace"
    ops_class, features_class = _Operations, _Features
    Database = SimpleNamespace(Binary=bytes)

    def cursor(self) -> NoReturn:
        raise NotSupportedError("it runs SQL")


CONNECTION: Final = _Connection({"ENGINE": "django_keyspace", "NAME": "", "OPTIONS": {}, "TIME_ZONE": None}, "keyspace")


class FieldHooks:
    """The conversions of one custom field.

    Attributes:
        adapts: whether the field has its own ``get_db_prep_value`` or ``get_db_prep_save``.
        saves: whether it has its own ``get_db_prep_save``.
        parses: whether it has its own ``to_python``.
    """

    def __init__(self, field: models.Field[Any, Any]) -> None:
        self._field = field
        self.adapts = overrides(field, "get_db_prep_value", "get_db_prep_save")
        self.saves = overrides(field, "get_db_prep_save")
        self.parses = overrides(field, "to_python")
        # An inherited to_python() knows only the base field's values. It would turn a list into its repr.
        self._cleans_first = self.parses or not (self.adapts or overrides(field, "get_prep_value"))

    @functools.cached_property
    def converters(self) -> list[Callable[..., Any]]:
        """The functions that the ORM applies to a column's value: usually ``from_db_value``, or none."""
        return list(self._field.get_db_converters(CONNECTION))

    @functools.cached_property
    def parses_json(self) -> bool:
        """Whether ``from_db_value`` evidently takes JSON text: it calls ``json.loads`` or the method that it overrides."""
        code = getattr(getattr(self._field, "from_db_value", None), "__code__", None)
        return code is None or not {"loads", "from_db_value"}.isdisjoint(code.co_names)

    @functools.cached_property
    def _cleans_text(self) -> bool:
        """Whether text passes through ``to_python`` before the other hooks, as fields of earlier releases expect.

        It does not if the field stores text as it is given, nor if ``to_python`` might run its input, as by unpickling it.
        """
        if not only_parses(self._field.to_python, self._field):
            return False
        cleaned = _result_or_none(self._field.to_python, _SAMPLE_TEXT)
        loaded = _result_or_none(lambda text: self.load(self._for_saving(text)), _SAMPLE_TEXT)
        return any(isinstance(each, str) and each != _SAMPLE_TEXT for each in (cleaned, loaded)) or not isinstance(
            loaded, str
        )

    def prepare(self, value: Any) -> Any:
        """Return the result of ``get_prep_value``."""
        return self._apply(self._field.get_prep_value, value)

    def for_lookup(self, value: Any) -> Any:
        """Return the value that the ORM would compare the column with."""
        return self._apply(self._for_lookup, value)

    def for_saving(self, value: Any) -> Any:
        """Return the value that the ORM would write to the column."""
        return self._apply(self._for_saving, value)

    def _for_lookup(self, value: Any) -> Any:
        return self._field.get_db_prep_value(self._field.get_prep_value(value), CONNECTION, prepared=True)

    def _for_saving(self, value: Any) -> Any:
        if type(self._field).get_db_prep_value in _SKIP_GET_PREP_VALUE:
            value = self._field.get_prep_value(value)
        return self._field.get_db_prep_save(value, CONNECTION)

    def _apply(self, hook: Callable[[Any], Any], value: Any) -> Any:
        if value is None:
            return _for_none(hook)
        if self.parses and _has_text(value) and not self._cleans_text:
            return hook(value)
        if not self._cleans_first:
            try:
                return hook(value)
            except CONVERSION_ERRORS as error:  # the hook may rely on to_python(), as for a number given as text
                reraise_interrupt(error)
        return hook(self._field.to_python(value))

    def load(self, value: Any, *fallbacks: Any) -> Any:
        """Return the Python value of a column's value. If the field rejects that, it gets the other forms of the value."""
        if value is None:
            return _for_none(self._convert) if self.converters else None
        try:
            return self._convert(value) if self.converters else self._field.to_python(value)
        except HOOK_ERRORS as error:
            reraise_interrupt(error)
            if not fallbacks or fallbacks[0] is value:
                raise
        return self.load(*fallbacks)

    def _convert(self, value: Any) -> Any:
        for converter in self.converters:
            value = converter(value, self._column, CONNECTION)
        return value

    @functools.cached_property
    def _column(self) -> Col:
        return Col("", self._field)


def _has_text(value: object) -> bool:
    """Return True for text, bytes and collections with either: the values that a visitor can make up."""
    if isinstance(value, dict):
        return any(map(_has_text, value.items()))
    if isinstance(value, list | tuple | set | frozenset):
        return any(map(_has_text, value))
    return isinstance(value, str | bytes | bytearray | memoryview)


def _for_none(hook: Callable[[Any], Any]) -> Any:
    """Call a hook with None, as the ORM does.

    Returns None if the hook does not expect it: it fails, or treats it as text.
    """
    result = _result_or_none(hook, None)
    if result is None or (result == _result_or_none(hook, "None") and result != _result_or_none(hook, "")):
        return None
    return result


def _result_or_none(hook: Callable[[Any], Any], value: str | None) -> Any:
    try:
        return hook(value)
    except Exception as error:
        reraise_interrupt(error, lambda: hook(value))
        return None
