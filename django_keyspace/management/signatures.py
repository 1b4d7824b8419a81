"""Finds the records that are not signed with the current ``SECRET_KEY``, and re-signs them. Nothing is unpickled."""

from __future__ import annotations

import contextlib
import math
from dataclasses import dataclass
from time import monotonic
from typing import Final

from django.core.cache.backends.base import default_key_func

from django_keyspace.aliases import keyspace_cache
from django_keyspace.backend.collections.encoding import item_of, record_in
from django_keyspace.backend.values.codec import resigned_payload, signing_key_index
from django_keyspace.exceptions import ConditionFailed
from django_keyspace.management.output.tables import counted
from django_keyspace.management.targets import Target, UnusedStore, target_from
from django_keyspace.management.transfer.collection_copy import CollectionChanged, Words, portions
from django_keyspace.management.transfer.record_pages import Database, write_all
from django_keyspace.operations import KEEP, Call
from django_keyspace.operations.collections import collection_call
from django_keyspace.store.record import COLLECTION_TYPES, Flag, is_signed, unchanged

UNKNOWN_KEY_REMEDY: Final = "Add the old key to SECRET_KEY_FALLBACKS, then run manage.py keyspace_resign."
_PASSES_MAX: Final = 20


@dataclass(slots=True)
class SignatureCounts:
    """The result of a scan for signatures.

    Attributes:
        fallback: records signed with a key in ``SECRET_KEY_FALLBACKS``.
        unknown: non-evictable records signed with a key that the site does not have.
        is_complete: False if the scan ran out of time.
    """

    fallback: int = 0
    unknown: int = 0
    is_complete: bool = True

    def unknown_sentence(self, alias: str | None) -> str:
        """Return a sentence about the unreadable records of an alias, or of a whole store."""
        reader = f"CACHES[{alias!r}]" if alias else "This site"
        return f"{reader} cannot read {counted(self.unknown, 'record')} signed with an unknown SECRET_KEY."


def count_signatures(alias: str, limit_s: float = math.inf) -> SignatureCounts:
    """Count the outdated signatures among an alias's non-evictable records. A pure cache is not scanned."""
    counts, end_s = SignatureCounts(), monotonic() + limit_s
    database = _database_of(alias)
    if database is None or not any(database.execute("status")["kept_records_by_database"][database.number :][:1]):
        return counts
    for rows in database.pages(_site_prefix(alias)):
        if monotonic() > end_s:
            counts.is_complete = False
            break
        kept = [row for row in rows if not row[1][1] & Flag.EVICTABLE]
        counts.fallback += len(_outdated(kept, counts))
        for key, record in kept:
            _resign_items(database, key, record, counts, dry_run=True, end_s=end_s)
    return counts


def resign(alias: str, *, dry_run: bool = False) -> SignatureCounts:
    """Sign every record of an alias that depends on a fallback key with ``SECRET_KEY``. Concurrent writes are kept."""
    counts = SignatureCounts()
    if (database := _database_of(alias)) is not None:
        _resign(database, _site_prefix(alias), counts, dry_run)
    return counts


def resign_store(target: Target, *, dry_run: bool = False) -> SignatureCounts:
    """Like :func:`resign`, for all keys of a store, or of the database that its location names."""
    counts = SignatureCounts()
    for number in [target.database] if target.names_database else range(len(target.record_counts())):
        _resign(Database(target.engine.execute, number), b"", counts, dry_run)
    return counts


def _resign(database: Database, prefix: bytes, counts: SignatureCounts, dry_run: bool) -> None:
    for page in database.pages(prefix):
        rows = _outdated(page, counts)
        counts.fallback += len(rows)
        while rows and not dry_run:
            results = write_all(database.execute, [_resign_call(database.number, *row) for row in rows])
            # A concurrent touch changes the revision and keeps the old signature.
            changed = [(key, now) for (key, _), (done, now) in zip(rows, results, strict=True) if not done and now]
            rows = _outdated(changed, counts)
        for key, record in page:
            _resign_items(database, key, record, counts, dry_run=dry_run)


def _resign_items(
    database: Database, key: bytes, record: bytes, counts: SignatureCounts, *, dry_run: bool, end_s: float = math.inf
) -> None:
    """Re-sign the values of a hash or a list, which counts as one record. Raises ConditionFailed if it keeps changing."""
    type_name, signers = COLLECTION_TYPES.get(record[0]), set[int | None]()
    if type_name not in ("hash", "list"):
        return
    for _ in range(_PASSES_MAX):
        revisions, is_done, position = set[int](), True, 0
        with contextlib.suppress(CollectionChanged):  # it is gone
            for revision, words in portions(database, key, type_name):
                if monotonic() > end_s:
                    counts.is_complete = False
                    break
                revisions.add(revision)
                if type_name == "hash":
                    writes = _item_writes(database.number, "hset", key, words[::2], words[1::2], signers)
                else:
                    places = [b"%d" % index for index in range(position, position + len(words))]
                    writes = _item_writes(database.number, "lset", key, places, words, signers)
                    position += len(words)
                if writes and not dry_run:
                    database.execute("atomic", [(database.number, ("revision", key, revision))], writes)
                    is_done = False
        # Only a pass without writes proves success. A change to a list may move items past the cursor.
        if dry_run or (is_done and (type_name == "hash" or len(revisions) <= 1)):
            counts.fallback += any(signers)
            counts.unknown += None in signers and not record[1] & Flag.EVICTABLE
            return
    raise ConditionFailed(f"The {type_name} {key!r:.100} kept changing. Pause its writers, and run the command again.")


def _item_writes(
    database: int, command: str, key: bytes, places: Words, items: Words, signers: set[int | None]
) -> list[Call]:
    """Return the writes for the items that a fallback key has signed. Adds the index of each item's key to ``signers``."""
    writes = []
    for place, item in zip(places, items, strict=True):
        record = record_in(item)
        if record is not None and is_signed(record):
            signers.add(index := signing_key_index(record))
            if index:
                resigned = item_of((record[0], record[1], resigned_payload(record)))
                writes.append(collection_call(database, command, [key, place, resigned]))
    return writes


def _outdated(rows: list[tuple[bytes, bytes]], counts: SignatureCounts) -> list[tuple[bytes, bytes]]:
    """Return the rows signed with a fallback key, and count those signed with an unknown one."""
    signed = [(key, record, signing_key_index(record)) for key, record in rows if is_signed(record)]
    counts.unknown += sum(index is None and not record[1] & Flag.EVICTABLE for _, record, index in signed)
    return [(key, record) for key, record, index in signed if index]


def _resign_call(database: int, key: bytes, record: bytes) -> Call:
    value = (record[0], record[1] & ~int(Flag.OVERLAID), resigned_payload(record))
    return ("cas", database, unchanged(key, record), value, KEEP)


def _database_of(alias: str) -> Database | None:
    try:
        target = target_from({"using": alias})
    except UnusedStore:
        return None
    return Database(target.engine.execute, target.database)


def _site_prefix(alias: str) -> bytes:
    """Return the prefix of the alias's keys in all versions. Other prefixes may belong to sites with other secrets."""
    cache = keyspace_cache(alias)
    return f"{cache.key_prefix}:".encode() if cache.key_func is default_key_func and not cache._makes_keys else b""
