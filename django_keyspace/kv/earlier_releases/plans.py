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
    """The plan of a custom field without ``Meta.orm_hooks``: the ORM's rules, with exceptions for earlier releases.

    A plan converts the values of one field by its *hooks*: ``get_prep_value`` and ``get_db_prep_*`` for saving and
    lookups, and *converters* such as ``from_db_value`` for loading. This plan may also run ``to_python`` before the
    saving and lookup hooks, and loads by it if there is no converter.

    Releases before 0.3.0 stored the result of ``get_prep_value``, without calling ``get_db_prep_*``, so
    ``_prepares_to(value, stored)`` tests whether they would have stored a value like that. A *derived* value is
    computed from the field, such as a sum or a JSON key, and need not be a valid value of it.
    """

    _hooks_class: type[FieldHooks] = LenientHooks

    def _for_saving(self, value: Any) -> Any:
        stored = super()._for_saving(value)
        if value is None and stored is not None and self.field.null and self._reads_as_none(stored):
            return None  # such as the "null" of json.dumps()
        if not self._hooks.converters:
            self._load_by_hooks(stored)  # raises unless to_python() accepts it
        return stored

    def _prepare(self, value: Any) -> Any:
        prepared = super()._prepare(value)
        is_unconverted = isinstance(value, str) and prepared is value and not self._hooks.converters
        if is_unconverted and self._column_kind in (object, datetime.timedelta):  # it loads by to_python(), too
            return super()._prepare(self.field.to_python(value))
        return prepared

    def _load_by_hooks(self, stored: Any) -> Any:
        """Return the Python value of a stored value, trying both forms that the field's hooks may expect.

        The ORM passes a column's value, such as a ``timedelta`` or JSON text. Earlier releases passed the stored form,
        such as microseconds or a dict. A field that rejects one form gets the other.
        """
        preferred_form = self._as_from_database(stored)
        fallback_form = stored
        # For this column, the two forms are the same.
        if preferred_form is stored:
            return super()._load_by_hooks(stored)
        # A from_db_value() that does not seem to parse JSON text expects the stored document.
        if self._column_kind is Json and self._hooks.converters and not self._parses_json:
            preferred_form, fallback_form = fallback_form, preferred_form
        try:
            value = self._hooks.load(preferred_form)
        except HOOK_ERRORS as error:
            reraise_interrupt(error)
            value = self._hooks.load(fallback_form)
        if self._overrides_get_prep_value and preferred_form is not stored and not self._prepares_to(value, stored):
            # The field may have a form of its own, such as seconds for a duration, and expect to get that back.
            try:
                # Prefer the value from which saving would make the stored value again.
                if self._prepares_to(from_stored_form := self._hooks.load(stored), stored):
                    return from_stored_form
            except HOOK_ERRORS as error:
                reraise_interrupt(error)
        return value

    @functools.cached_property
    def _parses_json(self) -> bool:
        return parses_json(getattr(self.field, "from_db_value", None))

    # ------------------------------------------------------------------------------------------- derived values

    @functools.cached_property
    def _plan_without_to_python(self) -> _UncleanedPlan:
        return _UncleanedPlan(self.field)

    def prepared_for_derived(self, value: Any) -> Any:
        """Convert the operand of a lookup on a derived value, such as the 5 in ``total__gt=5`` for a sum of the field.

        As in the ORM, the result is normally ``by_hooks``: what the field's hooks, such as ``get_prep_value``, make of
        the operand without ``to_python``, which is meant for whole values of the field. But some hooks rely on
        ``to_python``, and refuse or misread the operand without it. Two other conversions reveal that:
        ``without_hooks`` is what a stock field of this kind would give, and :meth:`prepared` runs ``to_python`` and
        then the hooks.
        """
        try:
            by_hooks = self._plan_without_to_python.prepared(value)
        except InvalidValue:
            return self._prepare_as_in_earlier_releases(value)
        without_hooks = _unless_refused(self._prepared_without_hooks, value)
        if without_hooks is _REFUSED or without_hooks == by_hooks:
            return by_hooks
        # The hooks have changed the operand. If they expect to_python() to run first, they misread two kinds of it.
        # One is a number as text: value * 100 would repeat its digits.
        is_unparsed_text = isinstance(value, str) and not isinstance(without_hooks, str)
        if is_unparsed_text:
            return self._prepare_as_in_earlier_releases(value)
        # The other is the stored form: " ".join(value) expects a list of words, and would join the letters of "ab c".
        # An operand has that form if to_python() and the hooks together lead back to it.
        is_stored_form = _unless_refused(self.prepared, value) == without_hooks
        return without_hooks if is_stored_form else by_hooks

    def _prepare_as_in_earlier_releases(self, value: Any) -> Any:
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
        """Return the text that ``to_python`` would have stored for a value.

        Numbers are left out: a bound that ``to_python`` has clamped would match the wrong objects.
        """
        cleaned = _unless_refused(self.prepared, value)
        is_text = isinstance(cleaned, str) and self.kind is not Json
        return [cleaned] if is_text else []

    def prepared_part(self, value: Any) -> Any:
        """Convert the part of a document that JSON's ``contains`` looks for.

        ``to_python`` may normalize it, as it did the stored documents, but must not refuse it or add defaults to it.
        """
        cleaned = _unless_refused(self.prepared, value)
        if cleaned is _REFUSED:
            return self.prepared_for_derived(value)
        uncleaned = _unless_refused(self._plan_without_to_python.prepared, value)
        only_adds_defaults = uncleaned is not _REFUSED and JSON_LOOKUPS["contains"](cleaned, uncleaned)
        return uncleaned if only_adds_defaults else cleaned

    @property
    def loads_by_to_python(self) -> bool:  # type: ignore[override]
        return not self._hooks.converters

    def from_derived(self, value: Any) -> Any:
        """Return the Python value of a derived result, such as a sum.

        If the field loads by ``to_python``, that may decode the result, such as cents into an amount of money. But a
        result that it refuses, or would only normalize (as by clamping it), is returned as the database would give it.
        """
        if not self.loads_by_to_python:
            return self.from_column(value)
        stored = plain_form(value)
        try:
            loaded = self._load_by_hooks(stored)
        except HOOK_ERRORS as error:
            reraise_interrupt(error)
            return self._as_from_database(stored)
        return self._as_from_database(stored) if self._is_only_normalized(loaded, stored) else loaded

    def _is_only_normalized(self, loaded: Any, stored: Any) -> bool:
        """Return True if ``to_python`` has replaced a result with another value, rather than decoded it."""
        if self._prepares_to(loaded, stored):
            return False
        # A value that would be saved as it is needs no decoding.
        saved = _unless_refused(
            self._hooks.for_saving if self._hooks.overrides_db_prep else self._hooks.prepare, loaded
        )
        return (saved == loaded) is True  # an array compares to another array

    # ------------------------------------------------------------------------------------------- former stored forms

    def column(self, stored: Any) -> Any:
        return None if stored is None else super().column(self._in_current_form(stored))

    def restored(self, stored: Any) -> Any:
        self.loaded(stored)  # raises if the value does not fit
        return super().restored(self._in_current_form(stored, may_narrow=True))

    def narrows(self, stored: Any, restored: Any) -> bool:
        is_cut = (
            self._in_current_form(stored, may_narrow=True) is not stored and self._in_current_form(stored) is stored
        )
        return is_cut or super().narrows(stored, restored)

    def _reads_as_none(self, stored: Any) -> bool:
        try:
            return self.loaded(stored) in (None, "None")
        except ModelChanged:
            return True

    def lacks_conversion(self, stored: Any) -> bool:
        """Return True if a key value seems to be from before 0.3.0, and saving would now change it irreversibly.

        An example is a key that ``get_db_prep_value`` hashes. Reversible changes are left to :meth:`restored`.
        """
        # Without get_db_prep_*(), saving has not changed. If there is a current form, restored() converts to it.
        if not self._hooks.overrides_db_prep or self._in_current_form(stored, may_narrow=True) is not stored:
            return False
        value = self.loaded(stored)
        # Those releases stored the result of get_prep_value(), so any other value is newer.
        if not self._prepares_to(value, stored):
            return False
        saved_now = self.stored(value)
        if isinstance(saved_now, str | bytes) and type(saved_now) is type(stored):
            may_be_digest = len(saved_now) == len(stored)
            if may_be_digest:  # release 0.3.0 may have stored it, and hashing a digest again would lose the key
                return False
        # Keys are made from column values, so the key changes only if those differ.
        return bool(self.column(saved_now) != self.column(stored))

    def _in_current_form(self, stored: Any, may_narrow: bool = False) -> Any:
        """Return the form in which a value that was stored before 0.3.0 would be saved now, by ``get_db_prep_*``.

        Returns ``stored`` itself if it is not such a value, or if the new form would not be found or load as the same
        value.

        Arguments:
            may_narrow: also return a form that loads as another value, because the field's hook normalizes it, such as
                to lower case. That loses information, so only ``keyspace_reindex`` asks for it, and then needs
                ``--narrow``.
        """
        hooks = self._hooks
        if not hooks.overrides_db_prep:
            return stored
        if not self._overrides_get_prep_value and hooks.converters:  # release 0.2.0 refused such fields
            return stored
        try:
            value = self._load_by_hooks(stored)
            if not self._prepares_to(value, stored):  # those releases stored the result of get_prep_value()
                return stored
            # Use the new form only if it is reproducible. A key must have the same form at each save. Any other
            # value must have the form that lookups search for, or they would miss it.
            second_hook = hooks.for_saving if self._is_key else hooks.for_lookup
            saved = self._for_column(value, hooks.for_saving)
            is_reproducible = saved == self._for_column(value, second_hook)
            if not is_reproducible:
                return stored
            current_form = plain_form(saved)
            if current_form == stored:
                return stored
            reloaded = self._load_by_hooks(current_form)
            if reloaded == value:
                return current_form
            if may_narrow and self._for_column(reloaded, hooks.for_saving) == saved:  # a further save changes nothing
                return current_form
        except HOOK_ERRORS as error:
            reraise_interrupt(error)
        return stored

    def _prepares_to(self, value: Any, stored: Any) -> bool:
        """Return True if ``get_prep_value`` turns the Python value ``value`` into ``stored``."""
        try:
            return bool(
                typed(self._column_kind, plain_form(self._hooks.prepare(value))) == typed(self._column_kind, stored)
            )
        except HOOK_ERRORS as error:
            reraise_interrupt(error)
            return False

    def other_forms(self, value: Any) -> list[Any]:
        # Such a field has one form for lookups and one for saving. Release 0.2.0 found its objects by their values.
        if self._hooks.overrides_db_prep_save and self._overrides_get_prep_value and self.kind is not Json:
            try:
                return self._saved_forms(value)
            except Exception as error:  # the hook may refuse, in any way, a value that is only looked up
                reraise_interrupt(error, lambda: self._saved_forms(value))
        return []

    def _saved_forms(self, value: Any) -> list[Any]:
        """Return the column value that saving makes of a value, if lookups make another and loading undoes it."""
        hooks = self._hooks
        saved_form, lookup_form = (
            plain_form(self._for_column(value, hook)) for hook in (hooks.for_saving, hooks.for_lookup)
        )
        if saved_form in (None, lookup_form):
            return []
        loaded = self._load_by_hooks(saved_form)
        # Only a number is loaded for comparison, because text may be unsafe to load.
        loads_alike = not isinstance(lookup_form, int | float) or self._load_by_hooks(lookup_form) == loaded
        return [self.column(saved_form)] if loads_alike and self._prepares_to(loaded, lookup_form) else []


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
