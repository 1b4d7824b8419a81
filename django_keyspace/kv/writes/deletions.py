"""Deletes the results of a query: in one commit if they fit, and otherwise in parts."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from django_keyspace.backend.sync_async.effects import CallMethod
from django_keyspace.exceptions import InvalidArgument
from django_keyspace.kv import signals
from django_keyspace.kv.access.announced_writes import AnnouncedWrite
from django_keyspace.kv.access.base import Access
from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.codec.codec import UNSET
from django_keyspace.kv.errors import ModelChanged
from django_keyspace.kv.queries.terms import Term
from django_keyspace.kv.records import Found
from django_keyspace.kv.schema.index_status import IndexState
from django_keyspace.kv.writes import commit_size
from django_keyspace.kv.writes.bulk_writes import change_found
from django_keyspace.kv.writes.commits import send_commit
from django_keyspace.kv.writes.indexed_writes import Writer, note_write, partial_write
from django_keyspace.kv.writes.invalidation import invalidation_of, is_watched
from django_keyspace.kv.writes.object_updates import note_deletion
from django_keyspace.kv.writes.turns import Turns, turns_to_respect
from django_keyspace.kv.writes.write_plans import DELETE, stored_entries
from django_keyspace.operations import Call
from django_keyspace.operations.partial_writes import PartialWrite
from django_keyspace.operations.steps import Steps
from django_keyspace.store.records.record import unchanged

if TYPE_CHECKING:
    from django_keyspace.kv.model import Model


def has_receivers(model: type[Model]) -> bool:
    """Return True if a deletion has to send signals."""
    return signals.pre_delete.has_listeners(model) or signals.post_delete.has_listeners(model)


def delete_matches(access: Access, matches: list[Found], where: Term, origin: object, in_parts: bool) -> Steps[int]:
    """Delete the results of a query, with their signals. Returns how many were deleted.

    Arguments:
        origin: the query set, for the signals.
        in_parts: use parts even if one commit could take all objects.
    """
    storage = access.storage
    if not matches:
        return 0
    size = len(matches)
    if access.is_direct and (in_parts or not _fit_one_commit(storage, matches)):
        # Each object has a record, and up to one entry in each index.
        size = min(commit_size.PART_OBJECTS, commit_size.KEYS_MAX // (1 + len(storage.meta.indexes)))
    with partial_write(storage) as progress:
        for start in range(0, len(matches), size):
            part = matches[start : start + size]
            if has_receivers(storage.model):
                yield from _delete_with_signals(access, part, origin, progress)
            else:
                progress.done += yield from delete_found(access, part, where)
    return progress.done


def _fit_one_commit(storage: Storage, matches: list[Found]) -> bool:
    indexes = storage.meta.indexes.values()
    if len(matches) > commit_size.OBJECTS_MAX:
        return False
    if len(matches) * (1 + len(indexes)) <= commit_size.KEYS_MAX:
        return True
    # An object need not have an entry in every unique index.
    entry_count = sum(len(stored_entries(indexes, storage.codec.data_of(record), key)) for key, record in matches)
    return len(matches) + entry_count <= commit_size.KEYS_MAX


def _delete_with_signals(access: Access, matches: list[Found], origin: object, progress: PartialWrite) -> Steps[None]:
    """Send every ``pre_delete``, delete the objects in one commit, and send every ``post_delete``.

    As in the ORM, an object is deleted even if it has changed since the query, since its receivers have run.
    """
    storage = access.storage
    access.require_writable()
    objs = [access.instance(record) for _, record in matches]
    arguments: list[dict[str, Any]] = [
        {"sender": storage.model, "instance": obj, "using": storage.alias, "origin": origin} for obj in objs
    ]
    if signals.pre_delete.has_listeners(storage.model):
        for object_arguments in arguments:
            yield CallMethod(signals.pre_delete, "send", object_arguments)

    def write() -> Steps[bool]:
        writer = Writer(access, lambda key, old, data: None if old is None else DELETE, lambda key: UNSET)
        # The count rises here, so that the error of a receiver does not claim that nothing was changed.
        progress.done += yield from writer.run(matches)
        for obj in objs:
            note_deletion(access, obj)
        return True

    if signals.post_delete.has_listeners(storage.model):
        yield from access.write_and_announce(AnnouncedWrite(storage, write(), signals.post_delete, arguments))
    else:
        yield from write()


def delete_found(access: Access, matches: list[Found], where: Term) -> Steps[int]:
    """Delete the results of a query in one commit, and return how many were deleted.

    Fast path for :func:`change_found`: it plans all objects together. That requires complete indexes and objects of the
    current definition. Otherwise, and if the commit fails, the general path takes over.
    """
    storage = access.storage
    access.require_writable()
    if not access.is_direct:
        return (yield from change_found(access, matches, where, DELETE))
    state = yield from storage.schema.for_writing()
    meta = storage.meta
    call = None
    if meta.version == 1 and state.is_verified and state.ready >= meta.indexes.keys():  # each object owns its entries
        with contextlib.suppress(KeyError, InvalidArgument, ModelChanged):  # written by another definition of the model
            call = _deletion(storage, state, matches)
    if call is not None:
        invalidation = None
        if is_watched(storage):
            invalidation = invalidation_of(storage, [(record, None) for _, record in matches])
        turn_keys = turns_to_respect([meta.record_prefix + key for key, _ in matches])
        outcome = yield from send_commit(call, len(state.conditions), Turns(storage.database), turn_keys, invalidation)
        if isinstance(outcome, list):
            note_write(access)
            return len(matches)
    return (yield from change_found(access, matches, where, DELETE))


def _deletion(storage: Storage, state: IndexState, records: Sequence[Found]) -> Call:
    """Return the atomic block that deletes some objects with their index entries, unless one of them has changed."""
    database = storage.database
    prefix = storage.meta.record_prefix
    keys = [key for key, _ in records]
    objects_data = storage.codec.data_of_many([record for _, record in records])
    if storage.codec.fields.has_renames:
        objects_data = list(map(storage.codec.fields.renamed, objects_data))
    deleted_keys = [prefix + key for key in keys]
    conditions = [(database, unchanged(key, record)) for key, (_, record) in zip(deleted_keys, records, strict=True)]
    for index in storage.meta.indexes.values():
        deleted_keys += index.entries(objects_data, keys)
    return "atomic", [*state.conditions, *conditions], [("delete_many", database, sorted(deleted_keys))]
