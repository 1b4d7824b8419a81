"""Names and arguments of django-redis on ``KeyspaceCache``. ``DjangoRedisCache`` has django-redis' behaviour as well.

Methods that cannot exist here are not silently missing: using one raises an error that names the replacement.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from datetime import datetime, timedelta
from typing import Any, Final

from django_keyspace.backend.locks import WAIT_S_DEFAULT, Lock
from django_keyspace.backend.mixins.scans import ListingMethods
from django_keyspace.backend.single_flight import FlightMethods
from django_keyspace.backend.timeouts import duration_ms
from django_keyspace.backend.twins import twins
from django_keyspace.backend.waiting_steps import LEASE_S_DEFAULT
from django_keyspace.operations.steps import Steps


class RedisNames(ListingMethods, FlightMethods):
    """Mixed into :class:`~django_keyspace.backend.cache.KeyspaceCache`."""

    def lock(
        self,
        name: str,
        timeout: Any = LEASE_S_DEFAULT,
        wait: Any = WAIT_S_DEFAULT,
        version: Any = None,
        *,
        blocking: bool = True,
        blocking_timeout: Any = None,
        sleep: Any = None,
        thread_local: Any = None,
    ) -> Lock:
        """Return a lease lock: ``with cache.lock("job", timeout=30) as lease: ... lease.token``, or ``async with``.

        Arguments:
            name: the name that all users of the lock share.
            timeout: seconds until the lease ends by itself.
            wait: seconds to wait for the lock.
            version: as for keys.
            blocking: False does not wait.
            blocking_timeout: django-redis's name for ``wait``.
            sleep: seconds between attempts. By default the pauses grow from 1 to 100 ms.
            thread_local: True lets threads share the lock object: each sees only its own acquisition.
        Returns:
            A :class:`~django_keyspace.backend.locks.Lock` that is not acquired yet.
        """
        if blocking_timeout is not None:
            wait = blocking_timeout
        return Lock(
            self._as_cache(),
            name,
            timeout,
            wait,
            version,
            blocking=blocking,
            sleep=sleep,
            thread_local=bool(thread_local),
        )

    def iter_keys(self, pattern: str = "*", version: Any = None, *, itersize: int | None = None) -> Iterator[str]:
        """Yield the keys that match a glob pattern, in byte order, page by page; ``news:*`` looks at ``news:`` keys only.

        Keys that come or go meanwhile may or may not be seen. No transaction is held while the caller works. ``itersize`` has no
        effect: pages have a fixed size.
        """
        return super().iter_keys(pattern, version)

    async def aiter_keys(
        self, pattern: str = "*", version: Any = None, *, itersize: int | None = None
    ) -> AsyncIterator[str]:
        """Yield what :meth:`iter_keys` yields, without blocking the event loop."""
        async for key in super().aiter_keys(pattern, version):
            yield key

    def _delete_pattern(self, pattern: str, version: Any = None, *, itersize: int | None = None) -> Steps[int]:
        """Delete the keys that match a glob pattern, up to 1,000 at a time. Returns their number.

        A pattern that is a literal and one ``*`` at its end is a :meth:`prune`. ``itersize`` has no effect.
        """
        return (yield from super()._delete_pattern(pattern, version))

    delete_pattern, adelete_pattern = twins(_delete_pattern)

    def _pexpire(self, key: Any, timeout: int | timedelta | None, version: Any = None) -> Steps[bool]:
        """Set the timeout of a key, in milliseconds. Returns True if the key exists."""
        was_there: bool = yield "touch", self._database, self._key(key, version), self._expire(duration_ms(timeout))
        return was_there

    pexpire, apexpire = twins(_pexpire)

    def _pexpire_at(self, key: Any, when: datetime | int, version: Any = None) -> Steps[bool]:
        """Let a key expire at a datetime, or at a number of milliseconds since the epoch. Returns True if the key exists."""
        moment = when / 1000 if type(when) is int else when
        was_there: bool = yield "touch", self._database, self._key(key, version), self._deadline(moment)
        return was_there

    pexpire_at, apexpire_at = twins(_pexpire_at)


class Replaced:
    """A name of django-redis that the cache does not have. Looking it up on a cache raises an error with the replacement.

    Arguments:
        remedy: the error's text, which says what to use instead.
    """

    def __init__(self, remedy: str) -> None:
        self._remedy = remedy

    def __get__(self, instance: object, owner: type) -> Replaced:
        if instance is None:
            return self
        raise AttributeError(self._remedy)


_SCRIPT: Final = (
    "This cache has no {0}. Use cache.script({1!r}, ...), a function of the Lua library (docs/scripts.md), "
    "or store a {2} as one value."
)
_SORTED: Final = (
    "This cache has no {0}. Use a key-value model with an index on the score: from django_keyspace import kv."
)
_HASHES: Final = {"hset": "hset", "hdel": "hdel", "hlen": "hlen", "hkeys": "hgetall", "hexists": "hcontains"}
_SETS: Final = {
    **{name: name for name in ("sadd", "scard", "sdiff", "sinter", "sismember", "smembers", "spop", "srem", "sunion")},
    "smismember": "sismember",
    "sscan": "smembers",
    "sscan_iter": "smembers",
    "srandmember": "smembers",
    "smove": "srem",
    "sdiffstore": "sdiff",
    "sinterstore": "sinter",
    "sunionstore": "sunion",
}
_SORTED_SETS: Final = (
    "zadd", "zcard", "zcount", "zincrby", "zpopmax", "zpopmin", "zrange", "zrangebyscore", "zrank", "zrem", "zremrangebyscore",
    "zrevrange", "zrevrangebyscore", "zscore",
)  # fmt: skip
REPLACED: Final[dict[str, Replaced]] = {
    **{name: Replaced(_SCRIPT.format(name, function, "dict")) for name, function in _HASHES.items()},
    **{name: Replaced(_SCRIPT.format(name, function, "set")) for name, function in _SETS.items()},
    **{name: Replaced(_SORTED.format(name)) for name in _SORTED_SETS},
    "client": Replaced(
        "This cache has no client, since it needs no Redis. cache.batch() and cache.atomic() do what pipelines do."
    ),
}
"""The names of django-redis that have no counterpart, with what to use instead."""
