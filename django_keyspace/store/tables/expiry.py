"""The deadline index: finds the records that expire next, without needing an index write for each overwrite.

One sub-database of empty values whose keys are ``bucket (4 bytes, big-endian), database (2 bytes), key``. A bucket
covers about eight seconds. A record's header names the bucket of its entry. The entry may be too early, but never too
late:

- An overwrite with a later deadline leaves the entry in place. This is the usual case, and needs no index write.
- An earlier deadline moves the entry. Deleting the record or its deadline deletes the entry, so the index never
  outgrows the records. Otherwise a full cache with long timeouts would fill up with the entries of evicted records.

:func:`due_entries` walks the index in order. For each entry, a sweep deletes the expired record, or moves an early
entry to the bucket of the record's deadline. The *overlay* has the expiries that are set on keys rather than on
records: see ``expiry_by_name.py``.

The pages of collections are stored in the same table, after the last bucket: see ``store/tables/pages.py``.
"""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING, Any, Final

from django_keyspace.store.records.record import unpack_header, with_deadline
from django_keyspace.store.tables import expiry_by_name
from django_keyspace.store.tables.pages import OWNERS

if TYPE_CHECKING:
    from collections.abc import Iterator

    from django_keyspace.store.environment.environment import Environment
    from django_keyspace.store.tables.write_transaction import WriteContext

BUCKET_SHIFT: Final = 13
"""A bucket is 2**13 ms."""

_ENTRY = struct.Struct(">IH")
ENTRY_BYTES: Final = _ENTRY.size


def bucket_of(deadline_ms: int) -> int:
    """Return the bucket of a deadline, counted from 1; 0 means no deadline."""
    return min((deadline_ms >> BUCKET_SHIFT) + 1, 2**32 - 1) if deadline_ms else 0


def entry_of(bucket: int, database: int, key: bytes) -> bytes:
    """Return the key of a record's entry in the index."""
    return _ENTRY.pack(bucket, database) + key


def may_have_expired(cursor: Any, database: int, now_ms: int) -> bool:
    """Return False if the index, which the cursor reads, proves that no record of a database is past its own deadline."""
    bucket = 0
    for _ in range(32):  # a long backlog of other databases is not worth walking
        if not cursor.set_range(_ENTRY.pack(bucket, database)):
            return False
        bucket, entry_database = _ENTRY.unpack_from(cursor.key())
        if bucket > bucket_of(now_ms):
            return False
        if entry_database == database:
            break
        # If the cursor has passed the database in this bucket, continue in the next one. Otherwise, seek it in this
        # one.
        bucket += entry_database > database
    return True


def are_all_live(txn: Any, store: Environment, now_ms: int, database: int) -> bool:
    """Return True if the deadline indexes prove that no record of a database has expired."""
    return not (
        txn.cursor(db=store.overlay).first() or may_have_expired(txn.cursor(db=store.deadlines), database, now_ms)
    )


def index_deadline(context: WriteContext, database: int, key: bytes, deadline_ms: int) -> int:
    """Add an index entry for a record's deadline.

    Arguments:
        context: the write transaction.
        database: number of the record's database.
        key: the record's key.
        deadline_ms: the record's new deadline, 0 for none.
    Returns:
        The bucket for the new record's header.
    """
    bucket = bucket_of(deadline_ms)
    if not bucket:
        return 0
    context.txn.put(_ENTRY.pack(bucket, database) + key, b"", True, True, False, context.environment.deadlines)
    return bucket


def forget(context: WriteContext, database: int, key: bytes, bucket: int) -> None:
    """Delete a record's entry. ``bucket`` comes from the record's header."""
    context.txn.delete(_ENTRY.pack(bucket, database) + key, db=context.environment.deadlines)


def forget_many(context: WriteContext, database: int, entries: list[tuple[int, bytes]]) -> None:
    """Delete the entries of many records, given as ``(bucket, key)``, in the order of the index."""
    if not entries:
        return
    cursor = context.txn.cursor(context.environment.deadlines)
    find = cursor.set_key
    delete = cursor.delete
    for bucket, key in sorted(entries):
        if find(_ENTRY.pack(bucket, database) + key):
            delete()
    cursor.close()


def forget_database(context: WriteContext, database: int) -> None:
    """Delete the entries of a database that is being emptied."""
    cursor = context.txn.cursor(db=context.environment.deadlines)
    has_row = cursor.first()
    while has_row and cursor.key() < OWNERS:
        bucket, entry_database = _ENTRY.unpack_from(cursor.key())
        if entry_database == database:
            has_row = cursor.delete() and cursor.key() != b""
        else:
            has_row = cursor.set_range(_ENTRY.pack(bucket, entry_database + 1))


def due_entries(context: WriteContext, before_bucket: int) -> Iterator[tuple[bytes, int, int, bytes]]:
    """Yield ``(entry, bucket, database, key)`` in bucket order, up to and including ``before_bucket``.

    The caller may delete the last yielded entry, and add entries after it. Entries of databases that this process has
    not opened are left to other processes.
    """
    open_databases = context.environment.databases
    cursor = context.txn.cursor(db=context.environment.deadlines)
    has_row = cursor.first()
    while has_row:
        entry = bytes(cursor.key())
        bucket, database = _ENTRY.unpack_from(entry)
        if bucket > before_bucket:
            return
        if database in open_databases:
            yield entry, bucket, database, entry[ENTRY_BYTES:]
        # Seek again, since the caller may have changed the index. If it deleted the entry, this finds the next one.
        has_row = cursor.set_range(entry) and (cursor.key() != entry or cursor.next())


def correct_entry(context: WriteContext, entry: bytes, bucket: int, database: int, key: bytes) -> bytes | None:
    """Check an index entry against its record: delete the entry if it is stale, and move it if it is too early.

    An entry is stale if its record is gone, or names another bucket. The arguments come from :func:`due_entries`.

    Returns:
        The record if its deadline lies in the entry's bucket, so that the entry stays. Otherwise None.
    """
    txn = context.txn
    handle = context.environment.databases[database]
    record: bytes | None = txn.get(key, db=handle)
    if record is not None:
        _, _, _, revision, deadline_ms, record_bucket = unpack_header(record)
        if record_bucket == bucket:
            if bucket_of(deadline_ms) == bucket:
                return record
            # The entry is too early: the record's deadline was extended or removed. The value is unchanged, so it keeps
            # its revision.
            new_bucket = index_deadline(context, database, key, deadline_ms)
            txn.put(key, with_deadline(record, revision, deadline_ms, new_bucket), db=handle)
    context.changed = True
    txn.delete(entry, db=context.environment.deadlines)
    return None


def first_due(context: WriteContext) -> tuple[object, ...] | None:
    """Return the entry that a sweep would begin with, or None if no sweep is due. Writes nothing.

    A sweep is due once a key's own expiry has passed, or the whole first bucket of the index has.
    """
    passed_bucket = bucket_of(context.log_time_ms) - 1
    return next(expiry_by_name.fired(context), None) or next(due_entries(context, passed_bucket), None)


def sweep(context: WriteContext, records: int) -> tuple[int, bool]:
    """Delete expired records and expired overlay entries, visiting at most ``records`` entries.

    Returns:
        ``(deleted, more)``: how many records were deleted, and whether more are due.
    """
    # bucket_of() takes 0 to mean no deadline, hence at least 1.
    now_bucket = bucket_of(max(context.log_time_ms, 1))
    visited, deleted, has_more = expiry_by_name.sweep(context, records)
    if has_more:
        return deleted, True
    for entry, bucket, database, key in due_entries(context, now_bucket):
        # However little time is left, a sweep visits one entry, so that it makes progress.
        if visited >= records or (visited and context.is_out_of_time()):
            return deleted, True
        visited += 1
        record = correct_entry(context, entry, bucket, database, key)
        if record is None:
            continue
        # Field 4 of the header is the deadline.
        if unpack_header(record)[4] > context.log_time_ms:
            continue  # in the current bucket but not expired yet, so keep the entry
        context.txn.delete(entry, db=context.environment.deadlines)
        context.drop(database, key, record)
        deleted += 1
    return deleted, False
