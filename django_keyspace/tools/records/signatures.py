"""Finds the records that are not signed with the current ``SECRET_KEY``, and re-signs them. Nothing is unpickled.

A signature is *outdated* if it was made with a key in ``SECRET_KEY_FALLBACKS``. A signing key's index is 0 for
``SECRET_KEY``, higher for a fallback key, and None for an unknown key. In a hash or a list, each value, or *item*, has
its own signature.
"""

import contextlib
import math
from dataclasses import dataclass, field
from time import monotonic
from typing import Final

from django_keyspace.backend.values.codec import resigned_payload, signing_key_index
from django_keyspace.backend.values.collection_items import item_of, record_in
from django_keyspace.exceptions import ConditionFailed, DamagedStore, InvalidArgument, WrongType
from django_keyspace.operations import KEEP, Call
from django_keyspace.operations.collections import collection_call
from django_keyspace.store.records.record import (
    COLLECTION_TYPES,
    FLAGS_AT,
    TYPE_AT,
    Flag,
    ValueType,
    is_signed,
    unchanged,
)
from django_keyspace.tools.output.tables import counted
from django_keyspace.tools.targets import Target, UnusedStore, site_prefix, target_from
from django_keyspace.tools.transfer.collection_copy import CollectionChanged, Words, portions, read_portion
from django_keyspace.tools.transfer.record_pages import Database, write_all

UNKNOWN_KEY_REMEDY: Final = "Add the old key to SECRET_KEY_FALLBACKS, then run manage.py keyspace_resign."
_SWEEPS_MAX: Final = 10
_ATTEMPTS_MAX: Final = 100
_KEYS_NAMED: Final = 10
_TYPES_WITH_SIGNED_ITEMS: Final = (ValueType.HASH, ValueType.LIST)
_BUSY: Final = "kept changing: pause its writers, and run the command again"


@dataclass(slots=True)
class SignatureCounts:
    """The result of a scan for signatures.

    Attributes:
        fallback: records signed with a key in ``SECRET_KEY_FALLBACKS``.
        unknown: non-evictable records signed with a key that the site does not have.
        is_complete: False if the scan ran out of time.
        unknown_keys: the first keys that ``unknown`` counts.
        unfinished: the keys that may still need a fallback key, each with the reason and the remedy.
    """

    fallback: int = 0
    unknown: int = 0
    is_complete: bool = True
    unknown_keys: list[bytes] = field(default_factory=list)
    unfinished: dict[bytes, str] = field(default_factory=dict)

    def add_unknown(self, key: bytes) -> None:
        """Count a record that no key verifies."""
        self.unknown += 1
        if len(self.unknown_keys) < _KEYS_NAMED:
            self.unknown_keys.append(key)

    def unknown_sentence(self, alias: str | None) -> str:
        """Return a sentence about the unreadable records of an alias, or of a whole store."""
        reader = f"CACHES[{alias!r}]" if alias else "This site"
        return f"{reader} cannot read {counted(self.unknown, 'record')} signed with an unknown SECRET_KEY."


def count_signatures(alias: str, limit_s: float = math.inf) -> SignatureCounts:
    """Count the outdated and unknown signatures of an alias's non-evictable records, for up to ``limit_s`` seconds.

    A folder that does not exist yet, or a database without such records, is not scanned.
    """
    counts = SignatureCounts()
    deadline_s = monotonic() + limit_s
    database = _database_of(alias)
    if database is None:
        return counts
    # "Kept" records are the non-evictable ones.
    non_evictable_counts = database.execute("status")["kept_records_by_database"]
    if database.number >= len(non_evictable_counts) or not non_evictable_counts[database.number]:
        return counts
    for rows in database.pages(site_prefix(alias)):
        if monotonic() > deadline_s:
            counts.is_complete = False
            break
        non_evictable_rows = [(key, record) for key, record in rows if not record[FLAGS_AT] & Flag.EVICTABLE]
        counts.fallback += len(_select_outdated_and_count_unknown(non_evictable_rows, counts))
        # The items of hashes and lists are counted separately. count() returns False if the deadline cuts it short.
        for key, record in non_evictable_rows:
            if record[TYPE_AT] in _TYPES_WITH_SIGNED_ITEMS and not _SignedItems(database, key, record).count(
                counts, deadline_s
            ):
                counts.is_complete = False
    return counts


def resign(alias: str, counts: SignatureCounts, *, dry_run: bool = False) -> None:
    """Sign every record of an alias that depends on a fallback key with ``SECRET_KEY``. Concurrent writes are kept."""
    if (database := _database_of(alias)) is not None:
        _resign(database, site_prefix(alias), counts, dry_run)


def resign_store(target: Target, counts: SignatureCounts, *, dry_run: bool = False) -> None:
    """Like :func:`resign`, for all keys of a store, or of the database that its location names."""
    for number in [target.database] if target.names_database else range(len(target.record_counts())):
        _resign(Database(target.engine.execute, number), b"", counts, dry_run)


def _resign(database: Database, prefix: bytes, counts: SignatureCounts, dry_run: bool) -> None:
    """Re-sign the records with a prefix, and the items in their hashes and lists. A dry run only counts them."""
    for page in database.pages(prefix):
        outdated_rows = _select_outdated_and_count_unknown(page, counts)
        if dry_run:
            counts.fallback += len(outdated_rows)
        else:
            _resign_records(database, outdated_rows, counts)
        for key, record in page:
            if record[TYPE_AT] not in _TYPES_WITH_SIGNED_ITEMS:
                continue
            items = _SignedItems(database, key, record)
            try:
                if dry_run:
                    items.count(counts)
                # resign() returns False if the collection changed too often to be finished.
                elif not items.resign(counts):
                    counts.unfinished[key] = _BUSY
            except DamagedStore:
                counts.unfinished[key] = "is damaged: delete it, or restore a backup"


def _resign_records(database: Database, rows: list[tuple[bytes, bytes]], counts: SignatureCounts) -> None:
    """Re-sign plain records by compare-and-swap, and count them. Those that keep changing are noted as unfinished."""

    def count_resigned(resigned_count: int) -> None:
        counts.fallback += resigned_count

    for _ in range(_ATTEMPTS_MAX):
        results = write_all(database.execute, [_resign_call(database.number, *row) for row in rows], count_resigned)
        # A failed swap returns the key's current record, or None if it is gone. That record may still be outdated,
        # because a concurrent touch changes the revision and keeps the old signature.
        changed_rows = [
            (key, current_record)
            for (key, _), (is_swapped, current_record) in zip(rows, results, strict=True)
            if not is_swapped and current_record
        ]
        if not (rows := _select_outdated_and_count_unknown(changed_rows, counts)):
            return
    counts.unfinished |= {key: _BUSY for key, _ in rows}


class _SignedItems:
    """The signed items in one hash or list, which counts as one record.

    The collection is read in portions. A cursor of ``b"0"`` marks both the start and the end, as in Redis's ``SCAN``.
    The *words* of a portion are a list's items, or a hash's fields and items in turn.
    """

    def __init__(self, database: Database, key: bytes, record: bytes) -> None:
        self._database = database
        self._key = key
        self._record = record
        self._type = COLLECTION_TYPES[record[TYPE_AT]]
        self._signing_key_indexes: set[int | None] = set()

    def count(self, counts: SignatureCounts, deadline_s: float = math.inf) -> bool:
        """Read the collection, and add it to the counts if it has outdated or unknown signatures.

        Returns False if the monotonic clock passed ``deadline_s`` first.
        """
        in_time = True
        with contextlib.suppress(CollectionChanged):  # it is gone
            for _, words in portions(self._database, self._key, self._type):
                in_time = monotonic() <= deadline_s
                if not in_time:
                    break
                self._note_signers(words)
        self._add_to(counts, is_done=True)
        return in_time

    def resign(self, counts: SignatureCounts) -> bool:
        """Re-sign the values. Returns False if some may be left, because the collection kept changing."""
        try:
            is_done = any(self._sweep() for _ in range(_SWEEPS_MAX))
        except CollectionChanged, WrongType:  # it is gone
            is_done = True
        except ConditionFailed:
            is_done = False
        self._add_to(counts, is_done=is_done)
        return is_done

    def _add_to(self, counts: SignatureCounts, *, is_done: bool) -> None:
        """Count the collection by the signing keys that were noted. It adds to ``fallback`` only if ``is_done``."""
        counts.fallback += is_done and any(self._signing_key_indexes)
        if None in self._signing_key_indexes and not self._record[FLAGS_AT] & Flag.EVICTABLE:
            counts.add_unknown(self._key)

    def _sweep(self) -> bool:
        """Re-sign the outdated items in one pass over the collection.

        Returns True if certainly none is left, and False if the caller has to make another pass.
        """
        cursor = b"0"
        revisions_seen = set[int]()
        found_no_outdated = True
        while True:
            revision, next_cursor, words = read_portion(self._database, self._key, self._type, cursor)
            revisions_seen.add(revision)
            if replacements := self._resigned_items(words):
                next_cursor = self._replace_in_portion(cursor, replacements)
                found_no_outdated = False
            if (cursor := next_cursor) == b"0":
                break
        # A pass sees every item of a hash, and of a list whose revision has stayed the same. For these, a pass without
        # outdated items proves that the work is done.
        if self._type == "hash" or (found_no_outdated and len(revisions_seen) == 1):
            return found_no_outdated
        try:  # a change to a list may move items past the cursor, so look at all of them at once
            items = self._database.execute(*collection_call(self._database.number, "lrange", [self._key, b"0", b"-1"]))
        except InvalidArgument:  # too long for one reply
            return False
        return not self._resigned_items(items)

    def _replace_in_portion(self, cursor: bytes, replacements: dict[bytes, bytes]) -> bytes:
        """Replace items in the portion at a cursor, and return the next cursor.

        The portion is read again, and written only if the collection has not changed since. ``replacements`` maps each
        old item to its new form. Signing them beforehand leaves other writers little time between the read and the
        write.

        Raises:
            ConditionFailed: the collection kept changing.
        """
        database = self._database.number
        key = self._key
        for _ in range(_ATTEMPTS_MAX):
            revision, next_cursor, words = read_portion(self._database, key, self._type, cursor)
            if self._type == "hash":
                pairs = zip(words[::2], words[1::2], strict=True)
                fields = [word for name, item in pairs if item in replacements for word in (name, replacements[item])]
                writes = [collection_call(database, "hset", [key, *fields])] if fields else []
            else:
                # A list's cursor is the index of the portion's first item.
                indexed_items = ((index, item) for index, item in enumerate(words, int(cursor)) if item in replacements)
                writes = [
                    collection_call(database, "lset", [key, b"%d" % position, replacements[item]])
                    for position, item in indexed_items
                ]
            # The first part of the result says whether the revision was unchanged, and so whether the writes
            # were applied.
            if not writes or self._database.execute("atomic", [(database, ("revision", key, revision))], writes)[0]:
                return next_cursor
        raise ConditionFailed(f"The key {key!r:.100} {_BUSY}.")

    def _resigned_items(self, words: Words) -> dict[bytes, bytes]:
        """Return the re-signed form of each item that a fallback key has signed."""
        resigned = {}
        for item, record in self._note_signers(words).items():
            resigned[item] = item_of((record[TYPE_AT], record[FLAGS_AT], resigned_payload(record)))
        return resigned

    def _note_signers(self, words: Words) -> dict[bytes, bytes]:
        """Note which keys have signed these items. Returns the record in each item that a fallback key has signed."""
        items = words[1::2] if self._type == "hash" else words  # a hash's fields and values alternate
        outdated = {}
        for item in items:
            record = record_in(item)
            if record is None or not is_signed(record):
                continue
            index = signing_key_index(record)
            self._signing_key_indexes.add(index)
            if index:  # 0 is SECRET_KEY, and None an unknown key
                outdated[item] = record
        return outdated


def _select_outdated_and_count_unknown(
    rows: list[tuple[bytes, bytes]], counts: SignatureCounts
) -> list[tuple[bytes, bytes]]:
    """Return the rows signed with a fallback key, and count those signed with an unknown one."""
    signed = [(key, record, signing_key_index(record)) for key, record in rows if is_signed(record)]
    for key, record, index in signed:
        if index is None and not record[FLAGS_AT] & Flag.EVICTABLE:
            counts.add_unknown(key)
    return [(key, record) for key, record, index in signed if index]


def _resign_call(database: int, key: bytes, record: bytes) -> Call:
    value = (record[TYPE_AT], record[FLAGS_AT] & ~int(Flag.OVERLAID), resigned_payload(record))
    return ("cas", database, unchanged(key, record), value, KEEP)


def _database_of(alias: str) -> Database | None:
    try:
        target = target_from({"using": alias})
    except UnusedStore:
        return None
    return Database(target.engine.execute, target.database)
