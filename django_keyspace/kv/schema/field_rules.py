"""Makes sure that the values of custom fields are read only if the ORM's rules have stored them.

Releases up to 0.18.0 had other rules, unless a model set ``Meta.orm_hooks``: see ``former_values.py``. Three things tell
what they have stored from what this release has:

- Each object has a *mark*: the checksums of its custom values. Those releases keep the mark when they write the object,
  so only its checksums show which values are still the same.
- The model's *rules record* says that all objects have been converted, or that the model had none to convert.
- If the conversion has changed values, the layout has an entry too. A worker of those releases drops it with its first
  write. Lookups might miss what that worker stores, so the model is refused until it is converted again.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Final, NamedTuple

import msgpack

from django_keyspace._utils.checksum import crc32
from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace.exceptions import NoSpace
from django_keyspace.kv.codec.former_values import Conversion, conversion_of, evident_conversion_of
from django_keyspace.kv.errors import ModelChanged
from django_keyspace.kv.fields import OrmFieldPlan
from django_keyspace.kv.records import Data
from django_keyspace.kv.upkeep.index_repair import UNUSABLE
from django_keyspace.kv.writes.indexed_writes import RECORD_TAG
from django_keyspace.operations import ops
from django_keyspace.operations.steps import Steps
from django_keyspace.store.records.record import payload_of, unchanged

if TYPE_CHECKING:
    from django_keyspace.kv.access.storage import Storage

RULES_FORMAT: Final = 1
RULES_MARK: Final = "@orm"
LAYOUT_ENTRY: Final = "converted"


class RulesRecord(NamedTuple):
    """The content of the rules record.

    Attributes:
        is_complete: False while ``keyspace_reindex`` changes values.
        has_changed_values: whether the two sets of rules have turned out to differ for the model.
        had_orm_hooks: whether unmarked values count as the ORM's, even after the site has removed the option.
    """

    is_complete: bool = True
    has_changed_values: bool = False
    had_orm_hooks: bool = False


class FieldRules:
    """By which rules the custom fields of one model on one alias were stored.

    Attributes:
        plans: those of the custom fields.
        key: the key of the rules record.
        record: its content when it was last read, or None.
        are_settled: whether the model could be used then.
        converts: whether former values are converted when read, instead of being refused. ``keyspace_reindex`` sets this.
    """

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._meta = storage.meta
        self.plans = [plan for plan in self._meta.plans.values() if isinstance(plan, OrmFieldPlan)]
        self.key = self._meta.schema_key + b"rules"
        self.record: RulesRecord | None = None
        self.are_settled = not self.plans
        self.converts = False

    @property
    def _has_orm_hooks(self) -> bool:
        return self._meta.orm_hooks or (self.record is not None and self.record.had_orm_hooks)

    # ------------------------------------------------------------------------------------------- the model

    def use_record(self, record: bytes | None, has_layout_entry: bool) -> Steps[None]:
        """Use the rules record that was just read. Raises ModelChanged if the objects have to be converted."""
        if record is not None:
            content = msgpack.unpackb(payload_of(record))
            self.record = RulesRecord(*(content[name] for name in RulesRecord._fields))
            may_have_new_writes = self.record.has_changed_values and not has_layout_entry and not self._has_orm_hooks
            self.are_settled = self.record.is_complete and not may_have_new_writes
        elif self.record is not None or not self.are_settled:
            self.record = None
            self.are_settled = not (yield from self._find_former_values())
        if not self.are_settled and not self.converts:
            raise self._refusal()

    def _find_former_values(self) -> Steps[bool]:
        """Return True if the first page of objects has to be converted, or at least checked, before it is used."""
        rows, _ = yield from self._storage.page(self._meta.record_prefix, None)
        for _, record in rows:
            try:
                data = self._storage.renamed_data(record)
            except UNUSABLE as error:  # reading that object reports it
                reraise_interrupt(error)
                continue
            if self.conversions(data) if self._has_orm_hooks else self._unmarked_plans(data):
                return True
        return False

    def _refusal(self) -> ModelChanged:
        label = self._meta.label
        names = ", ".join(plan.name for plan in self.plans)
        return ModelChanged(
            f"{label} has values of custom fields ({names}) that may not follow the ORM's rules, as those of release "
            f"0.18.0 or earlier. Run manage.py keyspace_reindex {label}, first with --dry-run, which says whether the "
            "workers of such releases must be stopped."
        )

    def store_if_missing(self) -> Steps[None]:
        """Record that a model needs no conversion, before its first write."""
        if self.plans and self.record is None and self.are_settled:
            value = _record_value(RulesRecord(had_orm_hooks=self._has_orm_hooks))
            with contextlib.suppress(NoSpace):  # a full store must still accept deletes
                yield from ops.cas(self._storage.database, unchanged(self.key, None), value, None)

    def store(self, *, is_complete: bool, has_changed_values: bool) -> Steps[None]:
        """Record the state of a conversion."""
        record = RulesRecord(is_complete, has_changed_values, self._has_orm_hooks)
        yield from ops.set_many(self._storage.database, [(self.key, _record_value(record))], None)

    # ------------------------------------------------------------------------------------------- one object

    def marked(self, data: Data) -> Data:
        """Return data with the mark which says that its custom values follow the ORM's rules."""
        checksums = [_checksum(data[plan.name]) for plan in self.plans if data.get(plan.name) is not None]
        return data | {RULES_MARK: checksums} if checksums else data

    def checked(self, data: Data) -> Data:
        """Return data that the ORM's rules can read. Raises ModelChanged for a value in a former form."""
        if self._has_orm_hooks and not self.converts:
            return data
        conversions = self.conversions(data)
        if not conversions:
            return data
        if not self.converts:
            raise self._refusal()
        return self.marked(data | {name: conversion.stored for name, conversion in conversions.items()})

    def conversions(self, data: Data) -> dict[str, Conversion]:
        """Return the new forms of an object's former values, by field. Raises ModelChanged if a field has to change."""
        conversions = {}
        for plan in self._unmarked_plans(data):
            if self._has_orm_hooks:
                conversion = evident_conversion_of(plan, data[plan.name])
            else:
                is_oldest_key = self._storage.schema.fields.may_be_oldest_key(plan.name, data)
                conversion = conversion_of(plan, data[plan.name], is_oldest_key)
            if conversion is not None:
                conversions[plan.name] = conversion
        return conversions

    def _unmarked_plans(self, data: Data) -> list[OrmFieldPlan]:
        checksums = data.get(RULES_MARK, ())
        return [
            plan
            for plan in self.plans
            if data.get(plan.name) is not None and _checksum(data[plan.name]) not in checksums
        ]


def _checksum(stored: object) -> int:
    return crc32(msgpack.packb(stored))


def _record_value(record: RulesRecord) -> tuple[int, int, bytes]:
    return RECORD_TAG, 0, msgpack.packb({"format": RULES_FORMAT, **record._asdict()})
