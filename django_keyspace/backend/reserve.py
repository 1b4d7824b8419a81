"""The reserve: records that only take up room in a store, so that workers can drain it once it is full.

A full store refuses every write but a deletion, and taking a job is a write. So senders store a job only while the
reserve exists, and workers delete the reserve when they need its room. Celery's broker and the task backend each have one.
"""

import os
from collections.abc import Iterable, Mapping
from typing import Final

from django_keyspace.backend.aliases import keyspace_cache
from django_keyspace.store.records.record import ValueType

RESERVE_BYTES: Final = 128 * 1024
MARGIN_BYTES: Final = 32 * 1024
"""The part of the reserve that the jobs of running tasks leave free, so that workers can still take them."""


def filler(size_bytes: int) -> bytes:
    """Return the value of a record of the reserve. It is random, so that it cannot be compressed."""
    return os.urandom(size_bytes)


class Reserve:
    """Writes and deletes the records of a reserve at once, even while the site has an atomic block open."""

    def __init__(self, alias: str) -> None:
        self._cache = keyspace_cache(alias)
        self._execute = self._cache._alias_state.safe_engine.execute

    def exists(self, key: str) -> bool:
        """Return whether a record exists, without downloading it."""
        return bool(self._execute("exists", self._cache._database, self._cache._key(key, None)))

    def fill(self, sizes_bytes: Mapping[str, int]) -> None:
        """Write some records, given by key and size. Raises NoSpace, and writes none, unless all fit."""
        size_max = self._cache._alias_state.config.store.value_bytes_max
        pairs = [
            (self._cache._key(key, None), (int(ValueType.BYTES), 0, filler(min(size, size_max))))
            for key, size in sizes_bytes.items()
        ]
        self._execute("set_many", self._cache._database, pairs, None)

    def release(self, keys: Iterable[str]) -> bool:
        """Delete some records. Returns whether any existed."""
        stored_keys = [self._cache._key(key, None) for key in keys]
        return bool(self._execute("delete_many", self._cache._database, stored_keys))
