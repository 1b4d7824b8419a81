"""Methods on many keys in their order: they list, count and delete by a prefix or a pattern (``prune``)."""

from __future__ import annotations

import fnmatch
import re
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any, Final

from django_keyspace._utils.quoting import shown
from django_keyspace._utils.units import checked_integer
from django_keyspace.backend.codec import Unreadable
from django_keyspace.backend.django_redis.pattern_warning import warn_of_redis_syntax
from django_keyspace.backend.mixins.base import Methods
from django_keyspace.backend.twins import twins
from django_keyspace.exceptions import InvalidArgument
from django_keyspace.operations.range_scans import RangeCount, RangeScan
from django_keyspace.operations.steps import Steps

_GLOB: Final = re.compile(r"[*?\[]")


class ListingMethods(Methods):
    """Mixed into :class:`~django_keyspace.backend.cache.KeyspaceCache`."""

    def _prune(self, prefix: str, version: Any = None, *, atomic: bool | None = None) -> Steps[int]:
        """Delete every key that begins with a prefix. Returns their number.

        Arguments:
            atomic: True deletes them in one transaction, while other writers wait. False deletes 1,000 at a time, so readers
                may see some of them. By default, up to 100,000 keys are deleted atomically.
        """
        if atomic is not None and type(atomic) is not bool:
            raise InvalidArgument(f"atomic must be True, False or None, not {shown(atomic, 80)}.")
        return (yield "delete_range", self._database, self._prefix_key(prefix, version), None, atomic)

    prune, aprune = twins(_prune)

    def _delete_matching(self, prefix: bytes, matches: Callable[[bytes], bool] | None) -> Steps[int]:
        """Delete the stored keys with a prefix that match. After an outage, ``matches`` runs later in another thread."""
        return (yield "delete_range", self._database, prefix, matches, None)

    def _rows(
        self, prefix: str, start_key: str, count: int, skip: bool, forward: bool, with_values: bool, version: Any
    ) -> Steps[list[Any]]:
        """The stored keys of a listing, or its ``(key, record)``."""
        checked_integer("count", count, 0, then=". Use 0 for no limit.")
        full, start = self._prefix_key(prefix, version), self._start_key(start_key, version)
        scan = RangeScan(
            self._database, full, start, skip, forward=forward, limit=count or None, with_values=with_values
        )
        rows: list[Any] = []
        for call in scan:
            rows += scan.take((yield call))
        return rows

    def _start_key(self, start_key: str, version: Any) -> bytes:
        return self._prefix_key(start_key, version) if start_key else b""

    def _list_keys(
        self,
        prefix: str = "",
        start_key: str = "",
        count: int = 0,
        skip: bool = False,
        forward: bool = True,
        version: Any = None,
    ) -> Steps[list[str]]:
        """Return the keys with a prefix, in byte order.

        Arguments:
            start_key: a whole key to start at, inclusive; it need not exist.
            count: the most keys to return; 0 for all.
            skip: leave out the first one: with ``start_key`` the last key of a page, this is the next page.
            forward: False lists downwards, from the end of the prefix or from ``start_key``.
        """
        keys = yield from self._rows(prefix, start_key, count, skip, forward, False, version)
        return list(map(self._key_reverser(version), keys))

    list_keys, alist_keys = twins(_list_keys)

    def _list_key_values(
        self,
        prefix: str = "",
        start_key: str = "",
        count: int = 0,
        skip: bool = False,
        forward: bool = True,
        version: Any = None,
    ) -> Steps[dict[str, Any]]:
        """Return the keys with a prefix and their values, as a dict in byte order. See :meth:`list_keys`."""
        values: dict[str, Any] = {}
        reverse = self._key_reverser(version)
        for key, record in (yield from self._rows(prefix, start_key, count, skip, forward, True, version)):
            try:
                values[reverse(key)] = self._decode(record)
            except Unreadable:
                continue
        return values

    list_key_values, alist_key_values = twins(_list_key_values)

    def _count(
        self,
        prefix: str = "",
        start_key: str = "",
        count: int = 0,
        skip: bool = False,
        forward: bool = True,
        version: Any = None,
    ) -> Steps[int]:
        """Return the number of keys that :meth:`list_keys` would list."""
        checked_integer("count", count, 0, then=". Use 0 for no limit.")
        full, start = self._prefix_key(prefix, version), self._start_key(start_key, version)
        total = RangeCount(self._database, full, start, skip, forward=forward, limit=count or None)
        for call in total:
            total.take((yield call))
        return total.number

    count, acount = twins(_count)

    def iter_keys(self, pattern: str = "*", version: Any = None) -> Iterator[str]:
        """Return the keys that match a glob pattern, in byte order, page by page; ``news:*`` looks at ``news:`` keys only.

        Keys that come or go meanwhile may or may not be seen. No transaction is held while the caller works.
        """
        prefix, matches = _glob(pattern)
        scan, reverse = RangeScan(self._database, self._prefix_key(prefix, version)), self._key_reverser(version)
        for call in scan:
            for key in scan.take(self._execute(call)):
                if matches(user_key := reverse(key)):
                    yield user_key

    async def aiter_keys(self, pattern: str = "*", version: Any = None) -> AsyncIterator[str]:
        """Async version of :meth:`iter_keys`."""
        prefix, matches = _glob(pattern)
        scan, reverse = RangeScan(self._database, self._prefix_key(prefix, version)), self._key_reverser(version)
        for call in scan:
            for key in scan.take(await self._aexecute(call)):
                if matches(user_key := reverse(key)):
                    yield user_key

    def keys(self, pattern: str = "*", version: Any = None) -> list[str]:
        """Return the keys that match a glob pattern, in byte order. See :meth:`iter_keys`."""
        return list(self.iter_keys(pattern, version))

    async def akeys(self, pattern: str = "*", version: Any = None) -> list[str]:
        """Async version of :meth:`keys`."""
        return [key async for key in self.aiter_keys(pattern, version)]

    def _delete_pattern(self, pattern: str, version: Any = None) -> Steps[int]:
        """Delete keys that match a glob pattern, up to 1,000 at a time. Returns their number.

        A pattern that is a literal and one ``*`` at its end is a :meth:`prune`.
        """
        prefix, matches = _glob(pattern)
        if pattern == f"{prefix}*":
            return (yield from self._prune(prefix, version))
        reverse = self._key_reverser(version)
        return (yield from self._delete_matching(self._prefix_key(prefix, version), lambda key: matches(reverse(key))))

    delete_pattern, adelete_pattern = twins(_delete_pattern)


def _glob(pattern: str) -> tuple[str, Callable[[str], bool]]:
    """The literal beginning of a glob pattern, and a test for whole keys."""
    if not isinstance(pattern, str):
        raise InvalidArgument(f"The pattern must be a str such as 'news:*', not {shown(pattern, 80)}.")
    warn_of_redis_syntax(pattern)
    special = _GLOB.search(pattern)
    prefix = pattern[: special.start()] if special else pattern
    compiled = re.compile(fnmatch.translate(pattern))
    return prefix, lambda key: compiled.match(key) is not None
