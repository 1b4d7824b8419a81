"""Stores the computed default of a new field, such as ``uuid4``, when an older object is first read."""

from django_keyspace.exceptions import NoSpace
from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.access.store_access import StoreAccess
from django_keyspace.kv.errors import ModelChanged
from django_keyspace.kv.records import Found
from django_keyspace.kv.writes.commit_size import PART_OBJECTS
from django_keyspace.kv.writes.indexed_writes import Writer
from django_keyspace.operations.steps import Steps


def store_defaults(storage: Storage, records: list[Found]) -> Steps[list[Found]]:
    """Store computed defaults in the records that lack them, so that every reader sees the same values.

    An object lacks one if it is older than a field whose default differs from call to call, such as ``uuid4``.
    Returns the records with those replaced, and without the objects that were deleted meanwhile.
    This is maintenance, so it takes no part in an open transaction.
    """
    unfilled = {key: record for key, record in records if storage.codec.unfilled(record)}
    if not unfilled:
        return records
    try:
        # The writer adds the defaults to the data that it passes to the edit, so the edit only has to return that.
        writer = Writer(StoreAccess(storage), lambda key, old, data: data, tolerates_duplicates=True)
        yield from writer.run(unfilled.items(), PART_OBJECTS)
    except NoSpace as error:
        raise ModelChanged(
            f"Objects of {storage.meta.label} need a default for a new field, but the store is full. Make room, and run "
            "manage.py keyspace_reindex."
        ) from error
    reread_records = dict(zip(unfilled, (yield from storage.committed.read_many(list(unfilled))), strict=True))
    return [(key, record) for key, old in records if (record := reread_records.get(key, old))]
