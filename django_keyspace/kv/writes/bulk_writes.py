"""Writes many objects at once. No signals are sent, as in Django.

*Data* is a dict of an object's stored values by field name, and a ``Found`` is a pair of its key and its record. A
``Writer`` stores what ``edit(key, old_record, old_data)`` returns, and skips the object if that is None. It calls the
edit again if another process writes the object meanwhile. A call is one commit, unless it has a ``part_size``.

The writer's third argument returns the timeout for an object's key, or ``UNSET`` if the caller has given none.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import TYPE_CHECKING

from django_keyspace._utils.units import checked_integer
from django_keyspace.exceptions import InvalidArgument
from django_keyspace.kv.access.base import Access
from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.codec.codec import UNSET
from django_keyspace.kv.errors import DuplicateValue
from django_keyspace.kv.queries.terms import Readings, Term
from django_keyspace.kv.records import Data, Found
from django_keyspace.kv.writes import commit_size
from django_keyspace.kv.writes.changes import checked_changes
from django_keyspace.kv.writes.ids import give_ids
from django_keyspace.kv.writes.indexed_writes import Writer
from django_keyspace.kv.writes.object_updates import note_change
from django_keyspace.kv.writes.saves import insert
from django_keyspace.kv.writes.turns import FEW_OBJECTS, TURN_S_MAX, Turns, model_turn
from django_keyspace.kv.writes.write_plans import DELETE, Write, enforce_checks
from django_keyspace.operations.steps import Steps

if TYPE_CHECKING:
    from django_keyspace.kv.model import Model


def part_size_of(in_batches: bool, batch_size: int | None = None) -> int | None:
    """Return the number of objects in one part, or None for a call that is one commit."""
    size = commit_size.PART_OBJECTS if batch_size is None else checked_integer("batch_size", batch_size, least=1)
    return min(size, commit_size.OBJECTS_MAX) if in_batches else None


def is_limited(access: Access, part_size: int | None) -> bool:
    """Return whether a call has the limits of ``commit_size.py``. A transaction has its own."""
    return access.is_direct and part_size is None


def create(
    access: Access, objs: Sequence[Model], part_size: int | None, ignore_conflicts: bool, timeout: object
) -> Steps[None]:
    """Store new objects. See ``QuerySet.bulk_create``."""
    storage = access.storage
    if is_limited(access, part_size):
        commit_size.refuse_oversized(storage.meta.label, len(objs))
    readings: Readings = {}
    rows = [(obj, storage.codec.new_data(obj, readings=readings)) for obj in objs]
    yield from give_ids(storage, [data for _, data in rows], check_highest=True)
    if not ignore_conflicts:
        return (yield from insert(access, rows, timeout, part_size))
    for _, data in rows:  # the writer sees only the free objects, and the error should not depend on what is stored
        enforce_checks(storage, data)
    turns = Turns(storage.database)

    def insert_free_rows() -> Steps[None]:
        for _ in storage.attempts():
            free = yield from _without_conflicts(access, rows)
            with contextlib.suppress(DuplicateValue):  # another process was faster
                return (yield from insert(access, free, timeout, part_size, turns))
            # Each loss takes an object off the list, so a short list needs no turn.
            if is_limited(access, part_size) and len(free) > FEW_OBJECTS:
                yield from turns.take([model_turn(storage.meta.record_prefix)], TURN_S_MAX)

    yield from turns.released_after(insert_free_rows())


def _without_conflicts(access: Access, rows: list[tuple[Model, Data]]) -> Steps[list[tuple[Model, Data]]]:
    """Return the new objects whose key and unique values are free, in the store and among the earlier objects."""
    storage = access.storage
    # For each object, the keys that it would occupy in the store: that of its record, and its unique index entries.
    keys_by_row = []
    for _, data in rows:
        key = storage.meta.key_of(data)
        unique_entries = [entry for entry, index in storage.codec.entries(data, key).items() if index.unique]
        keys_by_row.append([storage.meta.record_key(key), *unique_entries])
    keys = [key for row_keys in keys_by_row for key in row_keys]
    yield from _drop_orphans_among(storage, [entry for _, *entries in keys_by_row for entry in entries])
    records = yield from access.read(keys, is_for_write=True)
    taken_keys = {key for key, record in zip(keys, records, strict=True) if record is not None}
    free_rows = []
    for row, row_keys in zip(rows, keys_by_row, strict=True):
        if taken_keys.isdisjoint(row_keys):
            taken_keys.update(row_keys)
            free_rows.append(row)
    return free_rows


def _drop_orphans_among(storage: Storage, entries: list[bytes]) -> Steps[None]:
    """Delete the entries that a class without their index has left behind. They would pass for duplicates."""
    state = yield from storage.schema.for_reading()
    incomplete = tuple(index.prefix for name, index in storage.meta.indexes.items() if name not in state.ready)
    doubtful_entries = [entry for entry in entries if entry.startswith(incomplete)]
    records = yield from storage.committed.read_keys(doubtful_entries)
    for entry, record in zip(doubtful_entries, records, strict=True):
        if record is not None:
            yield from storage.schema.drop_if_orphan(entry)


def update_objects(
    access: Access, objs: Sequence[Model], names: Sequence[str], where: Term, part_size: int | None
) -> Steps[int]:
    """Store some fields of the objects that meet a condition, for ``bulk_update()``. Returns their number."""
    storage = access.storage
    # The condition and all objects share these, so that Now() has one value throughout.
    readings: Readings = {}
    where = yield from where.bound(readings)
    changes_by_key: dict[bytes, tuple[Model, Data]] = {}
    for obj in objs:
        if not obj._is_pk_set():
            raise InvalidArgument(f"{obj!r} was never stored, so bulk_update() has nothing to update.")
        access.refuse_repeated_change(obj)
        changes = yield from checked_changes(storage, {name: getattr(obj, name) for name in names}, readings=readings)
        # As in the ORM, the first of several objects with one key counts.
        changes_by_key.setdefault(obj.key_bytes(), (obj, changes))
    meets_condition = storage.codec.evaluator(where)

    def edit(key: bytes, old: bytes | None, data: Data | None) -> Data | None:
        if data is None or not meets_condition(data):
            return None
        _, changes = changes_by_key[key]
        return storage.codec.with_changes(data, changes)

    def on_stored(write: Write, record: bytes | None) -> None:
        obj, changes = changes_by_key[write.key]
        note_change(access, obj, changes, write, record)

    keys = sorted(changes_by_key)
    records = yield from storage.committed.read_many(keys)
    writer = Writer(access, edit, lambda key: UNSET, on_stored)
    return (yield from writer.run(zip(keys, records, strict=True), part_size))


def change_found(
    access: Access, query_results: list[Found], where: Term, changes: Data, part_size: int | None = None
) -> Steps[int]:
    """Change or :data:`DELETE` the results of a query. An object that has changed since must still meet the condition."""
    storage = access.storage
    records = dict(query_results)
    meets_condition = storage.codec.evaluator(where)

    def edit(key: bytes, old: bytes | None, data: Data | None) -> Data | None:
        if data is None:
            return None
        # The writer passes another record only if it had to read the object again.
        has_changed = old is not records[key]
        if has_changed and not meets_condition(data):
            return None
        return DELETE if changes is DELETE else storage.codec.with_changes(data, changes)

    if not records:
        return 0
    writer = Writer(access, edit, lambda key: UNSET)
    return (yield from writer.run(records.items(), part_size))


def load(access: Access, items: Sequence[tuple[Model, object]], keep_existing: bool) -> Steps[int]:
    """Store the objects of a dump, each with its timeout. Returns how many were stored.

    They overwrite existing objects with the same key, unless ``keep_existing`` is true. The objects get their automatic
    ids before the first write, so that a second attempt cannot store them twice.
    """
    storage = access.storage
    datas = [storage.codec.new_data(obj, raw=True) for obj, _ in items]
    yield from give_ids(storage, datas, check_highest=True)
    if (auto_field := storage.meta.auto_field) is not None:
        for (obj, _), data in zip(items, datas, strict=True):
            setattr(obj, auto_field.attname, data[auto_field.name])
    data_and_timeouts = {
        storage.meta.key_of(data): (data, timeout) for data, (_, timeout) in zip(datas, items, strict=True)
    }
    if len(data_and_timeouts) < len(items):
        raise DuplicateValue(f"Two objects of {storage.meta.label} have the same key.", storage.meta.key_names, True)

    def edit(key: bytes, old: bytes | None, data: Data | None) -> Data | None:
        if keep_existing and data is not None:
            return None
        dumped, _ = data_and_timeouts[key]
        # Stored values of fields that the model does not have are kept.
        return (data or {}) | dumped

    def timeout_of(key: bytes) -> object:
        _, timeout = data_and_timeouts[key]
        return timeout

    records = yield from storage.committed.read_many(list(data_and_timeouts))
    writer = Writer(access, edit, timeout_of)
    return (yield from writer.run(zip(data_and_timeouts, records, strict=True), commit_size.PART_OBJECTS))
