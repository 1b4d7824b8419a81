"""Brings an object in memory up to date after its write. In a transaction, a rollback takes that back."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, Final

import msgpack

from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace.kv.access.base import Access
from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.codec.codec import make_record
from django_keyspace.kv.records import Data
from django_keyspace.kv.writes.partial_saves import ASSIGNED, PARTIAL_SAVE, assign_unnoticed
from django_keyspace.kv.writes.write_plans import Write
from django_keyspace.store.records.record import payload_of

if TYPE_CHECKING:
    from django_keyspace.kv.model import Model

_MARKERS: Final = (PARTIAL_SAVE, ASSIGNED)
"""The attributes that a write removes from an object."""


def note_change(
    access: Access, obj: Model, changes: Data, write: Write, record: bytes | None, reload: bool = False
) -> None:
    """Bring an object up to date after ``changes`` were written, giving the new ``record``.

    The object gets the results of its expressions, or with ``reload`` all new values. If it was current before the
    write, it also gets the new record, and with it the new revision.
    """
    storage = access.storage
    access.remember_state(obj, _MARKERS)
    names = [name for name, value in changes.items() if reload or callable(value)]
    if write.payload and names:
        assign_stored_values(access, obj, storage.codec.data_of_payload(write.payload), names)
    state = obj._state
    was_read = state.record and state.db == storage.alias
    if was_read and record and write.old and payload_of(write.old) == payload_of(state.record):
        state.record = record
    if record and storage.meta.merge_saves:
        note_fields(storage, obj, changes, record)


def note_fields(storage: Storage, obj: Model, names: Collection[str], record: bytes) -> None:
    """Note that some fields of an object have the values of a record, so that a merging save leaves them out.

    Such a save writes the fields that were assigned, or that differ from ``obj._state.record``. So the fields stop
    counting as assigned, and their values are patched into that record.
    """
    state = obj._state
    if not state.record or state.db != storage.alias:
        return
    assigned = vars(obj).pop(ASSIGNED, frozenset())
    if still_assigned := assigned.difference(names):
        vars(obj)[ASSIGNED] = still_assigned
    if payload_of(state.record) != payload_of(record):
        # The header keeps its outdated revision, so no write can build on this mixture of two records.
        new = storage.codec.current_data(record)
        data = storage.codec.current_data(state.record) | {name: new[name] for name in names}
        state.record = make_record(msgpack.packb(storage.codec.rules.marked(data)), state.record)


def assign_stored_values(access: Access, obj: Model, data: Data, names: Iterable[str]) -> None:
    """Set some fields of an object to the values in data that was just stored, without marking them as assigned."""
    storage = access.storage
    former_attributes = dict(vars(obj))
    for name in names:
        plan = storage.meta.plans[name]
        value = plan.loaded(data[name])
        is_container = isinstance(value, list | dict)
        if is_container and value == vars(obj).get(plan.attname):
            continue  # the site may still hold the object's own list or dict
        try:
            assign_unnoticed(obj, plan.attname, value)
        except Exception as error:  # the value is stored already, so a setter is too late to refuse it
            reraise_interrupt(error)
            vars(obj)[plan.attname] = value
    access.remember_values(obj, former_attributes)


def note_record(access: Access, obj: Model, record: bytes | None) -> None:
    """Give an object the record that it was just stored as."""
    storage = access.storage
    access.remember_state(obj, _MARKERS)
    state = obj._state
    state.adding = record is None  # it has expired already
    state.db = storage.alias
    state.record = record or b""
    vars(obj).pop(ASSIGNED, None)


def note_deletion(access: Access, obj: Model) -> None:
    """Mark an object as deleted. It keeps its key and its alias."""
    storage = access.storage
    access.remember_state(obj, _MARKERS)
    obj._state.adding = True
    obj._state.db = obj._state.db or storage.meta.using
    obj._state.record = b""
