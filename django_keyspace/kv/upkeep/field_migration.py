"""Stores objects in the form that their changed fields require, for ``keyspace_reindex``."""

from collections.abc import Iterable

from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.access.store_access import StoreAccess
from django_keyspace.kv.records import Data, Found
from django_keyspace.kv.schema.field_conversion import Consent, FieldConversion, Findings
from django_keyspace.kv.writes.commit_size import PART_OBJECTS
from django_keyspace.kv.writes.indexed_writes import Writer
from django_keyspace.operations.steps import Steps


def rewrite(storage: Storage, rows: Iterable[Found], consent: Consent) -> Steps[int]:
    """Convert a page of records. Returns how many were written."""
    conversion = FieldConversion(storage.codec)
    findings = Findings(consent)
    state = yield from storage.schema.for_writing()
    # An incomplete unique index may have duplicates, which building it will list.
    is_building = any(index.unique and name not in state.ready for name, index in storage.meta.indexes.items())

    def edit(key: bytes, old: bytes | None, data: Data | None) -> Data | None:
        return conversion.convert_record(old, findings) if old else None

    writer = Writer(StoreAccess(storage), edit, tolerates_duplicates=is_building)
    prefix_bytes = len(storage.meta.record_prefix)
    return (yield from writer.run([(key[prefix_bytes:], record) for key, record in rows], PART_OBJECTS))
