"""Moves the objects of a model to their new keys after ``Meta.key``, or the type of a key field, has changed.

While objects move, the layout has no key, so all processes refuse to use the model. Each move is atomic, and an interrupted run
can be repeated.
"""

from collections.abc import Iterator

from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.codec.codec import RECORD_TAG, UNSET
from django_keyspace.kv.errors import ModelChanged
from django_keyspace.kv.records import Found
from django_keyspace.kv.schema import index_checks
from django_keyspace.kv.schema.index_status import IndexState
from django_keyspace.kv.writes.ids import give_ids, raise_sequence
from django_keyspace.operations import Call, ops
from django_keyspace.operations.steps import Steps
from django_keyspace.store.records.record import payload_of, unchanged


def move_objects(storage: Storage) -> None:
    """Store every object under its current key. The indexes have to be built afterwards.

    Raises:
        ModelChanged: an object has no key, or two have the same. Nothing was moved.
    """
    highest_id = check_keys(storage)
    # In this state, no index is ready, and objects may lack any computed default.
    unindexed = IndexState(frozenset(), storage.meta.volatile_names, is_verified=False)
    # From here on, all processes refuse to use the model.
    storage._run(_store_index_state(storage, unindexed._replace(has_key=False)))
    if storage.meta.auto_field is not None:
        storage._run(raise_sequence(storage, highest_id))
    # All index entries name their objects by the former keys.
    for prefix in index_checks.entry_prefixes(storage.committed):
        while True:
            rows, _ = storage._run(storage.committed.page(prefix, None))
            if not rows:
                break
            storage._send_operation("delete_many", storage.database, [entry for entry, _ in rows])
    for key, _ in _all_records(storage):
        storage._run(_move(storage, key))
    storage._run(_store_index_state(storage, unindexed))


def _all_records(storage: Storage) -> Iterator[Found]:
    for rows in storage.pages(storage.meta.record_prefix):
        yield from rows


def _store_index_state(storage: Storage, state: IndexState) -> Steps[None]:
    for _ in storage.attempts():
        records, _ = yield from storage.schema.read()
        if (yield from storage.schema.replace(records, state)):
            return


def check_keys(storage: Storage) -> int:
    """Return the highest automatic id. Raises ModelChanged unless the converted objects have distinct keys."""
    meta = storage.meta
    new_keys: set[bytes] = set()
    highest_id = 0
    for _, record in _all_records(storage):
        data = storage.codec.with_current_key(record)
        key_values = [plan.column(data[plan.name]) for plan in meta.key_plans]
        if meta.auto_field is not None:
            if key_values == [None]:  # the move will give it an id
                continue
            highest_id = max(highest_id, key_values[0])
        if None in key_values or meta.key_of(data) in new_keys:
            raise _bad_key(storage, key_values)
        new_keys.add(meta.key_of(data))
    return highest_id


def _bad_key(storage: Storage, values: list[object]) -> ModelChanged:
    return ModelChanged(
        f"({', '.join(storage.meta.key_names)}) cannot be the key: {values!r:.120} is incomplete or occurs twice. "
        "Go back to the former key, correct the objects, and try again."
    )


def _move(storage: Storage, source: bytes) -> Steps[None]:
    """Move the record under the store key ``source`` to the key that its values give, in one atomic block.

    If a record that has yet to move is in the way, the two are swapped, and the loop moves that one next. It ends when
    ``source`` is empty, or holds a record that belongs there. A block that loses to another write is retried.
    """
    meta = storage.meta
    database = storage.database

    def put(key: bytes, payload: bytes, deadline_from: bytes) -> Call:
        """Return the call that stores a record under a key, with the deadline of the record ``deadline_from``."""
        return "set", database, key, (RECORD_TAG, 0, payload), storage.codec.expire_of(UNSET, deadline_from), "always"

    while record := (yield from ops.get(database, source)):
        data = storage.codec.with_current_key(record)
        if meta.auto_field is not None and data[meta.auto_field.name] is None:
            yield from give_ids(storage, [data])
        target = storage.meta.record_key(meta.key_of(data))
        displaced = yield from ops.get(database, target)
        conditions = [(database, unchanged(source, record)), (database, unchanged(target, displaced))]
        calls = [put(target, storage.codec.pack(data), record)]
        if target == source:
            # The record is in the right place, but its key values may still have to be stored in their new form.
            if storage.codec.pack(data) == payload_of(record):
                return
        elif displaced is None:
            calls.append(("delete", database, source))
        elif meta.key_of(storage.codec.with_current_key(displaced)) == meta.key_of(data):
            raise _bad_key(storage, [data[name] for name in meta.key_names])
        else:
            calls.append(put(source, payload_of(displaced), displaced))
        done, _ = yield from ops.atomic(conditions, calls)
        if done and target == source:
            return
