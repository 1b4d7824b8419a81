"""Gives a field's hooks the arguments of earlier releases where it seems to expect them.

Those ran ``to_python`` before saving and in lookups, also used it for loading, and never passed None.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, Final

from django.db import models

from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace.kv.earlier_releases.code_inspection import only_parses
from django_keyspace.kv.field_hooks import CONVERSION_ERRORS, FieldHooks, overrides

_SAMPLE_TEXT: Final = " Some, text! "
_SKIP_GET_PREP_VALUE: Final = (models.UUIDField.get_db_prep_value, models.DurationField.get_db_prep_value)


class LenientHooks(FieldHooks):
    """The ORM's conversions, with ``to_python`` before them and without None where a field needs that."""

    def __init__(self, field: models.Field[Any, Any]) -> None:
        super().__init__(field)
        # An inherited to_python() knows only the base field's values. It would turn a list into its repr.
        self._cleans_first = self.overrides_to_python or not (
            self.overrides_db_prep or overrides(field, "get_prep_value")
        )

    def prepare(self, value: Any) -> Any:
        return self._apply(super().prepare, value)

    def for_lookup(self, value: Any) -> Any:
        return self._apply(super().for_lookup, value)

    def for_saving(self, value: Any) -> Any:
        return self._apply(self.for_saving_uncleaned, value)

    def for_saving_uncleaned(self, value: Any) -> Any:
        """Like :meth:`for_saving`, without ``to_python``."""
        if type(self._field).get_db_prep_value in _SKIP_GET_PREP_VALUE:
            value = self._field.get_prep_value(value)
        return super().for_saving(value)

    def load(self, value: Any) -> Any:
        if value is None:
            return _call_with_none(super().load) if self.converters else None
        return super().load(value) if self.converters else self._field.to_python(value)

    def _apply(self, hook: Callable[[Any], Any], value: Any) -> Any:
        """Call a saving or lookup hook with a value, and decide whether the value passes through ``to_python`` first.

        ``_cleans_first`` is true if the field has its own ``to_python``, or no saving hook of its own. Other fields get
        ``to_python`` only if the hook refuses the value as it is.
        """
        if value is None:
            return _call_with_none(hook)
        # Text may come from a visitor. It skips to_python() if that might run it, or if text is stored as given.
        if self.overrides_to_python and _has_text(value) and not self._cleans_text:
            return hook(value)
        if not self._cleans_first:
            try:
                return hook(value)
            except CONVERSION_ERRORS as error:  # the hook may rely on to_python(), as for a number given as text
                reraise_interrupt(error)
        return hook(self._field.to_python(value))

    @functools.cached_property
    def _cleans_text(self) -> bool:
        """Whether text passes through ``to_python`` before the other hooks, as fields of earlier releases expect.

        It does not if the field stores text as it is given, nor if ``to_python`` might run its input, as by unpickling it.
        """
        if not only_parses(self._field.to_python, self._field):
            return False
        # Try a sample both ways: through to_python(), and through saving and loading without cleaning it first.
        cleaned_sample = _result_or_none(self._field.to_python, _SAMPLE_TEXT)
        round_trip = _result_or_none(lambda text: self.load(self.for_saving_uncleaned(text)), _SAMPLE_TEXT)
        if isinstance(cleaned_sample, str) and cleaned_sample != _SAMPLE_TEXT:  # to_python() tidies text
            return True
        is_stored_as_given = isinstance(round_trip, str) and round_trip == _SAMPLE_TEXT
        return not is_stored_as_given


def _has_text(value: object) -> bool:
    """Return True for text, bytes and collections with either: the values that a visitor can make up."""
    if isinstance(value, dict):
        return any(map(_has_text, value.items()))
    if isinstance(value, list | tuple | set | frozenset):
        return any(map(_has_text, value))
    return isinstance(value, str | bytes | bytearray | memoryview)


def _call_with_none(hook: Callable[[Any], Any]) -> Any:
    """Call a hook with None, as the ORM does, and return its result.

    Earlier releases never passed None, so the hook may not expect it. Returns None if the hook fails, or treats None as
    the text "None", as ``str(value)`` would.
    """
    result = _result_or_none(hook, None)
    if result is None:
        return None
    # Matching the result for "None" proves nothing if empty text gives that result too.
    treats_as_text = result == _result_or_none(hook, "None") and result != _result_or_none(hook, "")
    return None if treats_as_text else result


def _result_or_none(hook: Callable[[Any], Any], value: str | None) -> Any:
    try:
        return hook(value)
    except Exception as error:
        reraise_interrupt(error, lambda: hook(value))
        return None
