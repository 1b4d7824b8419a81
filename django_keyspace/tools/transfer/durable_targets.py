"""Makes the records non-evictable that a copy or a restore writes into a durable alias."""

from collections.abc import Iterator
from dataclasses import dataclass

from django_keyspace.backend.aliases import alias_config
from django_keyspace.backend.writes.durable_writer import durable_flags, should_become_durable
from django_keyspace.store.records.record import FLAGS_AT
from django_keyspace.tools.targets import Target, site_prefix
from django_keyspace.tools.transfer.record_pages import Database


@dataclass(frozen=True, slots=True)
class _DurableView(Database):
    """A copy's source, whose records have the flags that they are to get in a durable alias.

    Attributes:
        cache_prefixes: those of the evictable aliases that share the target's database. Their keys stay as they are.
    """

    cache_prefixes: tuple[bytes, ...]

    def get(self, key: bytes) -> bytes | None:
        record = Database.get(self, key)
        return record and self._as_in_target(key, record)

    def pages(self, prefix: bytes = b"") -> Iterator[list[tuple[bytes, bytes]]]:
        for rows in Database.pages(self, prefix):
            yield [(key, self._as_in_target(key, record)) for key, record in rows]

    def _as_in_target(self, key: bytes, record: bytes) -> bytes:
        if key.startswith(self.cache_prefixes) or not should_become_durable(key, record):
            return record
        return record[:FLAGS_AT] + bytes([durable_flags(record)]) + record[FLAGS_AT + 1 :]


def as_source_for(source: Database, target: Target, target_database: int) -> Database:
    """Return the database from which a copy reads: a view without evictable records if a durable alias uses the target."""
    aliases = [alias for alias, database in target.aliases().items() if database == target_database]
    caches = [alias for alias in aliases if alias_config(alias).evictable]
    if len(caches) == len(aliases):
        return source
    return _DurableView(source.execute, source.number, tuple(map(site_prefix, caches)))
