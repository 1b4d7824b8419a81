"""Finds the evictable records of a non-evictable alias, and makes them non-evictable.

A record keeps its flag when its alias's settings change, when it is modified in place, and when it is copied.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from time import monotonic
from typing import Final, NamedTuple

from django_keyspace.backend import DjangoRedisCache
from django_keyspace.backend.aliases import alias_config, keyspace_cache
from django_keyspace.backend.values.codec import signing_key_index
from django_keyspace.management.signatures import site_prefix
from django_keyspace.management.targets import Target
from django_keyspace.management.transfer.collection_copy import (
    CollectionChanged,
    CollectionWriter,
    is_collection,
    portions,
)
from django_keyspace.management.transfer.record_pages import Advance, Database, belongs_to_tags, is_lease, write_all
from django_keyspace.operations import KEEP, Call
from django_keyspace.store.records.record import (
    COLLECTION_TYPES,
    FLAGS_AT,
    TYPE_AT,
    Flag,
    deadline_of,
    is_signed,
    payload_of,
    unchanged,
)

_EVICTABLE: Final = int(Flag.EVICTABLE)
_ATTEMPTS_MAX: Final = 20


class Count(NamedTuple):
    """The result of a scan for evictable records.

    Attributes:
        found: how many the scan saw.
        estimate: the same, unless the scan ran out of time. It may then include records that are meant to be evictable.
    """

    found: int
    estimate: int


class EvictableRecords:
    """The evictable records among the keys of an alias.

    Attributes:
        evictable_alias: an evictable alias with the same keys, perhaps this one. Such records are then intended.
    """

    def __init__(self, alias: str, target: Target) -> None:
        self._database = Database(target.engine.execute, target.database)
        self._prefix = site_prefix(alias)
        users = [name for name, database in target.aliases().items() if database == target.database]
        caches = {name: site_prefix(name) for name in users if alias_config(name).evictable}
        self._cache_prefixes = tuple(prefix for prefix in caches.values() if prefix.startswith(self._prefix))
        if isinstance(keyspace_cache(alias), DjangoRedisCache) and not caches:
            self._prefix = b""  # the keys of its Redis client have none
        self._has_others = bool(caches)  # whether the database is known to have evictable records that do not count
        self.evictable_alias = next((name for name, prefix in caches.items() if self._prefix.startswith(prefix)), None)

    def count(self, limit_s: float) -> Count:
        """Count them, for at most ``limit_s`` seconds."""
        if self.evictable_alias or not self._count_in_database():
            return Count(0, 0)
        found = 0
        end_s = monotonic() + limit_s
        for rows in self._pages():
            found += len(rows)
            if monotonic() > end_s:
                return Count(found, found if self._has_others else self._count_in_database())
        return Count(found, found)

    def make_durable(self, advance: Advance) -> list[bytes]:
        """Rewrite the records, without losing a concurrent write. Returns the keys that kept changing."""
        busy = []
        for page in self._pages():
            rows = page
            for _ in range(_ATTEMPTS_MAX):
                changed = self._rewrite(rows, advance)
                rows = self._read_again(changed)
                if not rows:
                    break
            busy += [key for key, _ in rows]
        return busy

    def _read_again(self, keys: set[bytes]) -> list[tuple[bytes, bytes]]:
        """Return the current records of those keys that still need rewriting."""
        rows = []
        for key in keys:
            record = self._database.get(key)
            if record and self._counts(key, record):
                rows.append((key, record))
        return rows

    def _count_in_database(self) -> int:
        figures = self._database.execute("status")
        number = self._database.number
        counts = zip(figures["records_by_database"], figures["kept_records_by_database"], strict=True)
        return sum([max(records - kept, 0) for records, kept in counts][number : number + 1])

    def _pages(self) -> Iterator[list[tuple[bytes, bytes]]]:
        for page in self._database.pages(self._prefix if self._has_others else b""):
            evictable = [(key, record) for key, record in page if record[FLAGS_AT] & _EVICTABLE]
            rows = [row for row in evictable if self._counts(*row)]
            self._has_others |= len(rows) < len(evictable)
            yield rows

    def _counts(self, key: bytes, record: bytes) -> bool:
        """Return whether a record is evictable, and should become durable."""
        if not record[FLAGS_AT] & _EVICTABLE:
            return False
        if is_lease(record) or belongs_to_tags(key, record):
            return False
        if key.startswith(self._cache_prefixes) or not key.startswith(self._prefix):
            return False
        # An unreadable value is a miss while it is evictable, and would become an error.
        return not is_signed(record) or signing_key_index(record) is not None

    def _rewrite(self, rows: list[tuple[bytes, bytes]], advance: Advance) -> set[bytes]:
        """Rewrite the records that are still as they were read, and return the keys of the others."""
        calls = {key: self._call(key, record) for key, record in rows if not is_collection(record)}
        results = write_all(self._database.execute, calls.values(), advance)
        done = [key for key, (is_done, _) in zip(calls, results, strict=True) if is_done]
        writer = CollectionWriter(self._database)
        for key, record in rows:
            if type_name := COLLECTION_TYPES.get(record[TYPE_AT]):
                words = (word for _, portion in portions(self._database, key, type_name) for word in portion)
                (deadline_ms,) = deadline_of(record)
                with contextlib.suppress(CollectionChanged):
                    writer.put(key, type_name, words, 0, deadline_ms, replaces=record)
        writer.flush()
        advance(len(writer.stored))
        return {key for key, _ in rows}.difference(done, writer.stored)

    def _call(self, key: bytes, record: bytes) -> Call:
        """Return the write that makes a record durable, unless it has changed since it was read."""
        flags = record[FLAGS_AT] & ~int(Flag.EVICTABLE | Flag.OVERLAID)
        value = (record[TYPE_AT], flags, payload_of(record))
        return ("cas", self._database.number, unchanged(key, record), value, KEEP)
