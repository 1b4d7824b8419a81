"""Reads and writes hashes, sets, sorted sets and lists in portions. Each appears in its target whole, or not at all.

A collection travels as *words*: the arguments of the command that adds its members, such as a hash's alternating fields
and values. A *portion* is the words that one operation reads or writes. As in Redis's ``SCAN``, reading starts at the
cursor ``b"0"``, and ends when that cursor is returned.
"""

import contextlib
import os
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, zip_longest
from typing import Final

from django_keyspace.exceptions import DamagedStore, KeyspaceError, WrongType, error_from_code
from django_keyspace.operations import Call, Expire
from django_keyspace.operations.collections import ADD_COMMANDS, collection_call, uncounted_read
from django_keyspace.store.records.record import (
    COLLECTION_TYPES,
    FLAGS_AT,
    REDIS_KEY,
    TYPE_AT,
    Flag,
    deadline_of,
    unchanged,
)
from django_keyspace.store.records.tag_records import RESERVED_PREFIX
from django_keyspace.tools.transfer.record_pages import BATCH_BYTES_MAX, Database, damage_warning

type Words = Sequence[bytes]
_PORTION_WORDS: Final = 2000
_TEMPORARY_PREFIX: Final = RESERVED_PREFIX + b"partial:"
_TEMPORARY_MS: Final = 600_000
"""The remains of an interrupted copy expire this long after its last portion."""
_ATTEMPTS: Final = 3
_COPIED_FLAGS: Final = int(Flag.EVICTABLE) | REDIS_KEY


class CollectionChanged(Exception):
    """A collection was changed or deleted while it was being read."""


class _DamagedCollection(Exception):
    """The source of a copy is damaged, not its target."""


def is_collection(record: bytes) -> bool:
    """Return whether a record is a hash, set, sorted set or list."""
    return record[TYPE_AT] in COLLECTION_TYPES


def read_portion(database: Database, key: bytes, type_name: str, cursor: bytes) -> tuple[int, bytes, Words]:
    """Return the collection's revision, the next cursor, and the words of the portion at a cursor.

    Raises:
        CollectionChanged: the key is gone, or has another type now.
    """
    try:
        reply = database.execute(*uncounted_read(database.number, "portion", [key, cursor]))
    except WrongType as error:
        raise CollectionChanged from error
    if reply is None or reply[0] != type_name:
        raise CollectionChanged
    return reply[1], reply[2], reply[3]


def portions(database: Database, key: bytes, type_name: str) -> Iterator[tuple[int, Words]]:
    """Yield the revision and the words of each portion. Raises :class:`CollectionChanged` if the collection is gone."""
    cursor = b"0"
    while True:
        revision, cursor, words = read_portion(database, key, type_name, cursor)
        yield revision, words
        if cursor == b"0":
            return


def has_same_collection(
    source: Database, target: Database, key: bytes, source_record: bytes, target_record: bytes
) -> bool:
    """Return whether the target has a copy of a collection, by comparing its members on both sides.

    A collection that is damaged, or changes during the comparison, counts as different.
    """
    if _copied_attributes(source_record) != _copied_attributes(target_record):
        return False
    type_name = COLLECTION_TYPES[source_record[TYPE_AT]]
    source_words = _stream_words(portions(source, key, type_name), set(), may_change=False)
    target_words = _stream_words(portions(target, key, type_name), set(), may_change=False)
    try:
        return all(source_word == target_word for source_word, target_word in zip_longest(source_words, target_words))
    except CollectionChanged, _DamagedCollection:
        return False


def _copied_attributes(record: bytes) -> tuple[int, int, int]:
    """Return what a copy keeps of a collection besides its members: type, eviction flag and deadline."""
    deadline_ms = deadline_of(record)[0]
    return record[TYPE_AT], record[FLAGS_AT] & int(Flag.EVICTABLE), deadline_ms


class CollectionWriter:
    """Writes collections to a database. Small ones wait for :meth:`flush`, to share a commit.

    Attributes:
        stored: the keys that were written.
        existing: how many were left out because their keys exist.
        evicted: how many were evicted before they were complete.
    """

    def __init__(self, target: Database, *, keeps_existing: bool = False) -> None:
        self._target = target
        self._keeps_existing = keeps_existing
        self._queued_writes: list[tuple[bytes, Call]] = []
        self._queued_bytes = 0
        self.stored: list[bytes] = []
        self.existing = self.evicted = 0

    def put(
        self,
        key: bytes,
        type_name: str,
        words: Iterable[bytes],
        flags: int,
        deadline_ms: int | None,
        *,
        replaces: bytes | None = None,
    ) -> None:
        """Replace a key with a collection, so that readers never see a part of it.

        A collection of one portion is queued for :meth:`flush`. A larger one is built under a temporary key, which is
        then renamed. That key has a timeout, so an interrupted copy leaves nothing behind for long.

        Arguments:
            words: the arguments of the command that adds its members. Without any, nothing is written.
            flags, deadline_ms: those of the new record.
            replaces: write only if the key still has this record.
        """
        database = self._target.number
        remaining_portions = _split_into_portions(words, 2 if type_name in ("hash", "zset") else 1)
        # Read ahead, to tell a collection of one portion from a larger one.
        first_portion = next(remaining_portions, None)
        second_portion = next(remaining_portions, None)
        if first_portion is None:
            return
        # If the writer keeps existing keys and ``replaces`` is None, unchanged() requires that the key does not exist.
        conditions = [(database, unchanged(key, replaces))] if replaces or self._keeps_existing else []
        set_deadline = ("touch", database, key, ("at", deadline_ms) if deadline_ms else None)

        def add_call(name: bytes, portion: Words, expire: Expire = None) -> Call:
            return collection_call(database, ADD_COMMANDS[type_name], [name, *portion], flags, expire)

        if second_portion is None:
            self._queued_writes.append(
                (key, ("atomic", conditions, [("delete", database, key), add_call(key, first_portion), set_deadline]))
            )
            # Count each word with 100 bytes of overhead.
            self._queued_bytes += sum(map(len, first_portion)) + 100 * len(first_portion)
            if self._queued_bytes >= BATCH_BYTES_MAX:
                self.flush()
            return
        execute = self._target.execute
        temporary_key = _TEMPORARY_PREFIX + os.urandom(8)
        temporary_exists = [(database, ("present", temporary_key))]
        try:
            execute(*add_call(temporary_key, first_portion, _TEMPORARY_MS))
            for portion in chain([second_portion], remaining_portions):
                renew = ("touch", database, temporary_key, _TEMPORARY_MS)
                # The condition fails if the temporary key was evicted. The rename below then fails too, and is counted.
                if not execute("atomic", temporary_exists, [add_call(temporary_key, portion), renew])[0]:
                    break
            is_stored, failed_condition = execute(
                "atomic", temporary_exists + conditions, [("rename", database, temporary_key, key), set_deadline]
            )
        finally:
            with contextlib.suppress(KeyspaceError):
                execute("delete", database, temporary_key)
        if is_stored:
            self.stored.append(key)
        # failed_condition is an index into the conditions, of which the first is that the temporary key still exists.
        elif failed_condition == 0:
            self.evicted += 1
        else:
            self.existing += 1

    def flush(self) -> None:
        """Write the queued small collections in one batch. Raises the error of the first write that was refused."""
        queued_writes = self._queued_writes
        self._queued_writes = []
        self._queued_bytes = 0
        replies = self._target.execute("batch", [call for _, call in queued_writes]) if queued_writes else []
        for (key, _), (code, result) in zip(queued_writes, replies, strict=True):
            if code != "ok":
                raise type(error_from_code(code, result))(f"Key {key!r:.100} was not written: {result}")
            # The first part of an atomic operation's result says whether its conditions held.
            if result[0]:
                self.stored.append(key)
            else:
                self.existing += 1


def _split_into_portions(words: Iterable[bytes], words_per_member: int) -> Iterator[Words]:
    """Group words into portions of bounded size, without separating the words of one member."""
    portion: list[bytes] = []
    size_bytes = 0
    for word in words:
        is_between_members = len(portion) % words_per_member == 0
        is_full = len(portion) >= _PORTION_WORDS or size_bytes >= BATCH_BYTES_MAX
        if is_between_members and is_full:
            yield portion
            portion = []
            size_bytes = 0
        portion.append(word)
        size_bytes += len(word)
    if portion:
        yield portion


def copy_collections(source: Database, writer: CollectionWriter, keys: Iterable[bytes], warnings: list[str]) -> None:
    """Copy the collections with these keys, starting over when one changes while it is being read.

    On the last attempt, a collection is copied as it was read, with a warning. A damaged one is left out with a
    warning.
    """
    for key in keys:
        # This is an unfinished collection of another copy.
        if key.startswith(_TEMPORARY_PREFIX):
            continue
        for attempt in range(1, _ATTEMPTS + 1):
            record = source.get(key)
            # The site has deleted or replaced the collection since its key was listed.
            if record is None or not is_collection(record):
                break
            type_name = COLLECTION_TYPES[record[TYPE_AT]]
            # Filled while the writer consumes the words. Several revisions mean that the collection has changed.
            revisions = set[int]()
            words = _stream_words(portions(source, key, type_name), revisions, may_change=attempt == _ATTEMPTS)
            try:
                writer.put(key, type_name, words, record[FLAGS_AT] & _COPIED_FLAGS, deadline_of(record)[0])
            # The collection has disappeared, or has a new revision and this is not the last attempt.
            except CollectionChanged:
                continue
            except _DamagedCollection:
                warnings.append(damage_warning(key, record))
            if len(revisions) > 1:
                warnings.append(f"The {type_name} {key!r:.100} changed during the copy, which may be inexact.")
            break
    writer.flush()


def _stream_words(
    read_portions: Iterable[tuple[int, Words]], revisions: set[int], *, may_change: bool
) -> Iterator[bytes]:
    """Yield the words of a collection's portions, and add the revision of each portion to ``revisions``.

    Raises:
        CollectionChanged: two portions have different revisions, and ``may_change`` is false.
        _DamagedCollection: the collection is damaged.
    """
    try:
        for revision, words in read_portions:
            revisions.add(revision)
            if len(revisions) > 1 and not may_change:
                raise CollectionChanged
            yield from words
    except DamagedStore as error:
        raise _DamagedCollection from error
