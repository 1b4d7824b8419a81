"""Migrates stored objects as ``migrate`` would migrate rows, after fields were added, removed, renamed or altered.

An object does not say which type a value had, nor in which column a field was. The model's *field record* does: it
describes the fields as they were when all objects last fitted them, and the former fields that objects may still have.
Releases before 0.3.0 ignore it, so ``keyspace_reindex`` always checks the objects themselves.

A field's *column* is its ``db_column``, or else its name. A field counts as renamed if its name changes and its column
stays. Every process stores a column under the name in the record, so old and new classes share a renamed field. Writes
are conditional on the record, which lets ``keyspace_reindex`` switch all processes to the new name before it moves
values.

An object's *data* is a dict of its stored values by field name. It may also have *marks*, such as ``@parsed``, which
keep a value from being converted again. A conversion *narrows* a value if it loses a part of it, which needs the
operator's *consent*.
"""

from __future__ import annotations

import contextlib
import json
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgpack

from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace._utils.real_dates import REAL
from django_keyspace.exceptions import NoSpace
from django_keyspace.kv.errors import ModelChanged
from django_keyspace.kv.fields import FieldPlan
from django_keyspace.kv.meta_options import VERSION_NAME
from django_keyspace.kv.queries.functions import text_of
from django_keyspace.kv.queries.terms import Json
from django_keyspace.kv.records import Data, Found
from django_keyspace.kv.schema.field_rules import RULES_MARK
from django_keyspace.kv.upkeep.index_repair import UNREADABLE, UNUSABLE, Drift
from django_keyspace.kv.writes.indexed_writes import RECORD_TAG, Writer
from django_keyspace.operations import ops
from django_keyspace.operations.steps import Steps
from django_keyspace.store.records.record import payload_of, unchanged

if TYPE_CHECKING:
    from django_keyspace.kv.access.storage import Storage

FIELDS_FORMAT: Final = 1
_CONVERTED_MARK: Final = "@parsed"
"""The entry of an object that lists the fields whose converted value could be converted again, such as parsed JSON text.

It lasts until the field record has the new type, so that a run that was interrupted can be repeated.
"""
_JSON_MARK: Final = "@json"
"""The entry of an object with the scalars that were kept from a JSONField, by field. If it returns, they are not parsed."""
_NOT_FIELDS: Final = frozenset({VERSION_NAME, _CONVERTED_MARK, _JSON_MARK, RULES_MARK})
# What happens to a value. ``keyspace_reindex`` reports these words.
FILLED: Final = "filled"
CONVERTED: Final = "converted"
MOVED: Final = "moved"
NARROWED: Final = "narrowed"
REMOVED: Final = "removed"
LEFT_NONE: Final = "left None"


class Definition(NamedTuple):
    """What the field record says about one field.

    Attributes:
        column: its ``db_column``, or else its name.
        kind: the name of the type of its column values.
    """

    column: str
    kind: str
    null: bool
    decimal_places: int | None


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


class FieldChanges:
    """The differences between a model's fields and its field record.

    Attributes:
        key: the key of the field record.
        recorded: the definitions in the record by name; empty if there is none.
        has_renames: whether objects may have a field under another name.
        condition: that the record is as it was last read.
        _model_definitions: the definitions of the model's current fields, by name.
        _all_definitions: ``recorded``, together with the record's former fields.
        _new_names: the current name of each renamed field, by its old name.
        _stored_names: the old name under which a renamed field still has to be written, by its current name.
    """

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._meta = storage.meta
        self.key = self._meta.schema_key + b"fields"
        self._model_definitions = {
            name: Definition(
                plan.field.db_column or name,
                plan.kind.__name__,
                plan.field.null,
                getattr(plan.field, "decimal_places", None),
            )
            for name, plan in self._meta.plans.items()
        }
        self._names_by_column = {definition.column: name for name, definition in self._model_definitions.items()}
        # Until use_record() is called, act as if there were no field record.
        self._parse(None)

    # ------------------------------------------------------------------------------------------- the record

    def use_record(self, record: bytes | None) -> None:
        """Use the field record that was just read."""
        if record != self._record:
            self._parse(record)

    def _parse(self, record: bytes | None) -> None:
        """Take the definitions and renames from the field record. One of another format counts as missing."""
        content = msgpack.unpackb(payload_of(record)) if record else {}
        if content.get("format") != FIELDS_FORMAT:
            content = {"version": self._meta.version, "fields": {}}
        recorded = _definitions(content.get("fields", {}))
        all_definitions = _definitions(content.get("former", {})) | recorded
        new_names = self._find_renames(all_definitions)
        # Until keyspace_reindex switches the record, a renamed field is stored under the name that the record has.
        stored_names = {
            name: old_name for old_name, name in new_names.items() if old_name in recorded and name not in recorded
        }
        has_renames = bool(new_names)
        condition = unchanged(self.key, record)
        # Threads share this object. Everything is computed first, so that no call separates these assignments.
        self._new_names = new_names
        self.has_renames = has_renames
        self._stored_names = stored_names
        self.recorded = recorded
        self._all_definitions = all_definitions
        self._recorded_version = content["version"]
        self._record = record
        self._may_have_apparent_rename = True
        self.condition = condition

    def _find_renames(self, definitions: Mapping[str, Definition]) -> dict[str, str]:
        """Return the current names of renamed fields, by former name. A rename shows in the column, which stays."""
        # Without a record, a field's former name is taken to be its column.
        columns = {column: column for column in self._names_by_column}
        columns |= {name: definition.column for name, definition in definitions.items()}
        return {
            old_name: self._names_by_column[column]
            for old_name, column in columns.items()
            if old_name not in self._model_definitions and column in self._names_by_column
        }

    @property
    def is_current(self) -> bool:
        """Whether the record describes the model as it is."""
        is_moving = not self._all_definitions.keys().isdisjoint(self._new_names)
        return (
            self.recorded == self._model_definitions and self._recorded_version == self._meta.version and not is_moving
        )

    def refuse_reused_name(self) -> Steps[None]:
        """Raise ModelChanged if a field was renamed, and one of its names now stands for two columns.

        Either another field has taken over its old name, or its new name is that of a former field whose values objects
        may still have. One column's values would then be read as the other's. A model without objects may do either.
        """
        if self.recorded == self._model_definitions or self._recorded_version != self._meta.version:
            return
        for recorded_name, definition in self.recorded.items():
            # The field that has this column now. If no field has it, it was removed and not renamed.
            current_name = self._names_by_column.get(definition.column, recorded_name)
            is_new_name_taken = (
                current_name not in self.recorded
                and current_name in self._all_definitions
                and self._all_definitions[current_name].column != definition.column
            )
            if current_name != recorded_name and (recorded_name in self._model_definitions or is_new_name_taken):
                rows, _ = yield from self._storage.page(self._meta.record_prefix, None)
                if rows:
                    reused = current_name if is_new_name_taken else recorded_name
                    raise ModelChanged(
                        f"{self._meta.label}.{reused} has another db_column than the values that are stored under that "
                        f"name. First run manage.py keyspace_reindex --discard {reused} with a class that has no field "
                        f"{reused}; a field that keeps the column by db_column keeps the values."
                    )

    def refuse_apparent_rename(self) -> Steps[None]:
        """Apply :meth:`refuse_renames_in` to the first page of objects, once for each field record."""
        if self._may_have_apparent_rename and not self.is_current:
            rows, _ = yield from self._storage.page(self._meta.record_prefix, None)
            self.refuse_renames_in(rows)
            self._may_have_apparent_rename = False

    def refuse_renames_in(self, rows: Iterable[Found], removed_names: Collection[str] = ()) -> None:
        """Raise ModelChanged if an object has a value of a field that is gone, and a new field has the same type.

        The new field would read as its default. A field that the record knows is not new: it has returned, as after
        a rollback. A former field in the record is not gone, since ``keyspace_reindex`` has accepted its removal.

        Arguments:
            removed_names: the fields that the operator has declared as removed.
        """
        new_names = self._model_definitions.keys() - self._all_definitions.keys() - set(self._new_names.values())
        if not new_names:
            return
        former_names = self._all_definitions.keys() - self.recorded.keys()
        known_names = {*self._model_definitions, *_NOT_FIELDS, *former_names, *removed_names}
        recorded_names = self.recorded.keys() if self._recorded_version == self._meta.version else ()
        for _, record in rows:
            try:
                data = self._storage.renamed_data(record)
            except UNUSABLE as error:  # reading that object reports it
                reraise_interrupt(error)
                continue
            if data.get(VERSION_NAME, 1) > self._meta.version:  # written by newer code
                continue
            for old_name in sorted(data.keys() - known_names):
                # If the record lacks the name, newer code may have added it. That code would also store our fields.
                candidates = sorted(new_names if old_name in recorded_names else new_names - data.keys())
                if successors := [name for name in candidates if self._may_succeed(name, old_name, data[old_name])]:
                    raise self._rename_error(old_name, successors)

    def _may_succeed(self, name: str, old_name: str, value: object) -> bool:
        """Return True if a new field has the type of a removed one, which has this value in some object."""
        if value is None:
            return False
        if old_name in self.recorded:
            return self.recorded[old_name].kind == self._model_definitions[name].kind
        plan = self._meta.plans[name]
        if plan.plain not in (None, Json):
            return type(value) is plan.plain
        try:
            plan.loaded(value)
        except UNUSABLE as error:
            reraise_interrupt(error)
            return False
        return True

    def _rename_error(self, old_name: str, new_names: list[str]) -> ModelChanged:
        label = self._meta.label
        return ModelChanged(
            f"{label}.{old_name} seems to have been renamed to {' or '.join(new_names)}. If so, give the new field "
            f"db_column={self.column_of(old_name)!r}. If it was removed, run manage.py keyspace_reindex {label} "
            f"--keep {old_name}, which deletes nothing."
        )

    def column_of(self, name: str) -> str:
        """Return the column of a former field."""
        return self._all_definitions[name].column if name in self._all_definitions else name

    def _write_record(self, version: int, fields: Mapping[str, Definition], former: Iterable[str]) -> Steps[None]:
        """Store the field record, and read it back. ``former`` names the old fields that objects may still have."""
        blank_definition = Definition("", "", True, None)
        former_definitions = {
            name: self._all_definitions.get(name, blank_definition._replace(column=name)) for name in sorted(former)
        }
        content: dict[str, object] = {"format": FIELDS_FORMAT, "version": version, "fields": fields}
        if former_definitions:
            content["former"] = former_definitions
        value = (RECORD_TAG, 0, msgpack.packb(content))
        yield from ops.set_many(self._storage.database, [(self.key, value)], None)
        record = yield from ops.get(self._storage.database, self.key)
        self.use_record(record)

    def store(self, former_names: Iterable[str]) -> Steps[None]:
        """Record the current fields, and the former ones whose values were kept."""
        yield from self._write_record(self._meta.version, self._model_definitions, former_names)

    def switch_names(self, findings: Findings) -> Steps[bool]:
        """Make all processes write renamed fields under their new names. Returns False if they do so already."""
        old_names = self._stored_names.values() if self.recorded else findings.counts(MOVED)
        if not old_names:
            return False
        # Only the names change. The values have yet to be converted, so the record keeps their former types.
        fields = {
            name: self._former_definition(name) or definition for name, definition in self._model_definitions.items()
        }
        yield from self._write_record(
            self._recorded_version, fields, {*self._all_definitions, *old_names} - fields.keys()
        )
        return True

    def _former_definition(self, name: str) -> Definition | None:
        return self._all_definitions.get(self._stored_names.get(name, name))

    def store_unless_pending(self) -> Steps[None]:
        """Record the current fields, unless objects are waiting for ``keyspace_reindex``."""
        if not self.is_current and not (yield from self.are_pending()):
            with contextlib.suppress(NoSpace):  # a full store must still accept deletes
                # A field that is listed as a former one may return, as after a rollback, without seeming new.
                yield from self.store(self.recorded.keys() - self._model_definitions.keys() - self._new_names.keys())

    def are_pending(self) -> Steps[bool]:
        """Return True if objects were stored with other fields. Without a record, the first page of objects decides."""
        if self.is_current:
            return False
        rows, _ = yield from self._storage.page(self._meta.record_prefix, None)
        if self.recorded:
            return bool(rows)
        findings = Findings()
        self.inspect(rows, findings)
        # No record gives the stored names of renamed fields, so keep writing them as these objects have them.
        self._stored_names = {self._new_names[old]: old for old in findings.counts(MOVED)}
        return bool(findings.outdated or findings.problems)

    # ------------------------------------------------------------------------------------------- one object

    def renamed(self, data: Data) -> Data:
        """Return data in which the values of renamed fields have their new names; the same dict if they have them."""
        for old_name, new_name in self._new_names.items():
            if old_name not in data:
                continue
            if self._has_own_value(self._meta.plans[new_name], data):
                # The new name has a value that is not just the default. It wins, and the old one is dropped.
                data = {stored_name: value for stored_name, value in data.items() if stored_name != old_name}
            else:
                data = {
                    # The old value takes the new name, and replaces any default that is stored there.
                    new_name if stored_name == old_name else stored_name: value
                    for stored_name, value in data.items()
                    if stored_name != new_name
                }
        return data

    def _has_own_value(self, plan: FieldPlan, data: Data) -> bool:
        """Return True if a renamed field has a value under its new name that must win over the one under the old.

        An object that was saved before the rename was declared has both names, and only the default under the new.
        """
        if plan.name not in data or plan.is_volatile:
            return False
        return bool(data[plan.name] != self._storage.default(plan))

    def as_stored(self, data: Data) -> Data:
        """Return data with the names that the field record has."""
        names = self._stored_names
        return {names.get(name, name): value for name, value in data.items()} if names else data

    def with_current_key(self, record: bytes) -> Data:
        """Return the data of a record, with its key values as saving would store them. That may narrow them."""
        data = self._storage.current_data(record)
        for plan in self._meta.key_plans:
            if data[plan.name] is not None:
                data = data | {plan.name: plan.restored(data[plan.name])}
        return data

    def may_be_oldest_key(self, name: str, data: Data) -> bool:
        """Return True for a key field whose value may be as a release before 0.3.0 stored it."""
        return not self.recorded and name in self._meta.key_names and name not in data.get(_CONVERTED_MARK, ())

    def _with_orm_rules(self, data: Data, findings: Findings) -> Data:
        """Return data in which custom fields have the form that the ORM would store.

        Raises ModelChanged if a field has to change first, or if a loss lacks consent.
        """
        rules = self._storage.schema.rules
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
                value = plan.stored(plan.stamp()) if plan.is_automatic else self._storage.default(plan)
                migrated[name] = self._replacement_for_none(plan) if value is None else plan.restored(value)
            elif data[name] is None:
                migrated[name] = None if self._keeps_none(plan, findings) else self._replacement_for_none(plan)
            else:
                migrated[name] = self._convert_value(plan, data, migrated, findings)
        # Apart from the version and the marks, any other name is that of a removed field.
        for name in data.keys() - self._model_definitions.keys() - _NOT_FIELDS:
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
        value = self._storage.default(plan) if plan.replaces_none else None
        if value is None and plan.name not in self._meta.key_names:
            raise ModelChanged(f"{plan.label} does not allow None. Give it a default, or null=True.")
        return value

    def _cast(self, plan: FieldPlan, text: str) -> Any:
        former = self._former_definition(plan.name)
        return _cast_text(former.kind, plan.kind, text) if former and former.kind else text

    def _can_cast(self, plan: FieldPlan, value: object) -> bool:
        return type(value) is str and self._cast(plan, value) is not value

    def _was_json(self, name: str, data: Data) -> bool:
        """Return True if a field's value was stored by a JSONField, so that text is a JSON string and not JSON source."""
        json_scalars = data.get(_JSON_MARK, {})
        if _is_same(json_scalars.get(name), data[name]):
            return True
        former = self._former_definition(name)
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
        is_marked_converted = name in data.get(_CONVERTED_MARK, ())
        if self._can_cast(plan, value):
            # Text is final if an earlier run has cast it, or if it was a string in a JSONField.
            if not is_marked_converted and not was_json:
                value = self._cast(plan, value)
            if self._can_cast(plan, value):  # a repeated run must not cast it again
                migrated.setdefault(_CONVERTED_MARK, []).append(name)
        # A value of the field's plain type is fine, except for an integer: the field's range may have shrunk.
        needs_no_conversion = value is None or (type(value) is plan.plain and plan.kind is not int)
        converted = value if needs_no_conversion else plan.restored(value)
        is_unchanged = _is_same(converted, value)
        if was_json and plan.kind is not Json and not isinstance(value, dict | list):
            # A scalar is leaving a JSONField. Text that looks like JSON would be parsed if that field returned, so it
            # counts as a loss too. Without consent, the value stays, and a mark says that it came from JSON.
            looks_like_json = type(value) is str and _cast_text(str.__name__, Json, value) is not value
            if (looks_like_json or not is_unchanged) and not self._request_narrowing(plan, findings):
                migrated.setdefault(_JSON_MARK, {})[name] = value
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

    def _convert_record(self, record: bytes, findings: Findings) -> Data | None:
        """Return the data to store instead of a record, or None if it can stay.

        The findings count each value that is moved to a new name, filled with a default, or converted.
        """
        stored = self._storage.data_of(record)
        if stored.get(VERSION_NAME, 1) > self._meta.version:  # written by newer code, whose fields must stay
            return None
        upgraded = self._storage._upgraded(stored)
        data = self._with_orm_rules(self.renamed(upgraded), findings)
        migrated = self._storage.schema.rules.marked(self._migrate_data(data, findings))
        findings.has_marks |= _CONVERTED_MARK in migrated
        if _is_same_data(migrated, stored):
            return None
        findings.values.update((MOVED, old_name) for old_name in upgraded.keys() & self._new_names.keys())
        for name in self._model_definitions:
            replaces_none = data.get(name) is None and migrated[name] is not None
            if name not in data or replaces_none:
                findings.values[FILLED, name] += 1
            elif not _is_same(migrated[name], data[name]):
                findings.values[CONVERTED, name] += 1
        return migrated

    # ------------------------------------------------------------------------------------------- all objects

    def inspect(self, rows: Iterable[Found], findings: Findings) -> None:
        """Do a dry run of the migration for a page of records, and add the results to the findings.

        It counts the objects that have to be rewritten or get another key, and lists those that cannot be converted.
        """
        meta = self._meta
        for key, record in rows:
            try:
                migrated = self._convert_record(record, findings)
                findings.outdated += migrated is not None
                # The key of such a field can change although its type has not, as with other hooks or decimal places.
                if any(plan.is_custom or plan.kind is Decimal for plan in meta.key_plans):
                    data = migrated or self._storage.current_data(record)
                    findings.misplaced += key != meta.record_prefix + meta.key_of(data)
            except UNUSABLE as error:
                reraise_interrupt(error)
                findings.problems.append(Drift(UNREADABLE, "", key[len(meta.record_prefix) :], b"", str(error)))

    def rewrite(self, rows: Iterable[Found], consent: Consent) -> Steps[int]:
        """Convert a page of records. Returns how many were written."""
        findings = Findings(consent)
        state = yield from self._storage.schema.for_writing()
        # An incomplete unique index may have duplicates, which building it will list.
        is_building = any(index.unique and name not in state.ready for name, index in self._meta.indexes.items())

        def edit(key: bytes, old: bytes | None, data: Data | None) -> Data | None:
            return self._convert_record(old, findings) if old else None

        writer = Writer(self._storage, edit, tolerates_duplicates=is_building)
        prefix_bytes = len(self._meta.record_prefix)
        return (yield from writer.run((key[prefix_bytes:], record) for key, record in rows))


def _definitions(stored: Mapping[str, Any]) -> dict[str, Definition]:
    return {name: Definition(*values) for name, values in stored.items()}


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
