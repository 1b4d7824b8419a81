"""Finds the fields that rely on ``to_python`` running before a save, for a system check."""

from __future__ import annotations

import copy
import datetime
import warnings
from collections.abc import Callable
from decimal import Decimal
from typing import Any, Final

from django.db import models

from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace._utils.real_dates import REAL
from django_keyspace.kv.earlier_releases.hooks import LenientHooks
from django_keyspace.kv.field_hooks import overrides
from django_keyspace.kv.fields import FieldPlan, column_kind
from django_keyspace.kv.queries.terms import Json

_NUMBERS: Final = ("1,000", "1 000", "$5", "5%")
_UNTIDY_SAMPLES: Final[dict[type, tuple[object, ...]]] = {
    str: (" Some,  <b>téxt</b>! ", " Ada@Example.org ", "+1 (555) 010-0000", "ab-12 Cd", "Long text. " * 100),
    bytes: (b" Some, text! ",),
    int: (1_234_567, -7, *_NUMBERS),
    float: (1234.56789, -7.5, *_NUMBERS),
    Decimal: (Decimal("1234.56789"), Decimal("-7.5"), *_NUMBERS),
    REAL.datetime: (REAL.datetime(2000, 2, 3, 4, 5, 6, 7, datetime.UTC),),
    REAL.date: (REAL.date(2000, 2, 3),),
    datetime.time: (datetime.time(4, 5, 6, 7),),
    datetime.timedelta: (datetime.timedelta(1, 2, 3),),
    Json: ([" b", "A", " b"], {" Key": " Value"}),
}
"""Values that a field might tidy up, by the type of its column."""
_FAILED: Final = object()


def hooks_that_lack_to_python(plan: FieldPlan) -> list[str]:
    """Return the names of the hooks that should call ``to_python`` themselves; empty if the field does not rely on it.

    A field relies on it if ``to_python`` tidies a sample, as by lowering its case, which would otherwise be stored
    differently. A ``to_python`` that makes objects from text, or undoes the field's encoding, does what the ORM asks of
    it.
    """
    field = plan.field
    if not overrides(field, "to_python"):
        return []
    kind = column_kind(field)
    # Try text on a column of unknown type.
    kind = str if kind is object else kind
    with warnings.catch_warnings(action="ignore"):
        for sample in _UNTIDY_SAMPLES.get(kind, ()):
            tidy = _result_or_failed(field.to_python, sample)
            # Tidying gives another value of the column's type, and a second pass changes nothing more.
            column_type = type(sample) if kind is Json else kind
            is_tidied = type(tidy) is column_type and tidy != sample
            if is_tidied and _result_or_failed(field.to_python, tidy) == tidy and _needs_tidying(field, sample, tidy):
                return _hooks_to_change(field, sample, tidy)
    return []


def _hooks_to_change(field: models.Field[Any, Any], sample: object, tidy: object) -> list[str]:
    """Return the hooks that see a value first. In lookups that is ``get_prep_value``, but a save may bypass it."""
    changed: Any = copy.copy(field)
    changed.get_prep_value = lambda value: field.get_prep_value(field.to_python(value))
    if not _needs_tidying(changed, sample, tidy):
        return ["get_prep_value"]
    return ["get_prep_value", "get_db_prep_save"]


def _needs_tidying(field: models.Field[Any, Any], sample: object, tidy: object) -> bool:
    """Return True if saving ``sample`` without ``to_python`` stores another value than saving its tidied form does."""
    hooks = LenientHooks(field)
    save = hooks.for_saving_uncleaned if hooks.overrides_db_prep else field.get_prep_value
    saved_sample, saved_tidy = _result_or_failed(save, sample), _result_or_failed(save, tidy)
    if saved_tidy is _FAILED or saved_sample == saved_tidy:
        return False
    if saved_tidy != _result_or_failed(save, tidy):  # encrypted, so only loading tells the two apart
        return bool(_result_or_failed(hooks.load, saved_sample) != _result_or_failed(hooks.load, saved_tidy))
    return True


def _result_or_failed(hook: Callable[[Any], Any], value: object) -> Any:
    try:
        return hook(copy.copy(value))  # a hook may change a list in place
    except Exception as error:
        reraise_interrupt(error)
        return _FAILED
