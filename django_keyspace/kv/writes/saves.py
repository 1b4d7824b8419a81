"""Saves, changes and deletes single objects, and sends their signals.

Each function tells a ``Writer`` how to edit the object. The writer calls ``edit(key, old_record, old_data)`` for the new
data, and again if another process writes the object meanwhile. After the write, it calls ``on_stored(write, new_record)``.
``codec/codec.py`` explains *record*, *data* and *changes*.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping
from typing import TYPE_CHECKING, Any

from django_keyspace.backend.sync_async.effects import CallMethod
from django_keyspace.exceptions import UnknownOutcome
from django_keyspace.kv import signals
from django_keyspace.kv.access.announced_writes import AnnouncedWrite
from django_keyspace.kv.access.base import Access
from django_keyspace.kv.codec.codec import UNSET, have_same_form
from django_keyspace.kv.errors import DuplicateValue, NotStored, NotUpdated
from django_keyspace.kv.records import Data
from django_keyspace.kv.writes.changes import checked_changes
from django_keyspace.kv.writes.conflicts import conflict_error, duplicate_error
from django_keyspace.kv.writes.ids import give_ids
from django_keyspace.kv.writes.indexed_writes import Writer
from django_keyspace.kv.writes.object_updates import assign_stored_values, note_change, note_deletion, note_record
from django_keyspace.kv.writes.partial_saves import PARTIAL_SAVE, classify_fields, parts_of_written
from django_keyspace.kv.writes.turns import Turns
from django_keyspace.kv.writes.write_plans import DELETE, Write
from django_keyspace.operations.steps import Steps

if TYPE_CHECKING:
    from django_keyspace.kv.model import Model


def save(
    access: Access,
    obj: Model,
    *,
    force: bool = False,
    insert: bool = False,
    update: bool = False,
    update_fields: Collection[str] | None = None,
    timeout: object = UNSET,
    raw: bool = False,
) -> Steps[None]:
    """Store an object, and send ``pre_save`` and ``post_save``. See :meth:`Model.save`.

    By default, an object that was read from this alias is updated, and any other is created.

    Arguments:
        force: store the object whether or not it exists, and without checking for a conflict.
        insert, update: ``force_insert`` and ``force_update``.
        raw: the object comes from a dump, so what fields do at each save, such as ``auto_now``, is skipped.
    """
    storage = access.storage
    signal_arguments = {
        "sender": storage.model,
        "instance": obj,
        "raw": raw,
        "using": storage.alias,
        "update_fields": update_fields,
    }
    access.refuse_repeated_change(obj)
    if signals.pre_save.has_listeners(storage.model):
        yield CallMethod(signals.pre_save, "send", signal_arguments)

    def write() -> Steps[bool]:
        """Store the object in the way that the arguments of ``save()`` ask for. Returns True if it was created."""
        created = False
        if update_fields is not None or update:
            if not (yield from change(access, obj, storage.codec.values_to_save(obj, update_fields), timeout)):
                raise conflict_error(access, obj, None, NotUpdated)
        elif force and obj._is_pk_set():
            created = yield from _overwrite(access, obj, timeout, raw)
        # There is a key only if the object was read from this alias, and its key fields are unchanged.
        elif not insert and (key := storage.codec.key_as_read(obj)):
            yield from _update(access, obj, key, timeout)
        else:
            yield from _create(access, obj, timeout, raw)
            created = True
        vars(obj).pop(PARTIAL_SAVE, None)
        # post_save is sent with these arguments after the write, and only now is this one known.
        signal_arguments["created"] = created
        return created

    yield from _write_and_send_signal(access, write(), signals.post_save, signal_arguments)


def _create(access: Access, obj: Model, timeout: object, raw: bool) -> Steps[None]:
    """Store a new object. If its automatic id is taken, try once more with an id above all stored ones."""
    storage = access.storage
    data = storage.codec.new_data(obj, raw)
    data_with_id = data.copy()
    yield from give_ids(storage, [data_with_id])
    auto_field = storage.meta.auto_field
    if auto_field is not None and data[auto_field.name] is None:
        access.expect_absent(data_with_id)
    try:
        yield from insert(access, [(obj, data_with_id)], timeout)
    except DuplicateValue as error:
        # Another id does not help if a unique value is taken, or if the caller has chosen the key.
        if not error.is_key or data_with_id == data:
            raise
        # The automatic id was taken, so the sequence has fallen behind the stored objects.
        yield from give_ids(storage, [data], check_highest=True)
        yield from insert(access, [(obj, data)], timeout)


def insert(
    access: Access,
    objs: Iterable[tuple[Model, Data]],
    timeout: object,
    part_size: int | None = None,
    turns: Turns | None = None,
) -> Steps[None]:
    """Store new objects, each with its data. Raises DuplicateValue if a key or a unique value is taken.

    The data must have its automatic id already, from :func:`give_ids`. The object gets that id once it is stored.
    See :class:`Writer` for ``part_size`` and ``turns``.
    """
    storage = access.storage
    new_by_key: dict[bytes, tuple[Model, Data]] = {}
    for obj_and_data in objs:
        _, new = obj_and_data
        # Two of the new objects may have the same key.
        if new_by_key.setdefault(storage.meta.key_of(new), obj_and_data) is not obj_and_data:
            raise duplicate_error(storage, new)

    def edit(key: bytes, old: bytes | None, data: Data | None) -> Data:
        _, new = new_by_key[key]
        if old is not None:
            raise duplicate_error(storage, new)
        return new

    def on_stored(write: Write, record: bytes | None) -> None:
        obj, data = new_by_key[write.key]
        note_record(access, obj, record)
        if (auto_field := storage.meta.auto_field) is not None:
            setattr(obj, auto_field.attname, data[auto_field.name])

    writer = Writer(access, edit, lambda key: timeout, on_stored, turns=turns)
    try:
        # Each key is paired with the record None, which makes the write conditional on its absence.
        yield from writer.run(dict.fromkeys(new_by_key).items(), part_size)
    except UnknownOutcome, asyncio.CancelledError:
        # The objects may have been stored. They get their automatic ids, so that a retry cannot store them twice.
        for obj, data in new_by_key.values():
            _note_possible_id(access, obj, data)
        raise


def _note_possible_id(access: Access, obj: Model, data: Data) -> None:
    """Give an object the automatic id under which it may be stored, so that another save cannot store it twice."""
    storage = access.storage
    auto = storage.meta.auto_field
    if auto is None or getattr(obj, auto.attname) is not None:
        return
    setattr(obj, auto.attname, data[auto.name])
    own_alias = obj._state.db or storage.meta.using
    if own_alias != storage.alias:  # there, refresh() could find another object with this id
        note_record(access, obj, None)


def _update(access: Access, obj: Model, key: bytes, timeout: object) -> Steps[None]:
    """Store an object that was read from this alias. Raises Conflict if a guarded field has changed since.

    An ordinary save writes all loaded fields, and guards those that hold no expression. A partial save, as under
    ``Meta.merge_saves``, leaves the *untouched* fields as they are in the store. See :class:`SaveFields`.
    """
    storage = access.storage
    values = storage.codec.values_to_save(obj)
    changes = yield from checked_changes(storage, values)
    fields = classify_fields(storage, obj, changes)

    def edit(key: bytes, old: bytes | None, data: Data | None) -> Data:
        if old is None or data is None or not storage.codec.have_same_values(obj._state.record, old, fields.guarded):
            raise conflict_error(access, obj, old)
        if storage.meta.merge_saves and old != obj._state.record:
            # A value is written with all its parts: an amount must not get another process's currency.
            parts = parts_of_written(storage, fields.written, values, data)
            for name in parts & fields.untouched.keys():
                fields.written[name] = fields.untouched.pop(name)
        # Untouched fields that no other process has written are stored again, so that a rotated encryption key
        # applies.
        return storage.codec.with_changes(data, fields.renewed(data) | fields.written)

    def on_stored(write: Write, record: bytes | None) -> None:
        note_change(access, obj, fields.written, write, record)
        if fields.untouched and write.payload:
            # The object gets the changes of other processes, or its next save would undo them.
            data = storage.codec.data_of_payload(write.payload)
            outdated_names = [
                name for name, own_value in fields.untouched.items() if not have_same_form(data[name], own_value)
            ]
            assign_stored_values(access, obj, data, outdated_names)
        note_record(access, obj, record)

    writer = Writer(access, edit, lambda key: timeout, on_stored, can_retry=not fields.guarded)
    yield from writer.run([(key, obj._state.record)])


def _overwrite(access: Access, obj: Model, timeout: object, raw: bool) -> Steps[bool]:
    """Store an object whether or not it exists, for ``save(force=True)``. Returns True if it did not exist.

    An object that was read from this alias writes its loaded fields. Any other one writes all fields, as a new
    object.
    """
    storage = access.storage
    key = obj.key_bytes()
    was_read_here = storage.codec.key_as_read(obj) is not None
    existed = False
    if was_read_here:
        changes = yield from checked_changes(storage, storage.codec.values_to_save(obj, raw=raw))
    else:
        changes = storage.codec.new_data(obj, raw)
        yield from give_ids(storage, [changes])

    def edit(key: bytes, old: bytes | None, data: Data | None) -> Data:
        nonlocal existed
        existed = old is not None
        if not data and was_read_here:
            # The object was deleted meanwhile, so its deferred fields keep the values that were read.
            data = storage.codec.current_data(obj._state.record)
        return storage.codec.with_changes(data or {}, changes)

    def on_stored(write: Write, record: bytes | None) -> None:
        note_change(access, obj, changes, write, record)
        note_record(access, obj, record)

    yield from _write_one(key, Writer(access, edit, lambda key: timeout, on_stored))
    return not existed


def change(
    access: Access, obj: Model, values: Mapping[str, object], timeout: object = UNSET, reload: bool = False
) -> Steps[bool]:
    """Store some fields, or only the timeout, ignoring conflicts. Returns False if the object is gone.

    Arguments:
        reload: give the object all new values, as ``obj.update()`` does. Otherwise it only gets the results of
            expressions.
    Raises:
        NotStored: the object was never read, and its key is unused.
    """
    storage = access.storage
    # obj.update() also refuses a value that would set a field which it does not name, such as an amount's currency.
    changes = yield from checked_changes(storage, values, refuse_parts=reload)

    def on_stored(write: Write, record: bytes | None) -> None:
        # Assign the new values. If the object was current before the write, it also gets the new record and
        # revision.
        note_change(access, obj, changes, write, record, reload)
        # _state.record is the stored record that the object was last read from or saved as.
        if not obj._state.record:
            # The object was not read from the store, but its key has turned out to exist there.
            obj._state.adding = False
            obj._state.db = storage.alias
            # The object gets the record only if all its fields were just written. Otherwise its next save() would
            # write the defaults of the fields that were never read.
            if storage.codec.field_names <= {*changes, *storage.meta.key_names}:
                note_record(access, obj, record)

    def edit(key: bytes, old: bytes | None, data: Data | None) -> Data | None:
        return None if data is None else storage.codec.with_changes(data, changes)

    # A change of only the timeout must also work for an object that is older than a unique constraint and violates
    # it.
    writer = Writer(access, edit, lambda key: timeout, on_stored, tolerates_duplicates=not changes)
    exists = yield from _write_one(obj.key_bytes(), writer)
    if not exists and obj._state.adding:
        raise NotStored(f"{obj!r} is not stored, so there is nothing to update. Check its key, or create it.", obj)
    return exists


def delete(access: Access, obj: Model, origin: object) -> Steps[bool]:
    """Delete an object, and send signals. Returns False if it was gone already."""
    storage = access.storage
    signal_arguments = {"sender": storage.model, "instance": obj, "using": storage.alias, "origin": origin}
    if signals.pre_delete.has_listeners(storage.model):
        yield CallMethod(signals.pre_delete, "send", signal_arguments)
    return (yield from _write_and_send_signal(access, _delete(access, obj), signals.post_delete, signal_arguments))


def _delete(access: Access, obj: Model) -> Steps[bool]:
    writer = Writer(access, lambda key, old, data: None if old is None else DELETE, lambda key: UNSET)
    existed = yield from _write_one(obj.key_bytes(), writer)
    note_deletion(access, obj)
    return existed


def _write_and_send_signal(
    access: Access, write: Steps[bool], signal: signals.ModelSignal, arguments: dict[str, Any]
) -> Steps[bool]:
    """Run the write of an object. The signal follows once the write is committed."""
    storage = access.storage
    if not signal.has_listeners(storage.model):
        return (yield from write)
    return (yield from access.write_and_announce(AnnouncedWrite(storage, write, signal, [arguments])))


def _write_one(key: bytes, writer: Writer) -> Steps[bool]:
    """Edit the stored object with a key, whatever its revision. Returns False if the edit has skipped it."""
    old = yield from writer.access.record_to_edit(key)
    written = yield from writer.run([(key, old)])
    return bool(written)
