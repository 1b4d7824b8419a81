"""Keeps a model's rules record in the store, which says whether its custom fields are converted: see ``codec/field_rules.py``."""

import contextlib
from typing import Final

import msgpack

from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace.exceptions import NoSpace
from django_keyspace.kv.codec.codec import RECORD_TAG
from django_keyspace.kv.codec.field_rules import RulesRecord
from django_keyspace.kv.committed import CommittedRecords
from django_keyspace.kv.schema.index_checks import UNUSABLE
from django_keyspace.operations import ops
from django_keyspace.operations.steps import Steps
from django_keyspace.store.records.record import payload_of, unchanged

RULES_FORMAT: Final = 1
LAYOUT_ENTRY: Final = "converted"


class RulesStatus:
    """Whether the custom fields of one model on one alias follow the ORM's rules.

    Attributes:
        key: the key of the rules record.
        are_settled: whether the model could be used when that record was last read.
    """

    def __init__(self, committed: CommittedRecords) -> None:
        self._committed = committed
        self._rules = committed.codec.rules
        self.key = committed.meta.schema_key + b"rules"
        self.are_settled = not self._rules.plans

    def use_record(self, record: bytes | None, has_layout_entry: bool) -> Steps[None]:
        """Use the rules record that was just read. Raises ModelChanged if the objects have to be converted."""
        if record is not None:
            content = msgpack.unpackb(payload_of(record))
            self._rules.record = RulesRecord(*(content[name] for name in RulesRecord._fields))
            may_have_new_writes = (
                self._rules.record.has_changed_values and not has_layout_entry and not self._rules.has_orm_hooks
            )
            self.are_settled = self._rules.record.is_complete and not may_have_new_writes
        elif self._rules.record is not None or not self.are_settled:
            self._rules.record = None
            self.are_settled = not (yield from self._find_former_values())
        if not self.are_settled and not self._rules.converts:
            raise self._rules.refusal()

    def _find_former_values(self) -> Steps[bool]:
        """Return True if the first page of objects has to be converted, or at least checked, before it is used."""
        rows, _ = yield from self._committed.page(self._committed.meta.record_prefix, None)
        for _, record in rows:
            try:
                data = self._committed.codec.renamed_data(record)
            except UNUSABLE as error:  # reading that object reports it
                reraise_interrupt(error)
                continue
            if self._rules.conversions(data) if self._rules.has_orm_hooks else self._rules.unmarked_plans(data):
                return True
        return False

    def store_if_missing(self) -> Steps[None]:
        """Record that a model needs no conversion, before its first write."""
        if self._rules.plans and self._rules.record is None and self.are_settled:
            value = _record_value(RulesRecord(had_orm_hooks=self._rules.has_orm_hooks))
            with contextlib.suppress(NoSpace):  # a full store must still accept deletes
                yield from ops.cas(self._committed.database, unchanged(self.key, None), value, None)

    def store(self, *, is_complete: bool, has_changed_values: bool) -> Steps[None]:
        """Record the state of a conversion."""
        record = RulesRecord(is_complete, has_changed_values, self._rules.has_orm_hooks)
        yield from ops.set_many(self._committed.database, [(self.key, _record_value(record))], None)


def _record_value(record: RulesRecord) -> tuple[int, int, bytes]:
    return RECORD_TAG, 0, msgpack.packb({"format": RULES_FORMAT, **record._asdict()})
