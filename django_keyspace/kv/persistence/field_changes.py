"""Migrates stored objects as ``migrate`` would migrate rows, after fields were added, removed, renamed or altered.

An object does not say which type a value had, nor in which column a field was. The model's *field record* does: it
describes the fields as they were when all objects last fitted them. It is only a hint. Earlier releases ignore it, and
no write depends on it, so ``keyspace_reindex`` always checks the objects themselves.
"""

from __future__ import annotations

import contextlib
import datetime
import itertools
import json
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgpack

from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace.exceptions import NoSpace
from django_keyspace.kv.errors import ModelChanged
from django_keyspace.kv.fields import FieldPlan
from django_keyspace.kv.meta_options import VERSION_NAME
from django_keyspace.kv.persistence.index_repair import UNREADABLE, UNUSABLE, Drift
from django_keyspace.kv.persistence.indexed_writes import RECORD_TAG, Writer
from django_keyspace.kv.queries.functions import text_of
from django_keyspace.kv.queries.terms import Json
from django_keyspace.kv.records import Data, Found
from django_keyspace.operations import ops
from django_keyspace.operations.steps import Steps
from django_keyspace.store.record import payload_of

if TYPE_CHECKING:
    from django_keyspace.kv.persistence.storage import Storage

FIELDS_FORMAT: Final = 1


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


@dataclass
class Findings:
    """What a pass over the objects has found.

    Attributes:
        outdated: the number of objects that have to be rewritten.
        removed: the names that objects have, and that are not fields.
        added: the fields that some of those objects lack.
        problems: the objects that cannot be converted.
    """

    outdated: int = 0
    removed: set[str] = field(default_factory=set)
    added: set[str] = field(default_factory=set)
    problems: list[Drift] = field(default_factory=list)


class FieldChanges:
    """The differences between a model's fields and its field record.

    Attributes:
        key: the key of the field record.
        recorded: the definitions in the record by name; empty if there is none.
    """

    def __init__(self, storage: Storage) -> None:
        self._storage, self._meta = storage, storage.meta
        self.key = self._meta.schema_key + b"fields"
        self._present = {
            name: Definition(
                plan.field.db_column or name,
                plan.kind.__name__,
                plan.field.null,
                getattr(plan.field, "decimal_places", None),
            )
            for name, plan in self._meta.plans.items()
        }
        self._parse(None)

    # ------------------------------------------------------------------------------------------- the record

    def take(self, record: bytes | None) -> None:
        """Use the field record that was just read."""
        if record != self._record:
            self._parse(record)

    def _parse(self, record: bytes | None) -> None:
        content = msgpack.unpackb(payload_of(record)) if record else {}
        if content.get("format") != FIELDS_FORMAT:
            content = {"version": self._meta.version, "fields": {}}
        recorded = {name: Definition(*values) for name, values in content["fields"].items()}
        by_column = {each.column: name for name, each in recorded.items() if name not in self._present}
        self._former_names = {
            name: old
            for name, each in self._present.items()
            if (old := by_column.get(each.column, each.column)) not in self._present
            if old not in recorded or (name not in recorded and recorded[old].column == each.column)
        }
        self.recorded, self._version, self._record = recorded, content["version"], record

    @property
    def is_current(self) -> bool:
        """Whether the record describes the model as it is."""
        return self.recorded == self._present and self._version == self._meta.version

    @property
    def has_renames(self) -> bool:
        """Whether objects may have a field under another name."""
        return bool(self._former_names)

    def column_of(self, name: str) -> str:
        """Return the column of a former field."""
        return self.recorded[name].column if name in self.recorded else name

    def store(self) -> Steps[None]:
        """Record the current fields."""
        payload = msgpack.packb({"format": FIELDS_FORMAT, "version": self._meta.version, "fields": self._present})
        yield from ops.set_many(self._storage.database, [(self.key, (RECORD_TAG, 0, payload))], None)
        self.take((yield from ops.get(self._storage.database, self.key)))

    def adopt(self) -> Steps[None]:
        """Record the current fields, unless objects are waiting for ``keyspace_reindex``."""
        if not self.is_current and not (yield from self.are_pending()):
            with contextlib.suppress(NoSpace):  # a full store must still accept deletes
                yield from self.store()

    def are_pending(self) -> Steps[bool]:
        """Return True if objects were stored with other fields. Without a record, the first page of objects decides."""
        if self.is_current:
            return False
        rows, _ = yield from self._storage.page(self._meta.record_prefix, None)
        if self.recorded:
            return bool(rows)
        findings = Findings()
        self.inspect(rows, findings)
        return bool(findings.outdated or findings.problems)

    # ------------------------------------------------------------------------------------------- one object

    def renamed(self, data: Data) -> Data:
        """Return data in which the values of renamed fields have their new names."""
        moved = {old: name for name, old in self._former_names.items() if old in data and name not in data}
        return {moved.get(name, name): value for name, value in data.items()} if moved else data

    def _migrated(self, data: Data) -> Data:
        """Return upgraded and renamed data with exactly the model's fields, each in its current form."""
        new: Data = {} if self._meta.version == 1 else {VERSION_NAME: self._meta.version}
        for name, plan in self._meta.plans.items():
            value = self._value(plan, data)
            if value is None and not plan.field.null:
                value = self._storage.default(plan) if plan.replaces_none else None
                if value is None and name not in self._meta.key_names:
                    raise ModelChanged(f"{plan.label} does not allow None. Give it a default, or null=True.")
            elif value is not None and (type(value) is not plan.plain or plan.kind is int):
                value = plan.restored(value)
            new[name] = value
        return new

    def _value(self, plan: FieldPlan, data: Data) -> Any:
        old = plan.name if plan.name in self.recorded else self._former_names.get(plan.name, plan.name)
        if plan.name not in data:
            return plan.stored(plan.stamp()) if plan.is_automatic else self._storage.default(plan)
        value = data[plan.name]
        # An object that was saved before the rename was declared has both names, and the default under the new one.
        if old != plan.name and old in data and (plan.is_volatile or value == self._storage.default(plan)):
            value = data[old]
        if type(value) is str and old in self.recorded:
            with contextlib.suppress(ValueError, RecursionError):  # written by the current class, or not JSON
                return _cast_text(self.recorded[old].kind, plan.kind, value)
        return value

    def _convert(self, record: bytes) -> tuple[Data, Data | None]:
        """Return an object's upgraded and renamed data, and what to store instead; None if the record can stay."""
        stored = self._storage.data_of(record)
        if stored.get(VERSION_NAME, 1) > self._meta.version:  # written by newer code, whose fields must stay
            return {}, None
        new = self._migrated(data := self.renamed(self._storage._upgraded(stored)))
        is_same = new == stored and all(type(value) is type(stored[name]) for name, value in new.items())
        return data, None if is_same else new

    # ------------------------------------------------------------------------------------------- all objects

    def inspect(self, rows: Iterable[Found], findings: Findings) -> None:
        """Add what a page of records needs to the findings. Writes nothing."""
        known = {VERSION_NAME, *self._present, *self._former_names.values()}
        for key, record in rows:
            try:
                data, new = self._convert(record)
            except UNUSABLE as error:
                reraise_interrupt(error)
                findings.problems.append(Drift(UNREADABLE, "", key[len(self._meta.record_prefix) :], b"", str(error)))
                continue
            findings.outdated += new is not None
            if removed := data.keys() - known:
                findings.removed |= removed
                findings.added |= self._present.keys() - data.keys()

    def possible_renames(self, findings: Findings) -> dict[str, list[str]]:
        """Return the removed fields that a new field of the same type may have replaced, each with those new fields."""
        added = set(findings.added)
        if self.recorded and self._version == self._meta.version:  # all objects may have been saved since
            added |= self._present.keys() - self.recorded.keys() - self._former_names.keys()
        found: dict[str, list[str]] = {}
        for old, name in itertools.product(sorted(findings.removed), sorted(added)):
            if old not in self.recorded or self.recorded[old].kind == self._present[name].kind:
                found.setdefault(old, []).append(name)
        return found

    def rewrite(self, rows: Iterable[Found]) -> Steps[int]:
        """Convert a page of records. Returns how many were written."""
        storage, skip = self._storage, len(self._meta.record_prefix)
        state = yield from storage.schema.for_writing()
        # An incomplete unique index may have duplicates, which building it will list.
        is_building = any(index.unique and name not in state.ready for name, index in self._meta.indexes.items())
        writer = Writer(storage, lambda key, old, data: self._convert(old)[1] if old else None, None, None, is_building)
        return (yield from writer.run((key[skip:], record) for key, record in rows))


def _cast_text(old_kind: str, kind: type, text: str) -> Any:
    """Convert stored text whose meaning depends on the type that its field had."""
    if kind is Json and old_kind != Json.__name__:
        return json.loads(text)
    if kind is str and old_kind == datetime.datetime.__name__:
        moment = datetime.datetime.fromisoformat(text)
        return text_of(moment) if moment.isoformat() == text else text
    return text
