"""Puts records into a place, and reads back all that a call has left there."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

from django_keyspace.backend import KeyspaceCache
from django_keyspace.store.records.record import COLLECTION_TYPES, TYPE_AT
from tests.contract.engines import Place
from tests.support.aliases import DATABASE

PREFIX = "p"
VERSION = 0
"""A false one, which code must not take for a missing argument."""
SLACK_S = 120
"""No test runs longer than this."""


@dataclass(frozen=True, eq=False)
class About:  # noqa: PLW1641 - it equals many numbers, so it has no hash
    """Equals a time that was ``most`` when the test began."""

    most: float
    per_second: int = 1

    def __eq__(self, other: object) -> bool:
        return isinstance(other, int | float) and self.most - SLACK_S * self.per_second < other <= self.most


class Hash(dict[str, Any]):
    """Stands for a hash, as the next classes do for the other collections."""


class Set(frozenset[Any]):
    def __repr__(self) -> str:
        # It is part of tests' names, on which all workers must agree. The order of a set differs between processes.
        return f"Set({sorted(self)})"


class Scores(dict[Any, float]):
    pass


class List(list[Any]):
    pass


class Record(NamedTuple):
    value: Any
    timeout: Any


State = dict[str, Record]
"""By key. A key of another version than ``VERSION`` is written as ``1:k``."""

_READERS: dict[str, Callable[[KeyspaceCache, str], Any]] = {
    "hash": lambda cache, key: Hash(cache.hgetall(key)),
    "set": lambda cache, key: Set(cache.smembers(key)),
    "zset": lambda cache, key: Scores(cache.zrange(key, 0, -1, withscores=True)),
    "list": lambda cache, key: List(cache.lrange(key, 0, -1)),
}
_ABSENT = object()


def whole_key(key: str, prefix: str, version: int) -> str:
    return key


class Records:
    """The tests' database of a place, seen through caches that no test is about."""

    def __init__(self, place: Place) -> None:
        self.place = place
        params = {"KEY_PREFIX": PREFIX, "VERSION": VERSION}
        self.cache = place.cache(params=params, consistency="safe")
        self.json_cache = place.cache(params=params, consistency="safe", serializer="json")
        self._by_whole_key = place.cache(params={"KEY_FUNCTION": whole_key}, consistency="safe")

    def put(self, state: State, **options: Any) -> None:
        """Replace all records."""
        self.place.engine.execute("clear", DATABASE, True)
        for key, (value, timeout) in state.items():
            if not isinstance(value, Hash | Set | Scores | List):
                version, _, name = key.rpartition(":")
                self.cache.set(name, value, timeout, version or None, **options)
                continue
            if isinstance(value, Hash):
                self.cache.hset(key, mapping=value)
            elif isinstance(value, Set):
                self.cache.sadd(key, *value)
            elif isinstance(value, Scores):
                self.cache.zadd(key, value)
            else:
                self.cache.rpush(key, *value)
            self.cache.touch(key, timeout)

    def stored(self, prefix: bytes = b"") -> dict[bytes, bytes]:
        """Return the records as the store has them."""
        rows, _ = self.place.engine.execute("list", DATABASE, prefix, b"", False, True, 1000, True)
        return dict(rows)

    def left(self) -> State:
        """Return the values and timeouts of all versions, without those that count as missing."""
        state = {}
        for stored_key, record in self.stored(f"{PREFIX}:".encode()).items():
            key = stored_key.decode()
            if record[TYPE_AT] in COLLECTION_TYPES:
                value = _READERS[COLLECTION_TYPES[record[TYPE_AT]]](self._by_whole_key, key)
            else:
                value = self._by_whole_key.get(key, _ABSENT)
            if value is not _ABSENT:
                name = key.removeprefix(f"{PREFIX}:").removeprefix(f"{VERSION}:")
                state[name] = Record(value, self._by_whole_key.ttl(key))
        return state


def typed(value: Any) -> Any:
    """Return something that tells 1, 1.0 and True apart when it is compared."""
    return (type(value), value) if isinstance(value, bool | int | float) else value


def comparable(state: State, *, is_expected: bool = False) -> dict[str, Any]:
    """Return a state for ``==``. The timeouts of an expected state allow for the time that the test takes."""
    compared = {}
    for key, (value, timeout) in state.items():
        if is_expected and timeout is not None:
            timeout = About(timeout)
        compared[key] = (typed(value), timeout)
    return compared
