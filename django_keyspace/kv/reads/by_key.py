"""Loads one object by its key, without a query."""

from collections.abc import Mapping
from decimal import Decimal
from typing import Any

from django_keyspace.exceptions import InvalidArgument, KeyTooLong
from django_keyspace.kv.access.base import Access
from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.writes.computed_defaults import store_defaults
from django_keyspace.operations import ops
from django_keyspace.operations.steps import Steps


def key_in(storage: Storage, keywords: Mapping[str, Any]) -> bytes | None:
    """Return the encoded key that the keywords of ``get()`` ask for, or None if they need a query.

    That works for ``pk=value``, or the same by the key field's name, on a key of one field.
    """
    meta = storage.meta
    if len(keywords) != 1 or len(meta.key_names) != 1:
        return None
    ((name, value),) = keywords.items()
    if name != "pk" and name != meta.key_names[0]:
        return None
    # has_key is false unless this process has seen that the objects are stored under the model's current key.
    if not storage.schema.known.has_key or meta.key_plans[0].kind is Decimal:  # storing a decimal would round it
        return None
    try:
        return meta.make_key(value)
    # No object has such a key. The query decides which error to raise.
    except InvalidArgument, KeyTooLong:
        return None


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
