"""``BorrowedNames``: the cache's methods for code that was written for django-redis, Scalien Keyspace or kt.

They keep the names that they have in those libraries.
"""

from __future__ import annotations

import os
import platform
import sys
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from datetime import datetime, timedelta
from typing import Any, Final

import django
from django.core.cache.backends.base import DEFAULT_TIMEOUT

import django_keyspace
from django_keyspace._utils.build_form import BUILD_FORM
from django_keyspace._utils.units import checked_integer
from django_keyspace.backend.alias_state import AliasState
from django_keyspace.backend.arguments.keys import KeyMethods
from django_keyspace.backend.arguments.patterns import checked_limit, search_word
from django_keyspace.backend.arguments.timeouts import Timeout, duration_ms
from django_keyspace.backend.sync_async.twins import twins
from django_keyspace.exceptions import InvalidArgument, InvalidKey, WrongType
from django_keyspace.operations import KEY_BYTES_MAX, Call, Expire, ops, searches
from django_keyspace.operations.range_scans import RecordScan
from django_keyspace.operations.status_codes import status_of_answer
from django_keyspace.operations.steps import R, Steppable, Steps, map_calls

_DISTANCE_DEFAULT: Final = 1
_MISSING: Final = object()


class BorrowedNames(KeyMethods, Steppable):
    """A base class of ``KeyspaceCache``, which supplies the attributes below."""

    _alias_state: AliasState
    _database: int
    _expire: Callable[..., Expire]
    _deadline: Callable[..., Expire]
    _get: Callable[..., Steps[Any]]
    _set: Callable[..., Steps[bool]]
    _set_many: Callable[..., Steps[list[Any]]]
    _cas: Callable[..., Steps[bool]]
    _list_keys: Callable[..., Steps[list[str]]]
    _list_key_values: Callable[..., Steps[dict[str, Any]]]
    _count: Callable[..., Steps[int]]
    _status: Callable[..., Steps[dict[str, Any]]]
    _readable: Callable[..., Iterator[tuple[str, Any]]]
    iter_keys: Callable[..., Iterator[str]]
    aiter_keys: Callable[..., AsyncIterator[str]]

    # ------------------------------------------------------------------------------------------- names from django-redis

    def _expire_key(self, key: Any, timeout: Timeout, version: Any = None) -> Steps[bool]:
        """Set a key's timeout. Returns True if the key exists."""
        return (yield from ops.touch(self._database, self._key(key, version), self._expire(timeout)))

    expire, aexpire = twins(_expire_key)

    def _pexpire(self, key: Any, timeout: int | timedelta | None, version: Any = None) -> Steps[bool]:
        """Set the timeout of a key, in milliseconds. Returns True if the key exists."""
        return (yield from ops.touch(self._database, self._key(key, version), self._expire(duration_ms(timeout))))

    pexpire, apexpire = twins(_pexpire)

    def _persist(self, key: Any, version: Any = None) -> Steps[bool]:
        """Remove a key's timeout. Returns True if the key exists."""
        return (yield from ops.touch(self._database, self._key(key, version), self._expire(None)))

    persist, apersist = twins(_persist)

    def _pexpire_at(self, key: Any, when: datetime | int, version: Any = None) -> Steps[bool]:
        """Let a key expire at a datetime, or at a number of milliseconds since the epoch. Returns True if the key exists."""
        moment = when / 1000 if type(when) is int else when
        return (yield from ops.touch(self._database, self._key(key, version), self._deadline(moment)))

    pexpire_at, apexpire_at = twins(_pexpire_at)

    def _pttl(self, key: Any, version: Any = None) -> Steps[int | None]:
        """Return the whole milliseconds left: None without expiry, 0 for a missing key."""
        left_ms = yield from ops.ttl(self._database, self._key(key, version))
        if left_ms is None:
            return 0
        return None if left_ms < 0 else left_ms

    pttl, apttl = twins(_pttl)

    def keys(self, pattern: str = "*", version: Any = None) -> list[str]:
        """Return the keys that match a glob pattern, in byte order."""
        return list(self.iter_keys(pattern, version))

    async def akeys(self, pattern: str = "*", version: Any = None) -> list[str]:
        """Async version of :meth:`keys`."""
        return [key async for key in self.aiter_keys(pattern, version)]

    # ------------------------------------------------------------------------------------------- names from Keyspace

    def _test_and_set(
        self, key: Any, test: Any, value: Any, timeout: Timeout = DEFAULT_TIMEOUT, version: Any = None
    ) -> Steps[Any]:
        """Store ``value`` if the key holds ``test``, atomically. Returns the new value if it was stored, otherwise None.

        A ``value`` of None deletes the key, so the result is None either way. :meth:`cas` tells the two cases apart.
        """
        swapped = yield from self._cas(key, test, value, timeout, version)
        return value if swapped else None

    test_and_set, atest_and_set = twins(_test_and_set)

    def _set_expiry(self, key: Any, timeout: Timeout, version: Any = None) -> Steps[bool]:
        """Set an expiry on the key itself, not on its current value. Returns True.

        To expire only the current value, use :meth:`touch`.

        The expiry also applies to any value that is stored under the key later. It stays when the value is overwritten, deleted,
        evicted or renamed. The value keeps its own timeout, by default the alias's ``TIMEOUT``. The earlier of the two counts.

        Once the expiry has deleted a value, it is gone. :meth:`remove_expiry`, :meth:`clear_expiries` and :meth:`clear`
        remove it sooner.
        """
        expiry = self._expire(timeout)
        if expiry is None:
            raise InvalidArgument("set_expiry() needs a timeout, not None. Nothing was changed. Use remove_expiry().")
        return (yield from ops.set_expiry(self._database, self._key(key, version), expiry))

    set_expiry, aset_expiry = twins(_set_expiry)

    def _remove_expiry(self, key: Any, version: Any = None) -> Steps[int]:
        """Undo :meth:`set_expiry`; the value keeps its own timeout. Returns 1 if there was an expiry, otherwise 0."""
        return (yield from ops.remove_expiry(self._database, self._key(key, version)))

    remove_expiry, aremove_expiry = twins(_remove_expiry)

    def _clear_expiries(self) -> Steps[int]:
        """Undo :meth:`set_expiry` for all keys of the database, with all prefixes and versions. Returns their number."""
        return (yield from ops.clear_expiries(self._database))

    clear_expiries, aclear_expiries = twins(_clear_expiries)

    def _with_dirty_reads(self, steps: Steps[R], max_staleness_ms: int | None) -> Steps[R]:
        """Run steps with dirty reads, which any node may answer."""
        state = self._alias_state

        def read(call: Call) -> Steps[Any]:
            answer, index, age_ms, node = yield from ops.at("dirty", 0, max_staleness_ms, call)
            if age_ms is None:  # an outage was already recorded as a miss, or this call is part of a batch
                state.last_read.set(None)
            else:
                state.last_read.set((node, index, age_ms))
                state.last_status.set(status_of_answer(answer))
            return answer

        return map_calls(steps, read)

    def _dirty_get(
        self, key: Any, default: Any = None, version: Any = None, *, max_staleness_ms: int | None = None
    ) -> Steps[Any]:
        """Like ``get``, but any node may answer, so the value may be stale.

        Arguments:
            max_staleness_ms: the maximum age of the answer; None for no limit.
        Raises:
            TooStale: no node is fresh enough.
        """
        return (yield from self._with_dirty_reads(self._get(key, default, version), max_staleness_ms))

    dirty_get, adirty_get = twins(_dirty_get)

    def _dirty_list_keys(
        self,
        prefix: str = "",
        start_key: str = "",
        count: int = 0,
        skip: bool = False,
        forward: bool = True,
        version: Any = None,
        *,
        max_staleness_ms: int | None = None,
    ) -> Steps[list[str]]:
        """Like :meth:`list_keys`, but may be stale."""
        steps = self._list_keys(prefix, start_key, count, skip, forward, version)
        return (yield from self._with_dirty_reads(steps, max_staleness_ms))

    dirty_list_keys, adirty_list_keys = twins(_dirty_list_keys)

    def _dirty_list_key_values(
        self,
        prefix: str = "",
        start_key: str = "",
        count: int = 0,
        skip: bool = False,
        forward: bool = True,
        version: Any = None,
        *,
        max_staleness_ms: int | None = None,
    ) -> Steps[dict[str, Any]]:
        """Like :meth:`list_key_values`, but may be stale."""
        steps = self._list_key_values(prefix, start_key, count, skip, forward, version)
        return (yield from self._with_dirty_reads(steps, max_staleness_ms))

    dirty_list_key_values, adirty_list_key_values = twins(_dirty_list_key_values)
    dirty_list_keyvalues, adirty_list_keyvalues = dirty_list_key_values, adirty_list_key_values

    def _dirty_count(
        self,
        prefix: str = "",
        start_key: str = "",
        count: int = 0,
        skip: bool = False,
        forward: bool = True,
        version: Any = None,
        *,
        max_staleness_ms: int | None = None,
    ) -> Steps[int]:
        """Like :meth:`count`, but may be stale."""
        steps = self._count(prefix, start_key, count, skip, forward, version)
        return (yield from self._with_dirty_reads(steps, max_staleness_ms))

    dirty_count, adirty_count = twins(_dirty_count)

    # ------------------------------------------------------------------------------------------- names from kt

    def _set_bulk(self, data: Mapping[Any, Any], timeout: Timeout = DEFAULT_TIMEOUT, version: Any = None) -> Steps[int]:
        """Store many values atomically. Returns their number."""
        failed_keys = yield from self._set_many(data, timeout, version)
        return len(data) - len(failed_keys)

    set_bulk, aset_bulk = twins(_set_bulk)

    def _remove_bulk(self, keys: Iterable[Any], version: Any = None) -> Steps[int]:
        """Delete many keys atomically. Returns how many existed."""
        stored_keys = list(self._keys(keys, version))
        if not stored_keys:
            return 0
        return (yield from ops.delete_many(self._database, stored_keys))

    remove_bulk, aremove_bulk = twins(_remove_bulk)

    def _replace(self, key: Any, value: Any, timeout: Timeout = DEFAULT_TIMEOUT, version: Any = None) -> Steps[bool]:
        """Store a value if the key exists. Returns True if it was stored."""
        return (yield from self._set(key, value, timeout, version, xx=True))

    replace, areplace = twins(_replace)

    def _get_part(
        self, key: Any, start: int | None = None, end: int | None = None, default: Any = None, version: Any = None
    ) -> Steps[Any]:
        """Return a part of a ``str`` or ``bytes`` value, or ``default`` if the key is missing. The whole value is read.

        Arguments:
            start: the part's offset, in characters for text; None or a negative number means 0.
                An offset beyond the value gives an empty part.
            end: the part's maximum length, as in kt, and not an index; None or a negative number means the rest of the value.
        Raises:
            WrongType: the value is something else.
        """
        offset = 0 if start is None else max(checked_integer("start", start, then="."), 0)
        length = -1 if end is None else checked_integer("end", end, then=".")
        value = yield from self._get(key, _MISSING, version)
        if value is _MISSING:
            return default
        if not isinstance(value, str | bytes):
            raise WrongType(f"get_part() needs a str or bytes, but {key!r} holds {type(value).__name__}. Use get().")
        return value[offset:] if length < 0 else value[offset : offset + length]

    get_part, aget_part = twins(_get_part)

    def _get_range(
        self, start: str = "", stop: str | None = None, max_keys: int | None = None, version: Any = None
    ) -> Steps[dict[str, Any]]:
        """Return the keys from ``start`` up to but excluding ``stop`` with their values, as a dict in byte order.

        Arguments:
            start: the first key; it need not exist.
            stop: the key before which the range ends; None for no end.
            max_keys: the most keys to return; None, 0 or a negative number for all.

        Like :meth:`list_keys`, it reads in pages, and may miss changes that are made meanwhile.
        """
        limit = max(checked_limit(max_keys) or 0, 0)
        scan = self._record_scan(start, stop, limit, version)
        reverse = self._key_reverser(version)
        values: dict[str, Any] = {}
        for call in scan:
            for key, value in self._readable(scan.take((yield call)), reverse):
                values[key] = value
                if len(values) == limit:
                    return values
        return values

    get_range, aget_range = twins(_get_range)

    def iter_from(self, start_key: str, version: Any = None) -> Iterator[tuple[str, Any]]:
        """Yield ``(key, value)`` pairs in byte order, from a key that need not exist to the alias's last key.

        Pages are read as you iterate, so you can stop early. Changes that are made meanwhile may or may not be seen.
        """
        scan = self._record_scan(start_key, None, 0, version)
        reverse = self._key_reverser(version)
        for call in scan:
            yield from self._readable(scan.take(self._execute(call)), reverse)

    async def aiter_from(self, start_key: str, version: Any = None) -> AsyncIterator[tuple[str, Any]]:
        """Async version of :meth:`iter_from`."""
        scan = self._record_scan(start_key, None, 0, version)
        reverse = self._key_reverser(version)
        for call in scan:
            for pair in self._readable(scan.take(await self._aexecute(call)), reverse):
                yield pair

    def _record_scan(self, start: str, stop: str | None, wanted_rows: int, version: Any) -> RecordScan:
        def stored(key: str) -> bytes:
            if not isinstance(key, str):
                raise InvalidKey(f"The ends of a range must be str, not {key!r:.60}, because keys are ordered as text.")
            return self._prefix_key(key, version)

        return RecordScan(
            self._database, stored(""), stored(start), None if stop is None else stored(stop), wanted_rows
        )

    def _match_prefix(self, prefix: str, max_keys: int | None = None, version: Any = None) -> Steps[list[str]]:
        """Return the keys with a prefix, in byte order: at most ``max_keys``, or all if that is None or negative."""
        limit = checked_limit(max_keys)
        if limit == 0:
            self._prefix_key(prefix, version)  # refuses an invalid prefix
            return []
        return (yield from self._list_keys(prefix, count=max(limit or 0, 0), version=version))

    match_prefix, amatch_prefix = twins(_match_prefix)

    def _match_regex(self, pattern: str, max_keys: int | None = None, version: Any = None) -> Steps[list[str]]:
        """Return the keys in which a regular expression matches, in byte order.

        Arguments:
            pattern: in RE2's syntax (<https://github.com/google/re2/wiki/Syntax>), which matches in linear time and has no
                look-around or backreferences. It is case-sensitive and may match anywhere in a key; ``^`` and ``$`` anchor it. If
                it begins with ``^`` and a literal, only keys with that prefix are read.
            max_keys: the most keys to return; None for all.
        Raises:
            InvalidArgument: the pattern is invalid, exceeds 1,024 bytes, or compiles to too many instructions.
            NotSupported: the ``search`` extra is not installed on the store's host.
        """
        prefix = self._prefix_key("", version)
        keys = yield from searches.match_regex(
            self._database, prefix, search_word("pattern", pattern), checked_limit(max_keys)
        )
        return list(map(self._key_reverser(version), keys))

    match_regex, amatch_regex = twins(_match_regex)

    def _match_similar(
        self, origin: str, distance: int | None = None, max_keys: int | None = None, version: Any = None
    ) -> Steps[list[str]]:
        """Return the keys within an edit distance of ``origin``, the nearest first, then in byte order.

        Arguments:
            distance: how many insertions, deletions and substitutions of a character there may be; None means 1.
            max_keys: the most keys to return; None for all.
        Raises:
            NotSupported: the ``search`` extra is not installed on the store's host.
        """
        prefix = self._prefix_key("", version)
        word = search_word("origin", origin)
        edits = _DISTANCE_DEFAULT
        if distance is not None:
            edits = checked_integer("distance", distance, 0, KEY_BYTES_MAX, then=". Nothing was searched.")
        limit = checked_limit(max_keys)
        nearest = yield from searches.match_similar(self._database, prefix, word, edits, limit)
        reverse = self._key_reverser(version)
        return [reverse(key) for _, key in nearest]

    match_similar, amatch_similar = twins(_match_similar)

    def _report(self) -> Steps[dict[str, Any]]:
        """Return ``status`` and platform statistics as one flat dict, with a ``db_N`` for each database."""
        status = yield from self._status()
        flat: dict[str, Any] = {
            "version": django_keyspace.__version__,
            "form": BUILD_FORM,
            "python": platform.python_version(),
            "django": django.get_version(),
            "pid": os.getpid(),
            "location": self._alias_state.config.location,
        }
        for name, figure in status.items():
            if isinstance(figure, dict):
                flat |= {f"{name}_{word}": number for word, number in figure.items()}
            elif not isinstance(figure, list):
                flat[name] = figure
        lists = {name: figure for name, figure in status.items() if isinstance(figure, list)}
        for number in range(min(map(len, lists.values()), default=0)):
            flat[f"db_{number}"] = {name.removesuffix("_by_database"): figure[number] for name, figure in lists.items()}
        return flat

    report, areport = twins(_report)

    def _size(self) -> Steps[int]:
        """Return the size of the store's data in bytes, for all databases together."""
        return (yield from ops.status())["used_bytes"]

    size, asize = twins(_size)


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
REPLACED: Final[dict[str, Replaced]] = {"client": _NO_CLIENT, "_cache": _NO_CLIENT}
"""The names of django-redis and of Django's ``RedisCache`` that have no counterpart, with what to use instead."""
