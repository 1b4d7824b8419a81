"""Finds the evictable records of a non-evictable alias, and makes them non-evictable.

A record keeps its flag when its alias's settings change, until the alias writes it.
"""

from collections.abc import Iterator, Mapping
from time import monotonic
from typing import Any, Final, NamedTuple

from django_keyspace.backend import DjangoRedisCache
from django_keyspace.backend.aliases import alias_config, keyspace_cache
from django_keyspace.backend.writes.durable_writer import make_durable_call, should_become_durable
from django_keyspace.store.records.record import (
    FLAGS_AT,
    Flag,
)
from django_keyspace.tools.targets import Target, site_prefix
from django_keyspace.tools.transfer.record_pages import Advance, Database, write_all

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

    Some evictable records in its database are *exempt*, and stay as they are: locks, the records of tags, the keys of
    other aliases, and values that the site cannot read.

    Attributes:
        evictable_alias: an evictable alias with the same keys, perhaps this one. Such records are then intended.
    """

    def __init__(self, alias: str, target: Target) -> None:
        """Find the alias's key prefix, and those of the evictable aliases that share its database."""
        self._database = Database(target.engine.execute, target.database)
        self._prefix = site_prefix(alias)
        evictable_prefixes = _evictable_prefixes(target)
        # An evictable alias may have its keys among those of this alias, under a longer prefix.
        self._exempt_prefixes = tuple(
            prefix for prefix in evictable_prefixes.values() if prefix.startswith(self._prefix)
        )
        # Keys written through this backend's Redis client have no prefix. So the whole database counts as the alias's,
        # unless an evictable alias uses it too.
        if isinstance(keyspace_cache(alias), DjangoRedisCache) and not evictable_prefixes:
            self._prefix = b""
        # A scan may find exempt records later. With any, count() cannot take its estimate from the store's statistics.
        self._has_exempt_records = bool(evictable_prefixes)
        # An alias has the same keys if its prefix covers all keys of this one.
        self.evictable_alias = next(
            (name for name, prefix in evictable_prefixes.items() if self._prefix.startswith(prefix)), None
        )

    def count(self, limit_s: float) -> Count:
        """Count the records that need rewriting, for at most ``limit_s`` seconds."""
        if self.evictable_alias or not self._count_in_database():
            return Count(0, 0)
        scanned = 0
        deadline_s = monotonic() + limit_s
        for rows in self._pages_to_rewrite():
            scanned += len(rows)
            if monotonic() > deadline_s:
                # The database's own count is a fair estimate, unless it is known to include exempt records.
                return Count(scanned, scanned if self._has_exempt_records else self._count_in_database())
        return Count(scanned, scanned)

    def make_durable(self, advance: Advance) -> list[bytes]:
        """Rewrite the records as non-evictable ones, and return the keys that kept changing.

        A record that the site writes meanwhile is read again and retried, so that no write is lost. ``advance`` is
        called with the number of records rewritten.
        """
        busy_keys = []
        for page in self._pages_to_rewrite():
            rows = page
            for _ in range(_ATTEMPTS_MAX):
                changed_keys = self._rewrite(rows, advance)
                rows = self._read_again(changed_keys)
                if not rows:
                    break
            busy_keys += [key for key, _ in rows]
        return busy_keys

    def _read_again(self, keys: set[bytes]) -> list[tuple[bytes, bytes]]:
        """Return the current records of those keys that still need rewriting."""
        rows = []
        for key in keys:
            record = self._database.get(key)
            if record and self._needs_rewrite(key, record):
                rows.append((key, record))
        return rows

    def _count_in_database(self) -> int:
        """Return the number of evictable records in the database by its statistics, which include exempt ones."""
        status = self._database.execute("status")
        number = self._database.number
        counts = zip(status["records_by_database"], status["kept_records_by_database"], strict=True)
        return sum([max(records - non_evictable, 0) for records, non_evictable in counts][number : number + 1])

    def _pages_to_rewrite(self) -> Iterator[list[tuple[bytes, bytes]]]:
        """Yield the rows of each page that need rewriting, and note whether there are exempt records."""
        # Unless exempt records are known, scan beyond the prefix too, so that count() learns of those outside it.
        for page in self._database.pages(self._prefix if self._has_exempt_records else b""):
            evictable = [(key, record) for key, record in page if record[FLAGS_AT] & _EVICTABLE]
            rows = [row for row in evictable if self._needs_rewrite(*row)]
            self._has_exempt_records |= len(rows) < len(evictable)
            yield rows

    def _needs_rewrite(self, key: bytes, record: bytes) -> bool:
        """Return whether a record is evictable, and should become durable."""
        if key.startswith(self._exempt_prefixes) or not key.startswith(self._prefix):
            return False
        return should_become_durable(key, record)

    def _rewrite(self, rows: list[tuple[bytes, bytes]], advance: Advance) -> set[bytes]:
        """Make the records non-evictable that are still as they were read, and return the keys of the others."""
        calls = [make_durable_call(self._database.number, key, record) for key, record in rows]
        results = write_all(self._database.execute, calls, advance)
        return {key for (key, _), (is_swapped, _) in zip(rows, results, strict=True) if not is_swapped}


class EvictableClientKeys(EvictableRecords):
    """The evictable records of Redis clients in the database of a cache: those outside the prefix of every cache there.

    Attributes:
        evictable_alias: a cache whose keys have no known prefix, so that they cannot be told from the clients' keys.
    """

    def __init__(self, target: Target) -> None:
        prefixes = _evictable_prefixes(target)
        self._database = Database(target.engine.execute, target.database)
        self._prefix = b""
        self._exempt_prefixes = tuple(prefixes.values())
        self._has_exempt_records = True
        self.evictable_alias = next((name for name, prefix in prefixes.items() if not prefix), None)


def has_room_to_rewrite(status: Mapping[str, Any]) -> bool:
    """Return whether the store with this status is at most half full, so that rewriting its records evicts none.

    A collection exists twice for a moment, and a value that was stored in pieces then takes whole pages.
    """
    return not 0 < status["max_bytes"] < 2 * status["used_bytes"]


def _evictable_prefixes(target: Target) -> dict[str, bytes]:
    """Return the key prefix of each evictable alias in the target's database."""
    aliases = [name for name, database in target.aliases().items() if database == target.database]
    return {name: site_prefix(name) for name in aliases if alias_config(name).evictable}
