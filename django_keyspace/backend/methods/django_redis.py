"""The methods that the cache has under django-redis' names: expiry and patterns.

Their arguments and results follow the rest of the cache. ``backend/django_redis/`` has the subclass that follows django-redis.

A method ``_name`` is a generator that yields operations and receives their results. ``twins`` makes the public sync and async
methods from it. A scan yields the operation for each page of a range, and its ``take`` returns the rows in the result.
"""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Iterator
from datetime import datetime, timedelta
from typing import Any, Final

from django_keyspace._utils.units import plain_number
from django_keyspace.backend.arguments.patterns import KeyMatcher, parse_glob
from django_keyspace.backend.arguments.timeouts import (
    Timeout,
    duration_ms,
    seconds_of_moment_ms,
)
from django_keyspace.backend.guarded_reads import refuse_listing
from django_keyspace.backend.methods.base import CacheMethods
from django_keyspace.backend.sync_async.twins import twins
from django_keyspace.operations import ops
from django_keyspace.operations.range_scans import RangeScan
from django_keyspace.operations.steps import Steps


class DjangoRedisMethods(CacheMethods):
    """The methods of ``KeyspaceCache`` that come from django-redis."""

    # ------------------------------------------------------------------------------------------- expiry

    def _ttl(self, key: Any, version: Any = None) -> Steps[float | None]:
        """Return the seconds until a key expires: None if it never does, 0 if it is missing.

        Example:
            cache.set("city", "Rome", 3600)
            round(cache.ttl("city") / 60)  # -> 60
            cache.ttl("river")  # -> 0
        """
        left_ms = yield from ops.ttl(self._database, self._key(key, version))
        if left_ms is None:  # the key is missing
            return 0
        return None if left_ms < 0 else left_ms / 1000

    ttl, attl = twins(_ttl)

    def _pttl(self, key: Any, version: Any = None) -> Steps[int | None]:
        """Return the whole milliseconds left: None without expiry, 0 for a missing key."""
        left_ms = yield from ops.ttl(self._database, self._key(key, version))
        if left_ms is None:
            return 0
        return None if left_ms < 0 else left_ms

    pttl, apttl = twins(_pttl)

    def _expire_key(self, key: Any, timeout: Timeout, version: Any = None) -> Steps[bool]:
        """Set a key's timeout. Returns True if the key exists."""
        return (yield from ops.touch(self._database, self._key(key, version), self._expire(timeout)))

    expire, aexpire = twins(_expire_key)

    def _pexpire(self, key: Any, timeout: int | timedelta | None, version: Any = None) -> Steps[bool]:
        """Set the timeout of a key, in milliseconds. Returns True if the key exists."""
        return (yield from ops.touch(self._database, self._key(key, version), self._expire(duration_ms(timeout))))

    pexpire, apexpire = twins(_pexpire)

    def _expire_at(self, key: Any, when: datetime | float, version: Any = None) -> Steps[bool]:
        """Let a key expire at a datetime or a Unix time. Returns True if the key exists.

        A naive datetime is taken to be in Django's current time zone.

        Example:
            cache.set("offer", "2 for 1")
            cache.expire_at("offer", 4102444800)  # -> True
        """
        return (yield from ops.touch(self._database, self._key(key, version), self._deadline(when)))

    expire_at, aexpire_at = twins(_expire_at)

    def _pexpire_at(self, key: Any, when: datetime | int, version: Any = None) -> Steps[bool]:
        """Let a key expire at a datetime, or at a number of milliseconds since the epoch. Returns True if the key exists."""
        when = plain_number(when)
        moment = seconds_of_moment_ms(when) if type(when) is int else when
        return (yield from ops.touch(self._database, self._key(key, version), self._deadline(moment)))

    pexpire_at, apexpire_at = twins(_pexpire_at)

    def _persist(self, key: Any, version: Any = None) -> Steps[bool]:
        """Remove a key's timeout. Returns True if the key exists."""
        return (yield from ops.touch(self._database, self._key(key, version), self._expire(None)))

    persist, apersist = twins(_persist)

    # ------------------------------------------------------------------------------------------- patterns

    def keys(self, pattern: str = "*", version: Any = None) -> list[str]:
        """Return the keys that match a glob pattern, in byte order."""
        return list(self.iter_keys(pattern, version))

    async def akeys(self, pattern: str = "*", version: Any = None) -> list[str]:
        """Async version of :meth:`keys`."""
        return [key async for key in self.aiter_keys(pattern, version)]

    def iter_keys(self, pattern: str = "*", version: Any = None, *, itersize: int | None = None) -> Iterator[str]:
        """Yield the keys that match a glob pattern, in byte order, page by page.

        A pattern may contain ``*``, ``?``, ``[...]``, and ``[^...]`` or ``[!...]``. A backslash makes the next character
        literal. The pattern is case-sensitive, and must match the whole key.
        ``news:*`` reads only keys with the prefix ``news:``, but ``*:news`` has to read all keys.

        Keys that are added or deleted meanwhile may or may not be seen. No transaction is held while the caller works.
        ``itersize`` has no effect: pages have a fixed size.

        Example:
            cache.set_many({"news:de": 1, "news:en": 2, "shop:en": 3})
            list(cache.iter_keys("*:en"))  # -> ['news:en', 'shop:en']
        """
        prefix, matches = parse_glob(pattern)
        refuse_listing(self)
        scan = RangeScan(self._database, self._prefix_key(prefix, version))
        to_user_key = self._key_reverser(version)
        for call in scan:
            for key in scan.take(self._execute(call)):
                if matches(user_key := to_user_key(key)):
                    yield user_key

    async def aiter_keys(
        self, pattern: str = "*", version: Any = None, *, itersize: int | None = None
    ) -> AsyncIterator[str]:
        """Async version of :meth:`iter_keys`."""
        prefix, matches = parse_glob(pattern)
        refuse_listing(self)
        scan = RangeScan(self._database, self._prefix_key(prefix, version))
        to_user_key = self._key_reverser(version)
        for call in scan:
            for key in scan.take(await self._aexecute(call)):
                if matches(user_key := to_user_key(key)):
                    yield user_key

    def _delete_pattern(self, pattern: str, version: Any = None, *, itersize: int | None = None) -> Steps[int]:
        """Delete the keys that match a pattern of :meth:`iter_keys`, up to 1,000 at a time. Returns their number.

        A pattern such as ``news:*``, which only names a prefix, works like :meth:`prune`. ``itersize`` has no effect.

        Example:
            cache.set_many({"news:de": 1, "news:en": 2, "shop:en": 3})
            cache.delete_pattern("*:en")  # -> 2
        """
        prefix, matches = parse_glob(pattern)
        if pattern == f"{prefix}*":
            return (yield from self._prune(prefix, version))
        to_user_key = self._key_reverser(version)
        matcher = KeyMatcher(pattern, lambda key: matches(to_user_key(key)))
        return (yield from self._delete_matching(self._prefix_key(prefix, version), matcher))

    delete_pattern, adelete_pattern = twins(_delete_pattern)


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
        raise _error_for_caller(self._remedy)


def _error_for_caller(remedy: str) -> Exception:
    """Return an AttributeError, except for django-redis, which would replace it with an error without the remedy."""
    is_django_redis = sys._getframe(2).f_globals.get("__name__") == "django_redis"
    return NotImplementedError(remedy) if is_django_redis else AttributeError(remedy)


_NO_CLIENT: Final = Replaced(
    "KeyspaceCache has no Redis client. Use django_keyspace.backend.DjangoRedisCache as the BACKEND for one."
)
REPLACED: Final[dict[str, Replaced]] = {"client": _NO_CLIENT}
"""The names of django-redis that have no counterpart, with what to use instead."""
