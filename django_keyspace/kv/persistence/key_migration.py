"""Moves the objects of a model to their new keys after ``Meta.key``, or the type of a key field, has changed.

While objects move, the layout has no key, so all processes refuse to use the model. Each move is atomic, and an interrupted run
can be repeated.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from django_keyspace.kv.errors import ModelChanged
from django_keyspace.kv.persistence import index_repair
from django_keyspace.kv.persistence.index_status import IndexState
from django_keyspace.kv.persistence.indexed_writes import RECORD_TAG, UNSET, attempts
from django_keyspace.kv.records import Found
from django_keyspace.operations import Call, ops
from django_keyspace.operations.steps import Steps
from django_keyspace.store.records.record import payload_of, unchanged

if TYPE_CHECKING:
    from django_keyspace.kv.persistence.storage import Storage


def move_objects(storage: Storage) -> None:
    """Store every object under its current key. The indexes have to be built afterwards.

    Raises:
        ModelChanged: an object has no key, or two have the same. Nothing was moved.
    """
    highest_id = check_keys(storage)
    unindexed = IndexState(frozenset(), storage.meta.volatile_names, is_verified=False)
    storage._run(_store(storage, unindexed._replace(has_key=False)))
    if storage.meta.auto_field is not None:
        storage._run(storage.raise_sequence(highest_id))
    for prefix in index_repair.entry_prefixes(storage):
        while True:
            rows, _ = storage._run(storage.page(prefix, None))
            if not rows:
                break
            storage._send_operation("delete_many", storage.database, [entry for entry, _ in rows])
    for key, _ in _all(storage):
        storage._run(_move(storage, key))
    storage._run(_store(storage, unindexed))


def _all(storage: Storage) -> Iterator[Found]:
    for rows in storage.pages(storage.meta.record_prefix):
        yield from rows


def _store(storage: Storage, state: IndexState) -> Steps[None]:
    for _ in attempts(storage):
        records, _ = yield from storage.schema.read()
        if (yield from storage.schema.replace(records, state)):
            return


def check_keys(storage: Storage) -> int:
    """Return the highest automatic id. Raises ModelChanged unless the converted objects have distinct keys."""
    meta = storage.meta
    seen: set[bytes] = set()
    highest_id = 0
    for _, record in _all(storage):
        data = storage.schema.fields.with_current_key(record)
        values = [plan.column(data[plan.name]) for plan in meta.key_plans]
        if meta.auto_field is not None:
            if values == [None]:  # the move will give it an id
                continue
            highest_id = max(highest_id, values[0])
        if None in values or meta.key_of(data) in seen:
            raise _bad_key(storage, values)
        seen.add(meta.key_of(data))
    return highest_id


def _bad_key(storage: Storage, values: list[object]) -> ModelChanged:
    return ModelChanged(
        f"({', '.join(storage.meta.key_names)}) cannot be the key: {values!r:.120} is incomplete or occurs twice. "
        "Go back to the former key, correct the objects, and try again."
    )


def _move(storage: Storage, place: bytes) -> Steps[None]:
    """Move a record. If a record that has yet to move is in the way, swap the two, and move that one next."""
    meta = storage.meta
    database = storage.database

    def put(key: bytes, payload: bytes, old: bytes) -> Call:
        return "set", database, key, (RECORD_TAG, 0, payload), storage.expire_of(UNSET, old), "always"

    while record := (yield from ops.get(database, place)):
        data = storage.schema.fields.with_current_key(record)
        if meta.auto_field is not None and data[meta.auto_field.name] is None:
            yield from storage.give_ids([data])
        target = storage.record_key(meta.key_of(data))
        other = yield from ops.get(database, target)
        conditions = [(database, unchanged(place, record)), (database, unchanged(target, other))]
        calls = [put(target, storage.pack(data), record)]
        if target == place:
            if storage.pack(data) == payload_of(record):
                return
        elif other is None:
            calls.append(("delete", database, place))
        elif meta.key_of(storage.schema.fields.with_current_key(other)) == meta.key_of(data):
            raise _bad_key(storage, [data[name] for name in meta.key_names])
        else:
            calls.append(put(place, payload_of(other), other))
        done, _ = yield from ops.atomic(conditions, calls)
        if done and target == place:
            return
