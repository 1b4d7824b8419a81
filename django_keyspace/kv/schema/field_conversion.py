"""Converts stored objects as ``migrate`` would convert rows, after fields were added, removed, renamed or altered.

An object's *data* is a dict of its stored values by field name. It may also have *marks*, such as ``@parsed``, which
keep a value from being converted again. A conversion *narrows* a value if it loses a part of it, which needs the
operator's *consent*.
"""

import contextlib
import json
from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any, Final, NamedTuple

from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace._utils.real_dates import REAL
from django_keyspace.kv.codec.codec import Codec
from django_keyspace.kv.codec.field_record import CONVERTED_MARK, JSON_MARK, NOT_FIELDS
from django_keyspace.kv.errors import ModelChanged
from django_keyspace.kv.fields import FieldPlan
from django_keyspace.kv.meta_options import VERSION_NAME
from django_keyspace.kv.queries.functions import text_of
from django_keyspace.kv.queries.terms import Json
from django_keyspace.kv.records import Data, Found
from django_keyspace.kv.schema.index_checks import UNREADABLE, UNUSABLE, Drift

# What happens to a value. ``keyspace_reindex`` reports these words.
FILLED: Final = "filled"
CONVERTED: Final = "converted"
MOVED: Final = "moved"
NARROWED: Final = "narrowed"
REMOVED: Final = "removed"
LEFT_NONE: Final = "left None"


class Consent(NamedTuple):
    """The losses that the operator has asked for.

    Attributes:
        discard: the former fields whose values are deleted.
        narrow: the fields whose values are rounded or cut, or whose JSON becomes text.
    """

    discard: Collection[str] = ()
    narrow: Collection[str] = ()


@dataclass
class Findings:
    """What a pass over the objects has found.

    Attributes:
        outdated: the number of objects that have to be rewritten.
        misplaced: the number of objects that get another key.
        values: the number of values by change and field. It includes the losses that lack consent.
        former_values: the number of values of custom fields that get the form which the ORM would store.
        has_marks: whether a converted object gets a mark that has to be removed afterwards.
        problems: the objects that cannot be converted.
    """

    consent: Consent = field(default_factory=Consent)
    outdated: int = 0
    misplaced: int = 0
    values: Counter[tuple[str, str]] = field(default_factory=Counter)
    former_values: int = 0
    has_marks: bool = False
    problems: list[Drift] = field(default_factory=list)

    def counts(self, change: str) -> dict[str, int]:
        """Return the number of values with one kind of change, by field."""
        return {name: number for (kind, name), number in sorted(self.values.items()) if kind == change}


class FieldConversion:
    """Works out the data that objects have to be stored with. ``upkeep/field_migration.py`` stores it."""

    def __init__(self, codec: Codec) -> None:
        self._codec = codec
        self._meta = codec.meta
        self._fields = codec.fields

    def _with_orm_rules(self, data: Data, findings: Findings) -> Data:
        """Return data in which custom fields have the form that the ORM would store.

        Raises ModelChanged if a field has to change first, or if a loss lacks consent.
        """
        rules = self._codec.rules
        for plan in rules.plans:
            if plan.name in data and data[plan.name] is None:
                plan.loaded(None)  # raises if from_db_value() fails on None, which earlier releases tolerated
        for name, conversion in rules.conversions(data).items():
            if conversion.is_lossy:
                findings.values[NARROWED, name] += 1
                if name not in findings.consent.narrow:
                    raise ModelChanged(
                        f"The ORM's rules store {name} in a form that does not load as the same value. Give the field "
                        f"a from_db_value() that restores it, or pass --narrow {name} to accept that."
                    )
            findings.former_values += 1
            findings.values[CONVERTED, name] += 1
            data = data | {name: conversion.stored}
        return data

    def _migrate_data(self, data: Data, findings: Findings) -> Data:
        """Return upgraded and renamed data with all the model's fields, each in its current form.

        A field that the object lacks gets its default, or the current time if it has ``auto_now`` or ``auto_now_add``.
        The values of removed fields stay, unless the operator has consented to discard them. Losses are counted in the
        findings.
        """
        migrated: Data = {} if self._meta.version == 1 else {VERSION_NAME: self._meta.version}
        for name, plan in self._meta.plans.items():
            if name not in data:
                value = plan.stored(plan.stamp()) if plan.is_automatic else self._codec.default(plan)
                migrated[name] = self._replacement_for_none(plan) if value is None else plan.restored(value)
            elif data[name] is None:
                migrated[name] = None if self._keeps_none(plan, findings) else self._replacement_for_none(plan)
            else:
                migrated[name] = self._convert_value(plan, data, migrated, findings)
        # Apart from the version and the marks, any other name is that of a removed field.
        for name in data.keys() - self._fields.model_definitions.keys() - NOT_FIELDS:
            findings.values[REMOVED, name] += 1
            if name not in findings.consent.discard:
                migrated[name] = data[name]
        return migrated

    def _keeps_none(self, plan: FieldPlan, findings: Findings) -> bool:
        """Return True if a stored None stays. A missing default must not stop the deploy script of a rollback."""
        if plan.field.null or plan.name in self._meta.key_names:
            return True
        is_unique = any(index.unique and plan in index.plans for index in self._meta.indexes.values())
        if plan.replaces_none or is_unique or plan.name in findings.consent.narrow:
            return False
        findings.values[LEFT_NONE, plan.name] += 1
        return True

    def _replacement_for_none(self, plan: FieldPlan) -> Any:
        if plan.field.null:
            return None
        value = self._codec.default(plan) if plan.replaces_none else None
        if value is None and plan.name not in self._meta.key_names:
            raise ModelChanged(f"{plan.label} does not allow None. Give it a default, or null=True.")
        return value

    def _cast(self, plan: FieldPlan, text: str) -> Any:
        former = self._fields.former_definition(plan.name)
        return _cast_text(former.kind, plan.kind, text) if former and former.kind else text

    def _can_cast(self, plan: FieldPlan, value: object) -> bool:
        return type(value) is str and self._cast(plan, value) is not value

    def _was_json(self, name: str, data: Data) -> bool:
        """Return True if a field's value was stored by a JSONField, so that text is a JSON string and not JSON source."""
        json_scalars = data.get(JSON_MARK, {})
        if _is_same(json_scalars.get(name), data[name]):
            return True
        former = self._fields.former_definition(name)
        return former is not None and former.kind == Json.__name__

    def _convert_value(self, plan: FieldPlan, data: Data, migrated: Data, findings: Findings) -> Any:
        """Return a field's stored value in its current form, or as it is if narrowing it lacks consent.

        First, text whose meaning depends on the field's former type is cast: JSON source is parsed if a text field has
        become a JSONField. Then ``plan.restored()`` converts the value to the field's own form, and any loss is
        checked. ``_request_narrowing()`` counts a loss, and returns whether the operator has consented. For a key, it
        raises ModelChanged instead of returning False.

        Arguments:
            data: the object's data before the migration.
            migrated: its new data, to which this adds marks.
        """
        name = plan.name
        value = data[name]
        was_json = self._was_json(name, data)
        is_marked_converted = name in data.get(CONVERTED_MARK, ())
        if self._can_cast(plan, value):
            # Text is final if an earlier run has cast it, or if it was a string in a JSONField.
            if not is_marked_converted and not was_json:
                value = self._cast(plan, value)
            if self._can_cast(plan, value):  # a repeated run must not cast it again
                migrated.setdefault(CONVERTED_MARK, []).append(name)
        # A value of the field's plain type is fine, except for an integer: the field's range may have shrunk.
        needs_no_conversion = value is None or (type(value) is plan.plain and plan.kind is not int)
        converted = value if needs_no_conversion else plan.restored(value)
        is_unchanged = _is_same(converted, value)
        if was_json and plan.kind is not Json and not isinstance(value, dict | list):
            # A scalar is leaving a JSONField. Text that looks like JSON would be parsed if that field returned, so it
            # counts as a loss too. Without consent, the value stays, and a mark says that it came from JSON.
            looks_like_json = type(value) is str and _cast_text(str.__name__, Json, value) is not value
            if (looks_like_json or not is_unchanged) and not self._request_narrowing(plan, findings):
                migrated.setdefault(JSON_MARK, {})[name] = value
                return value
        elif not is_unchanged and plan.narrows(value, converted) and not self._request_narrowing(plan, findings):
            return value
        return self._replacement_for_none(plan) if converted is None else converted

    def _request_narrowing(self, plan: FieldPlan, findings: Findings) -> bool:
        """Count a value that would change irreversibly. Returns True if it may. Raises ModelChanged if it cannot stay."""
        findings.values[NARROWED, plan.name] += 1
        if plan.name in findings.consent.narrow:
            return True
        if plan.name in self._meta.key_names:
            raise ModelChanged(f"Its key has to change irreversibly. Pass --narrow {plan.name} to allow that.")
        return False

    def convert_record(self, record: bytes, findings: Findings) -> Data | None:
        """Return the data to store instead of a record, or None if it can stay.

        The findings count each value that is moved to a new name, filled with a default, or converted.
        """
        stored = self._codec.data_of(record)
        if stored.get(VERSION_NAME, 1) > self._meta.version:  # written by newer code, whose fields must stay
            return None
        upgraded = self._codec.upgraded(stored)
        data = self._with_orm_rules(self._fields.renamed(upgraded), findings)
        migrated = self._codec.rules.marked(self._migrate_data(data, findings))
        findings.has_marks |= CONVERTED_MARK in migrated
        if _is_same_data(migrated, stored):
            return None
        findings.values.update((MOVED, old_name) for old_name in upgraded.keys() & self._fields.new_names.keys())
        for name in self._fields.model_definitions:
            replaces_none = data.get(name) is None and migrated[name] is not None
            if name not in data or replaces_none:
                findings.values[FILLED, name] += 1
            elif not _is_same(migrated[name], data[name]):
                findings.values[CONVERTED, name] += 1
        return migrated

    def inspect(self, rows: Iterable[Found], findings: Findings) -> None:
        """Do a dry run of the migration for a page of records, and add the results to the findings.

        It counts the objects that have to be rewritten or get another key, and lists those that cannot be converted.
        """
        meta = self._meta
        for key, record in rows:
            try:
                migrated = self.convert_record(record, findings)
                findings.outdated += migrated is not None
                # The key of such a field can change although its type has not, as with other hooks or decimal places.
                if any(plan.is_custom or plan.kind is Decimal for plan in meta.key_plans):
                    data = migrated or self._codec.current_data(record)
                    findings.misplaced += key != meta.record_prefix + meta.key_of(data)
            except UNUSABLE as error:
                reraise_interrupt(error)
                findings.problems.append(Drift(UNREADABLE, "", key[len(meta.record_prefix) :], b"", str(error)))


def _is_same(first: object, second: object) -> bool:
    if first is second:  # also NaN
        return True
    return type(first) is type(second) and first == second


def _is_same_data(first: Data, second: Data) -> bool:
    if first.keys() != second.keys():
        return False
    return all(_is_same(value, second[name]) for name, value in first.items())


def _cast_text(old_kind: str, kind: type, text: str) -> Any:
    """Convert stored text whose meaning depends on the type that its field had."""
    with contextlib.suppress(ValueError, RecursionError):  # written by the current class, or not JSON
        if kind is Json and old_kind != Json.__name__:
            return json.loads(text)
        if kind is str and old_kind == REAL.datetime.__name__:
            moment = REAL.datetime.fromisoformat(text)
            return text_of(moment) if moment.isoformat() == text else text
    return text
