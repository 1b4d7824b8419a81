"""Calls the methods by which a custom field converts its values, in the ORM's order and with the ORM's arguments."""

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

CONVERSION_ERRORS: Final = (ValidationError, TypeError, ValueError, ArithmeticError, AttributeError)
HOOK_ERRORS: Final = (*CONVERSION_ERRORS, LookupError, NotImplementedError, NotSupportedError, RecursionError)
PYTHON_HOOKS: Final = ("to_python", "get_prep_value", "from_db_value")
DATABASE_HOOKS: Final = ("get_db_prep_value", "get_db_prep_save", "get_db_converters")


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
    ops_class = _Operations
    features_class = _Features
    Database = SimpleNamespace(Binary=bytes)

    def cursor(self) -> NoReturn:
        raise NotSupportedError("it runs SQL")


CONNECTION: Final = _Connection({"ENGINE": "django_keyspace", "NAME": "", "OPTIONS": {}, "TIME_ZONE": None}, "keyspace")


class FieldHooks:
    """The conversions of one custom field.

    Attributes:
        overrides_db_prep: whether the field has its own ``get_db_prep_value`` or ``get_db_prep_save``.
    """

    def __init__(self, field: models.Field[Any, Any]) -> None:
        self._field = field
        self.overrides_db_prep = overrides(field, "get_db_prep_value", "get_db_prep_save")

    @functools.cached_property
    def converters(self) -> list[Callable[..., Any]]:
        """The functions that the ORM applies to a column's value: usually ``from_db_value``, or none."""
        return list(self._field.get_db_converters(CONNECTION))

    def prepare(self, value: Any) -> Any:
        """Return the result of ``get_prep_value``."""
        return self._field.get_prep_value(value)

    def for_lookup(self, value: Any) -> Any:
        """Return the value that the ORM would compare the column with."""
        return self._field.get_db_prep_value(self._field.get_prep_value(value), CONNECTION, prepared=True)

    def for_saving(self, value: Any) -> Any:
        """Return the value that the ORM would write to the column."""
        return self._field.get_db_prep_save(value, CONNECTION)

    def load(self, value: Any) -> Any:
        """Return the Python value of a column's value."""
        for converter in self.converters:
            value = converter(value, self._column, CONNECTION)
        return value

    @functools.cached_property
    def _column(self) -> Col:
        return Col("", self._field)
