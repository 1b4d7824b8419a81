"""Relates the names in stored objects to the fields of a model, which may have been renamed.

An object does not say which type a value had, nor in which column a field was. The model's *field record* does: it
describes the fields as they were when all objects last fitted them, and the former fields that objects may still have.
Releases before 0.3.0 ignore it, so ``keyspace_reindex`` always checks the objects themselves.

A field's *column* is its ``db_column``, or else its name. A field counts as renamed if its name changes and its column
stays. Every process stores a column under the name in the record, so old and new classes share a renamed field. Writes
are conditional on the record, which lets ``keyspace_reindex`` switch all processes to the new name before it moves
values.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgpack

from django_keyspace.kv.codec.initial_values import stored_default
from django_keyspace.kv.fields import FieldPlan
from django_keyspace.kv.meta_options import VERSION_NAME, Options
from django_keyspace.kv.records import Data
from django_keyspace.store.records.record import payload_of, unchanged

if TYPE_CHECKING:
    from django_keyspace.kv.model import Model

FIELDS_FORMAT: Final = 1
CONVERTED_MARK: Final = "@parsed"
"""The entry of an object that lists the fields whose converted value could be converted again, such as parsed JSON text.

It lasts until the field record has the new type, so that a run that was interrupted can be repeated.
"""
JSON_MARK: Final = "@json"
"""The entry of an object with the scalars that were kept from a JSONField, by field. If it returns, they are not parsed."""
RULES_MARK: Final = "@orm"
"""The entry of an object with the checksums of its custom values: see ``field_rules.py``."""
NOT_FIELDS: Final = frozenset({VERSION_NAME, CONVERTED_MARK, JSON_MARK, RULES_MARK})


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


class FieldRecord:
    """The field record as it was last read, beside the model's fields.

    Attributes:
        key: the key of the field record.
        recorded: the definitions in the record by name; empty if there is none.
        has_renames: whether objects may have a field under another name.
        condition: that the record is as it was last read.
        model_definitions: the definitions of the model's current fields, by name.
        all_definitions: ``recorded``, together with the record's former fields.
        new_names: the current name of each renamed field, by its old name.
        stored_names: the old name under which a renamed field still has to be written, by its current name.
    """

    def __init__(self, model: type[Model], meta: Options) -> None:
        self._model = model
        self._meta = meta
        self.key = self._meta.schema_key + b"fields"
        self.model_definitions = {
            name: Definition(
                plan.field.db_column or name,
                plan.kind.__name__,
                plan.field.null,
                getattr(plan.field, "decimal_places", None),
            )
            for name, plan in self._meta.plans.items()
        }
        self.names_by_column = {definition.column: name for name, definition in self.model_definitions.items()}
        # Until use_record() is called, act as if there were no field record.
        self._parse(None)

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
        self.new_names = new_names
        self.has_renames = has_renames
        self.stored_names = stored_names
        self.recorded = recorded
        self.all_definitions = all_definitions
        self.recorded_version = content["version"]
        self._record = record
        self.condition = condition

    def _find_renames(self, definitions: Mapping[str, Definition]) -> dict[str, str]:
        """Return the current names of renamed fields, by former name. A rename shows in the column, which stays."""
        # Without a record, a field's former name is taken to be its column.
        columns = {column: column for column in self.names_by_column}
        columns |= {name: definition.column for name, definition in definitions.items()}
        return {
            old_name: self.names_by_column[column]
            for old_name, column in columns.items()
            if old_name not in self.model_definitions and column in self.names_by_column
        }

    @property
    def is_current(self) -> bool:
        """Whether the record describes the model as it is."""
        is_moving = not self.all_definitions.keys().isdisjoint(self.new_names)
        return self.recorded == self.model_definitions and self.recorded_version == self._meta.version and not is_moving

    def column_of(self, name: str) -> str:
        """Return the column of a former field."""
        return self.all_definitions[name].column if name in self.all_definitions else name

    def former_definition(self, name: str) -> Definition | None:
        """Return the definition by which the values of a field were stored, if the record has one."""
        return self.all_definitions.get(self.stored_names.get(name, name))

    def renamed(self, data: Data) -> Data:
        """Return data in which the values of renamed fields have their new names; the same dict if they have them."""
        for old_name, new_name in self.new_names.items():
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
        return bool(data[plan.name] != stored_default(self._model, plan))

    def as_stored(self, data: Data) -> Data:
        """Return data with the names that the field record has."""
        names = self.stored_names
        return {names.get(name, name): value for name, value in data.items()} if names else data

    def may_be_oldest_key(self, name: str, data: Data) -> bool:
        """Return True for a key field whose value may be as a release before 0.3.0 stored it."""
        return not self.recorded and name in self._meta.key_names and name not in data.get(CONVERTED_MARK, ())


def _definitions(stored: Mapping[str, Any]) -> dict[str, Definition]:
    return {name: Definition(*values) for name, values in stored.items()}
