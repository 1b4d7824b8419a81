"""Reads and finds the values that earlier releases stored for a custom field, by trying the field's hooks on them."""

from __future__ import annotations

import datetime
import functools
from collections.abc import Callable
from typing import Any, Final

from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace.kv import fields
from django_keyspace.kv.earlier_releases.code_inspection import parses_json
from django_keyspace.kv.earlier_releases.hooks import LenientHooks
from django_keyspace.kv.errors import InvalidValue, ModelChanged
from django_keyspace.kv.field_hooks import HOOK_ERRORS, FieldHooks
from django_keyspace.kv.fields import CustomFieldPlan, plain_form, typed
from django_keyspace.kv.queries.lookups import JSON_LOOKUPS
from django_keyspace.kv.queries.terms import Json

_REFUSED: Final = object()


class LenientFieldPlan(CustomFieldPlan):
    """The plan of a custom field without ``Meta.orm_hooks``: the ORM's rules, with exceptions for earlier releases."""

    _hooks_class: type[FieldHooks] = LenientHooks

    def _for_saving(self, value: Any) -> Any:
        stored = super()._for_saving(value)
        if value is None and stored is not None and self.field.null and self._reads_as_none(stored):
            return None  # such as the "null" of json.dumps()
        if not self._hooks.converters:
            self._python(stored)  # raises unless to_python() accepts it
        return stored

    def _prepare(self, value: Any) -> Any:
        prepared = super()._prepare(value)
        is_unconverted = isinstance(value, str) and prepared is value and not self._hooks.converters
        if is_unconverted and self._declared in (object, datetime.timedelta):  # it loads by to_python(), too
            return super()._prepare(self.field.to_python(value))
        return prepared

    def _python(self, stored: Any) -> Any:
        """Load a value. Earlier releases passed the stored form, so a field that rejects the ORM's form gets that."""
        first = self._as_from_database(stored)
        second = stored
        if first is stored:
            return super()._python(stored)
        if self._declared is Json and self._hooks.converters and not self._parses_json:
            first, second = second, first
        try:
            value = self._hooks.load(first)
        except HOOK_ERRORS as error:
            reraise_interrupt(error)
            value = self._hooks.load(second)
        if self._prepares and first is not stored and not self._is_form_of(value, stored):
            # The field may have a form of its own, such as seconds for a duration, and expect to get that back.
            try:
                if self._is_form_of(other := self._hooks.load(stored), stored):
                    return other
            except HOOK_ERRORS as error:
                reraise_interrupt(error)
        return value

    @functools.cached_property
    def _parses_json(self) -> bool:
        return parses_json(getattr(self.field, "from_db_value", None))

    # ------------------------------------------------------------------------------------------- derived values

    @functools.cached_property
    def _uncleaned(self) -> _UncleanedPlan:
        return _UncleanedPlan(self.field)

    def prepared_for_derived(self, value: Any) -> Any:
        """Convert an operand as the ORM does, since ``to_python`` is meant for whole values of the field."""
        try:
            prepared = self._uncleaned.prepared(value)
        except InvalidValue:
            return self._prepared_as_earlier(value)
        unconverted = _unless_refused(self._prepared_without_hooks, value)
        if unconverted is _REFUSED or unconverted == prepared:
            return prepared
        # The hooks have changed the operand. If they expect to_python() to run first, they misread two kinds of it.
        # One is a number as text: value * 100 would repeat its digits.
        is_unparsed_text = isinstance(value, str) and not isinstance(unconverted, str)
        if is_unparsed_text:
            return self._prepared_as_earlier(value)
        # The other is the stored form: " ".join(value) expects a list of words, and would join the letters of "ab c".
        is_stored_form = _unless_refused(self.prepared, value) == unconverted
        return unconverted if is_stored_form else prepared

    def _prepared_as_earlier(self, value: Any) -> Any:
        """Convert an operand for which the ORM's way fails. Release 0.12.0 ran ``to_python`` first, and 0.11.0 no hook."""
        conversions = [self.prepared, self._prepared_without_hooks]
        if self.kind is Json:  # to_python() might make a whole document of a key's value
            conversions.reverse()
        for convert in conversions:
            prepared = _unless_refused(convert, value)
            if prepared is not _REFUSED:
                return prepared
        return self.prepared(value)  # raises the field's own error

    def _prepared_without_hooks(self, value: Any) -> Any:
        return fields.STOCK_PLANS[self.kind].prepared(value)  # this module is imported while that table is made

    def normalized_forms(self, value: Any) -> list[Any]:
        """Numbers are left out: a bound that ``to_python`` has clamped would match the wrong objects."""
        cleaned = _unless_refused(self.prepared, value)
        is_text = isinstance(cleaned, str) and self.kind is not Json
        return [cleaned] if is_text else []

    def prepared_part(self, value: Any) -> Any:
        """``to_python`` may normalize a part, as it did the stored documents, but must not refuse or complete it."""
        cleaned = _unless_refused(self.prepared, value)
        if cleaned is _REFUSED:
            return self.prepared_for_derived(value)
        given = _unless_refused(self._uncleaned.prepared, value)
        only_adds_defaults = given is not _REFUSED and JSON_LOOKUPS["contains"](cleaned, given)
        return given if only_adds_defaults else cleaned

    @property
    def loads_by_to_python(self) -> bool:  # type: ignore[override]
        return not self._hooks.converters

    def from_derived(self, value: Any) -> Any:
        """``to_python`` may load a result, such as cents into an amount of money, but must not refuse or normalize it."""
        if not self.loads_by_to_python:
            return self.from_column(value)
        stored = plain_form(value)
        try:
            loaded = self._python(stored)
        except HOOK_ERRORS as error:
            reraise_interrupt(error)
            return self._as_from_database(stored)
        return self._as_from_database(stored) if self._is_only_normalized(loaded, stored) else loaded

    def _is_only_normalized(self, loaded: Any, stored: Any) -> bool:
        """Return True if ``to_python`` has replaced a result with another value, rather than decoded it."""
        if self._is_form_of(loaded, stored):
            return False
        # A value that would be saved as it is needs no decoding.
        saved = _unless_refused(self._hooks.for_saving if self._hooks.adapts else self._hooks.prepare, loaded)
        return (saved == loaded) is True  # an array compares to another array

    # ------------------------------------------------------------------------------------------- former stored forms

    def column(self, stored: Any) -> Any:
        return None if stored is None else super().column(self._adapted(stored))

    def restored(self, stored: Any) -> Any:
        self.loaded(stored)  # raises if the value does not fit
        return super().restored(self._adapted(stored, may_narrow=True))

    def narrows(self, stored: Any, restored: Any) -> bool:
        is_cut = self._adapted(stored, may_narrow=True) is not stored and self._adapted(stored) is stored
        return is_cut or super().narrows(stored, restored)

    def _reads_as_none(self, stored: Any) -> bool:
        try:
            return self.loaded(stored) in (None, "None")
        except ModelChanged:
            return True

    def lacks_conversion(self, stored: Any) -> bool:
        if not self._hooks.adapts or self._adapted(stored, may_narrow=True) is not stored:
            return False
        value = self.loaded(stored)
        if not self._is_form_of(value, stored):
            return False
        saved = self.stored(value)
        if isinstance(saved, str | bytes) and type(saved) is type(stored):
            may_be_digest = len(saved) == len(stored)
            if may_be_digest:  # release 0.3.0 may have stored it, and hashing a digest again would lose the key
                return False
        return bool(self.column(saved) != self.column(stored))

    def _adapted(self, stored: Any, may_narrow: bool = False) -> Any:
        """Return the saved form of a value that was stored before 0.3.0, if both forms load as the same value.

        Arguments:
            may_narrow: also return a saved form that loads as another value, because the field's hook normalizes it, such as
                to lower case. That loses information, so only ``keyspace_reindex`` asks for it, and then needs ``--narrow``.
        """
        hooks = self._hooks
        if not hooks.adapts:
            return stored
        if not self._prepares and hooks.converters:  # release 0.2.0 refused such fields
            return stored
        try:
            value = self._python(stored)
            if not self._is_form_of(value, stored):  # those releases stored the result of get_prep_value()
                return stored
            # A key must have one form. Other values stay as they are if lookups find them so.
            for_finding = hooks.for_saving if self._is_key else hooks.for_lookup
            saved = self._for_column(value, hooks.for_saving)
            can_be_found = saved == self._for_column(value, for_finding)
            if not can_be_found:
                return stored
            new = plain_form(saved)
            if new == stored:
                return stored
            reloaded = self._python(new)
            if reloaded == value:
                return new
            if may_narrow and self._for_column(reloaded, hooks.for_saving) == saved:  # a further save changes nothing
                return new
        except HOOK_ERRORS as error:
            reraise_interrupt(error)
        return stored

    def _is_form_of(self, value: Any, stored: Any) -> bool:
        """Return True if ``get_prep_value`` makes a stored value from a Python value."""
        try:
            return bool(typed(self._declared, plain_form(self._hooks.prepare(value))) == typed(self._declared, stored))
        except HOOK_ERRORS as error:
            reraise_interrupt(error)
            return False

    def other_forms(self, value: Any) -> list[Any]:
        if self._hooks.saves and self._prepares and self.kind is not Json:  # release 0.2.0 found these by their values
            try:
                return self._saved_forms(value)
            except Exception as error:  # the hook may refuse, in any way, a value that is only looked up
                reraise_interrupt(error, lambda: self._saved_forms(value))
        return []

    def _saved_forms(self, value: Any) -> list[Any]:
        hooks = self._hooks
        saved, sought = (plain_form(self._for_column(value, each)) for each in (hooks.for_saving, hooks.for_lookup))
        if saved in (None, sought):
            return []
        loaded = self._python(saved)
        is_alike = not isinstance(sought, int | float) or self._python(sought) == loaded  # text may be unsafe to load
        return [self.column(saved)] if is_alike and self._is_form_of(loaded, sought) else []


class _UncleanedPlan(LenientFieldPlan):
    """Prepares operands without ``to_python``. Unlike ``OrmFieldPlan``, it gives them the type of the lenient column."""

    _hooks_class = FieldHooks


def _unless_refused(convert: Callable[[Any], Any], value: Any) -> Any:
    """Return the result of a conversion, or ``_REFUSED``. A site's hook may refuse a value with any exception."""
    try:
        return convert(value)
    except Exception as error:
        reraise_interrupt(error, lambda: convert(value))
        return _REFUSED
