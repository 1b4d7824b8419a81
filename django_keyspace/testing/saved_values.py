"""Saves and restores the cache records that are more than their bytes: collections and tagged values."""

from collections import ChainMap
from collections.abc import Callable, Iterator
from typing import Any, Final

from django_keyspace.operations import Call, Expire, Value
from django_keyspace.operations.collections import ADD_COMMANDS, collection_call, uncounted_read
from django_keyspace.store.records.record import COLLECTION_TYPES, FLAGS_AT, HEADER_BYTES, TYPE_AT, Flag, deadline_of
from django_keyspace.store.records.tag_records import (
    LOG_KEY,
    RESERVED_PREFIX,
    UNCOUNTED_KEY,
    is_current,
    is_tagged,
    tag_keys,
    with_digest,
)
from django_keyspace.testing.records import Changes, Records

type Execute = Callable[..., Any]


class SavedCollection(bytes):
    """The record of a collection. ``portions`` has the arguments of the commands that add its members."""

    portions: list[list[bytes]]


_NO_MORE: Final = b"0"


def with_members(execute: Execute, database: int, key: bytes, record: bytes) -> bytes:
    """Return a record as it is saved: unchanged, unless it is that of a collection."""
    if record[TYPE_AT] not in COLLECTION_TYPES:
        return record
    saved = SavedCollection(record)
    saved.portions = []
    cursor = _NO_MORE  # as in Redis, a scan begins and ends with this cursor
    while reply := execute(*uncounted_read(database, "portion", [key, cursor])):
        _, _, cursor, words = reply
        if words:
            saved.portions.append(list(words))
        if cursor == _NO_MORE:
            break
    return saved


def collection_writes(database: int, key: bytes, saved: SavedCollection) -> Iterator[Call]:
    """Yield the writes that replace a key with a saved collection."""
    (_, flags, _), expire = set_arguments(saved)
    command = ADD_COMMANDS[COLLECTION_TYPES[saved[TYPE_AT]]]
    yield "delete", database, key
    for words in saved.portions:
        yield collection_call(database, command, [key, *words], flags)
    yield "touch", database, key, expire


def revalidating_writes(execute: Execute, database: int, records: Records, changes: Changes) -> Iterator[Call]:
    """Yield the writes that make tagged values current again, if they were when they were saved.

    A restored tag record has a new revision, so the saved values no longer match it. Call this after all other writes.

    Arguments:
        records: what the database held before the rollback.
        changes: the changes that have turned those into the saved records.
    """
    saved: ChainMap[bytes, Any] = ChainMap(changes, records)
    has_restored_tags = any(
        record is not None and key.startswith(RESERVED_PREFIX) and key != LOG_KEY for key, record in changes.items()
    )
    # No record leads from a tag to its values, so a restored tag takes a pass over all records.
    candidates = records | changes if has_restored_tags else changes
    for key, record in candidates.items():
        if record is None or not is_tagged(record):
            continue
        keys = tag_keys(record)
        if changes.keys().isdisjoint([key, *keys]):  # the rollback has written neither the value nor its tags
            continue
        if not is_current(record, [saved.get(tag_key) for tag_key in keys]):
            continue
        *tag_records, stored, _ = execute("get_many", database, [*keys, key, UNCOUNTED_KEY])
        if stored is not None and None not in tag_records and not is_current(stored, tag_records):
            value, expire = set_arguments(record)
            yield "set", database, key, with_digest(value, tag_records), expire, "always"


def has_same_value(saved: bytes, present: bytes | None) -> bool:
    """Return whether two records differ at most in their revision, as they do after an earlier rollback."""
    if present is None or set_arguments(present) != set_arguments(saved):
        return False
    # The record of a large collection does not show its members.
    return getattr(present, "portions", None) == getattr(saved, "portions", None)


def set_arguments(record: bytes) -> tuple[Value, Expire]:
    """Return the arguments with which ``set`` stores a record again."""
    # The store itself sets OVERLAID, for a key that has an expiry of its own.
    flags = record[FLAGS_AT] & ~int(Flag.OVERLAID)
    (deadline_ms,) = deadline_of(record)
    expire = ("at", deadline_ms) if deadline_ms else None
    return (record[TYPE_AT], flags, record[HEADER_BYTES:]), expire
