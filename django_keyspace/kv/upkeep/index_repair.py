"""Builds and repairs the index entries of a model, where ``schema/index_checks.py`` has found faults.

A fault is repaired in one atomic block, on the condition that the revisions of the record and its entries are unchanged.
Such a block also has the conditions of ``schema.for_writing()``. If one of those may have failed, ``schema.forget()``
makes the next attempt read the schema again.
"""

from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.access.store_access import StoreAccess
from django_keyspace.kv.codec.codec import ENTRY_TAG, UNSET
from django_keyspace.kv.schema.index_checks import (
    DUPLICATE,
    MISPLACED,
    UNFILLED,
    UNREADABLE,
    VIOLATION,
    Drift,
    inspect_record,
)
from django_keyspace.kv.writes.indexed_writes import Writer
from django_keyspace.operations import ops
from django_keyspace.operations.steps import Steps
from django_keyspace.store.records.record import unchanged


def mend_object(storage: Storage, key: bytes) -> Steps[list[Drift]]:
    """Write the defaults and the entries that an object should have. Returns the faults that this cannot repair.

    If the object, one of its entries or the schema changes before the write, the object is inspected again.
    """
    database = storage.database
    while True:
        record, drifts, entries = yield from inspect_record(storage.committed, key)
        unrepairable = [drift for drift in drifts if drift.kind in (DUPLICATE, UNREADABLE, MISPLACED, VIOLATION)]
        if record is None or not drifts or unrepairable:
            return unrepairable
        data = storage.codec.data_of(record)
        # A fault of the record comes before those of its entries. Data that is up to date is returned as the same dict.
        if drifts[0].kind == UNFILLED or storage.codec.up_to_date_data(data) is not data:
            # The record itself is outdated. The writer completes its data, and stores it with its entries.
            writer = Writer(StoreAccess(storage), lambda key, old, data: data, tolerates_duplicates=True)
            yield from writer.run([(key, record)])
            continue
        state = yield from storage.schema.for_writing()
        inspected_records = {**entries, storage.meta.record_key(key): record}
        conditions = [(database, unchanged(*key_and_record)) for key_and_record in inspected_records.items()]
        # Write all entries again, with the record's deadline. A value is (type, flags, payload).
        pairs = [(entry, (ENTRY_TAG, 0, key)) for entry in entries]
        calls = [("set_many", database, pairs, storage.codec.expire_of(UNSET, record))]
        done, _ = yield from ops.atomic([*state.conditions, *conditions], calls)
        if done:
            return []
        storage.schema.forget()


def drop_former(storage: Storage, prefix: bytes) -> Steps[int]:
    """Delete a page of entries of an index that the model no longer has.

    Arguments:
        prefix: one of :func:`former_prefixes`.
    Returns:
        The number of deleted entries; 0 at the end.
    """
    while True:
        rows, _ = yield from storage.committed.page(prefix, None)
        if not rows:
            return 0
        # While the index is not in the schema, no process writes or trusts its entries.
        state = yield from storage.schema.for_writing()
        done, _ = yield from ops.atomic(
            state.conditions, [("delete_many", storage.database, [entry for entry, _ in rows])]
        )
        if done:
            return len(rows)
        storage.schema.forget()
