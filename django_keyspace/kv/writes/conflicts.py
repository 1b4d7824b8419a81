"""The errors of writes that another object, or another version of the same one, stands in the way of."""

from __future__ import annotations

from typing import TYPE_CHECKING

from django_keyspace.kv.access.base import Access
from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.errors import Conflict, DuplicateValue
from django_keyspace.kv.key_layout import Index
from django_keyspace.kv.records import Data

if TYPE_CHECKING:
    from django_keyspace.kv.model import Model


def conflict_error(
    access: Access, obj: Model, stored_record: bytes | None, kind: type[Conflict] = Conflict
) -> Conflict:
    """Return the error for an object whose record is not the one that it was read from."""
    storage = access.storage
    happened = "was deleted or has expired" if stored_record is None else "was changed in the store"
    would_merge = stored_record is not None and not storage.meta.merge_saves
    option = " With Meta.merge_saves = True, save() writes only the fields that you changed." if would_merge else ""
    return kind(
        f"{obj!r} {happened} since it was read, so it was not saved. Call refresh_from_db() and repeat the change, "
        f"or use save(force=True).{option}",
        obj,
        None if stored_record is None else access.instance(stored_record),
    )


def duplicate_error(storage: Storage, data: Data, index: Index | None = None) -> DuplicateValue:
    """Return the error for values that another object has in a unique index, or else in the key."""
    names = storage.meta.key_names if index is None else index.field_names
    values = ", ".join(f"{name}={data[name]!r:.80}" for name in names)
    remedy = "Choose another value." if index else "Get that object and change it, or use save(force=True)."
    constraint = storage.meta.constraint_of(index) if index else None
    constraint_name = constraint.declared.name if constraint else None
    rule = f", and the constraint {constraint_name} allows only one" if constraint else ""
    message = f"A {storage.meta.label} with {values} already exists{rule}. {remedy}"
    return DuplicateValue(message, names, index is None, constraint_name)
