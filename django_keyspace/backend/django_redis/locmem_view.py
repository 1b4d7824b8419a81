"""Serves helpers that take every cache with a ``_cache`` attribute for a ``LocMemCache``, and use it as that cache's dict."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from django_keyspace.backend.django_redis.errors import redis_errors
from django_keyspace.backend.values.codec import dump_pickle
from django_keyspace.operations import Call
from django_keyspace.operations.long_keys import stored_key
from django_keyspace.operations.range_scans import RangeScan
from django_keyspace.store.records.record import COLLECTION_TYPES, TYPE_AT

if TYPE_CHECKING:
    from django_keyspace.backend.django_redis.cache import DjangoRedisCache


class MadeKey(str):
    """A listed key that has its prefix and version already. Helpers pass it to the cache's methods, which add nothing to it."""

    __slots__ = ()

    def stored(self) -> bytes:
        """Return the key of the record."""
        return _stored(self)

    def __reduce__(self) -> tuple[type[str], tuple[str]]:
        """Pickle it as plain text, so that no stored value names this class."""
        return str, (str(self),)


class LocMemView:
    """Maps the results of ``make_key`` to pickles, as the dict of ``LocMemCache`` does.

    It lists the records that ``cache.keys("*")`` lists. Those with another prefix may belong to another site.
    """

    def __init__(self, cache: DjangoRedisCache) -> None:
        self._backend = cache

    def keys(self) -> list[str]:
        """Return the keys, with their prefix and version."""
        pattern = self._backend._pattern("*", None)
        scan = RangeScan(self._backend._database, pattern.prefix)
        stored_keys: list[bytes] = []
        for call in scan:
            page = scan.take(self._execute(call))
            stored_keys += pattern.names(page)
        return [MadeKey(key.decode(errors="surrogateescape")) for key in stored_keys]

    def copy(self) -> dict[str, bytes]:
        """Return a dict of the keys and their pickles."""
        pickles = {name: self._pickle(name) for name in self.keys()}
        return {name: pickle for name, pickle in pickles.items() if pickle is not None}

    def items(self) -> list[tuple[str, bytes]]:
        """Return the keys with their pickles."""
        return list(self.copy().items())

    def values(self) -> list[bytes]:
        """Return the pickles."""
        return list(self.copy().values())

    def pop(self, name: str, default: object = None) -> object:
        """Delete a key, and return its pickle or ``default``."""
        pickle = self._pickle(name)
        del self[name]
        return default if pickle is None else pickle

    def clear(self) -> None:
        """Clear the cache."""
        self._backend.clear()

    def __iter__(self) -> Iterator[str]:
        return iter(self.keys())

    def __len__(self) -> int:
        return len(self.keys())

    def __bool__(self) -> bool:
        """Return True even for an empty cache, since code may test the attribute before it asks for the Redis client."""
        return True

    def __contains__(self, name: object) -> bool:
        if not isinstance(name, str) or not name:
            return False
        return not self._backend._alias_state.codec.counts_as_missing(self._record(name))

    def __getitem__(self, name: str) -> bytes:
        pickle = self._pickle(name)
        if pickle is None:
            raise KeyError(name)
        return pickle

    def __delitem__(self, name: str) -> None:
        """Delete a key. A missing one is no error: it may have expired since it was listed."""
        self._execute(("delete", self._backend._database, _stored(name)))

    def _pickle(self, name: str) -> bytes | None:
        """Return a pickle of what ``cache.get`` would return, or None if the key has no record."""
        record = self._record(name)
        if record is None:
            return None
        is_collection = record[TYPE_AT] in COLLECTION_TYPES  # it must not end a loop over all keys
        return dump_pickle(None if is_collection else self._backend._value(name, record, None))

    def _record(self, name: str) -> bytes | None:
        record: bytes | None = self._execute(("get", self._backend._database, _stored(name)))
        return record

    def _execute(self, call: Call) -> Any:
        with redis_errors():
            return self._backend._execute(call)


def _stored(name: str) -> bytes:
    return stored_key(name.encode(errors="surrogateescape"))
