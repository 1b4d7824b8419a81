"""Loads one object by its key, without a query."""

from __future__ import annotations

from typing import Any

from django_keyspace.kv.access.base import Access
from django_keyspace.kv.writes.computed_defaults import store_defaults
from django_keyspace.operations import ops
from django_keyspace.operations.steps import Steps


def load(access: Access, key: bytes) -> Steps[Any]:
    """Return the object with a key, or None."""
    storage = access.storage
    record_key = storage.meta.record_key(key)
    index_state = yield from storage.schema.for_reading()
    if index_state.unfilled:  # storing a computed default would break a transaction's guard, so it comes first
        committed_record = yield from ops.get(storage.database, record_key)
        if committed_record is not None:
            yield from store_defaults(storage, [(key, committed_record)])
    (record,) = yield from access.read([record_key])
    return None if record is None else access.instance(record)
