"""Single flight: one caller computes a missing value, and the others wait or get the stale one.

The caller that gets the key's lease computes. The others poll until they find the value, or a free lease because its
holder failed or died. If two holders in a row store nothing, the waiters stop queueing and compute concurrently.

The result is stored only if the key still has the record that it had before the computation. A missing key gets a placeholder
for this purpose, which counts as missing like any unreadable record. So a write or delete by any client cancels the result.

A value with a ``stale_timeout`` is stored with the deadline ``timeout + stale_timeout``. It is stale when no more than
``stale_timeout`` of that is left, so nothing but the record's own deadline has to be stored.
"""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

from django_keyspace.backend.arguments.key_parts import legible_key
from django_keyspace.backend.locks import Lease, lease_ms, owned_by
from django_keyspace.backend.methods.former_bases import FlightMethods as FlightMethods
from django_keyspace.backend.methods.tagger import Tagger
from django_keyspace.backend.sync_async.effects import Compute, Encode, Sleep, pauses_s
from django_keyspace.backend.tagging import tag_store
from django_keyspace.backend.tagging.checking import latest_records
from django_keyspace.backend.tagging.computations import Computation
from django_keyspace.backend.values.codec import Unreadable
from django_keyspace.exceptions import OUTAGES, KeyspaceError
from django_keyspace.operations import Call, Expire, Value, ops
from django_keyspace.operations.steps import Steps
from django_keyspace.store.records.record import (
    COLLECTION_TYPES,
    FLAGS_AT,
    HEADER_BYTES,
    TYPE_AT,
    Flag,
    ValueType,
    unchanged,
)
from django_keyspace.store.records.tag_records import is_placeholder

if TYPE_CHECKING:
    from django_keyspace.backend.methods.cache_core import CacheCore

FLIGHT_STEM: Final = "flight:"
"""A key's lease is stored under this stem followed by the key, or by its digest if the key is long or unprintable."""
_LEASES_WAITED_MAX: Final = 2
"""A caller waits for this many lease times, then computes the value itself."""
_HOLDERS_WAITED_MAX: Final = 2
"""A caller waits for this many computations of other callers, then computes the value itself."""
_PLACEHOLDER_GRACE_S: Final = 600
"""A placeholder outlives the lease by this time, so that a late result can still be stored."""
_PLACEHOLDER: Final = int(ValueType.PLACEHOLDER)
_PLACEHOLDER_FLAGS: Final = int(Flag.EVICTABLE | Flag.LEASE)
_MISSING: Final = object()


class Flight(Lease):
    """One call of ``get_or_set`` with a lease.

    Arguments:
        cache, key, version, default: as in ``get_or_set``.
        expire: the value's timeout, as an operation's argument.
        lease_s: how long the computation may take.
        stale_ms: how long a value is served after its timeout.
    """

    def __init__(
        self,
        cache: CacheCore,
        key: Any,
        version: Any,
        default: Any,
        expire: Expire,
        lease_s: float,
        stale_ms: int,
    ) -> None:
        super().__init__(cache, lease_s)
        self._value_key = cache._key(key, version)
        self._outages = cache._alias_state.outages
        self._key = key
        self._version = version
        self._default = default
        self._patience_s = lease_s * _LEASES_WAITED_MAX
        self._placeholder_ms = lease_ms(lease_s + _PLACEHOLDER_GRACE_S)
        self._stale_ms = stale_ms
        # A value that is expired at once is not stored, as in Django. One without a deadline is never stale.
        self._expire = expire + stale_ms if isinstance(expire, int) and expire else expire

    @cached_property
    def _stored_key(self) -> bytes:
        return self._cache._key(legible_key(FLIGHT_STEM, str(self._key)), self._version)

    def steps(self, computation: Computation, is_looked_up: bool = False) -> Steps[Any]:
        """Return the stored value, or a new one.

        Arguments:
            computation: collects the value's tags.
            is_looked_up: the caller has already found the key missing.
        """
        self._computation = computation
        value: Any = _MISSING
        stale_record = None
        if not is_looked_up:
            value, stale_record, is_usable = yield from self._first_read()
            if is_usable:
                return value
        owner = secrets.token_hex(16).encode()
        try:
            is_ours, value = yield from self._await_turn(owner, value)
        except OUTAGES as error:
            self._outages.tolerate(error)
            is_ours = False
        if is_ours:
            return (yield from self._compute(owner, stale_record))
        if value is not _MISSING:  # perhaps a stale one
            return value
        computation.begin()
        return (yield Compute(self._default))

    def _first_read(self) -> Steps[tuple[Any, bytes | None, bool]]:
        """Return the value, its record, and whether it is fresh or already being recomputed.

        Only this read counts in the hit ratio.
        """
        cache = self._cache
        record = None
        lease = None
        left_ms = None
        try:
            record, lease = yield from latest_records(
                cache._database, [self._value_key, self._stored_key], cache._alias_state.config.node_level
            )
            left_ms = yield from ops.ttl(cache._database, self._value_key)
        except OUTAGES as error:
            self._outages.tolerate(error)
            record = None
        value = self._value_of(record)
        if value is _MISSING:
            cache._alias_state.counters.misses += 1
            return value, None, False
        cache._alias_state.counters.hits += 1
        return value, record, self._is_fresh(left_ms) or lease is not None

    def _is_fresh(self, left_ms: int | None) -> bool:
        """Return whether a value is within its timeout, given the answer of ``ttl``."""
        if left_ms is None:  # it has expired since it was read
            return False
        if left_ms < 0 or not self._stale_ms:  # it never expires, or is never kept beyond its timeout
            return True
        return left_ms > self._stale_ms

    def _value_of(self, record: bytes | None) -> Any:
        self._computation.names.clear()
        try:
            value = _MISSING if record is None else self._cache._decode(record, self._value_key)
        except Unreadable:
            return _MISSING
        return value if self._computation.has_required_tags() else _MISSING

    def _await_turn(self, owner: bytes, value: Any) -> Steps[tuple[bool, Any]]:
        """Wait for the lease or a value, up to the wait limit.

        Returns whether this caller has the lease, and the value.
        """
        cache = self._cache
        level = cache._alias_state.config.node_level
        pauses = pauses_s(self._patience_s)
        holders: set[bytes] = set()  # the owners that the lease has had while this caller waited
        while not (yield from self._claim(owner)):
            # Poll with reads, which do not slow the holder down, until the lease is free and there is still no value.
            while True:
                if value is not _MISSING or len(holders) > _HOLDERS_WAITED_MAX:
                    return False, value
                pause_s = next(pauses, None)
                if pause_s is None:  # the wait limit is reached
                    return False, value
                yield Sleep(pause_s)
                record, lease = yield from latest_records(cache._database, [self._value_key, self._stored_key], level)
                value = self._value_of(record)
                if lease is not None:
                    holders.add(lease[HEADER_BYTES:])
                elif value is _MISSING:
                    break
        return True, value

    def _compute(self, owner: bytes, stale_record: bytes | None) -> Steps[Any]:
        """Compute the value and store it. The lease is released in any case."""
        database = self._cache._database
        key = self._value_key
        placeholder = record = None
        try:
            try:  # another caller may have finished since the first read
                (record,) = yield from latest_records(database, [key])
            except OUTAGES as error:
                self._outages.tolerate(error)
            value = self._value_of(record)
            if value is _MISSING or record == stale_record:
                # The guard is the condition for storing the result. There is none if the key has an unreadable record that
                # must be kept, and then the result is only returned.
                guard = None if value is _MISSING else unchanged(key, record)
                if guard is None and (record is None or _is_replaceable(record)):
                    # Share the placeholder of a caller that has outlived its lease: the first result is stored.
                    token = record[HEADER_BYTES:] if record and is_placeholder(record) else owner
                    guard = placeholder = ("value", key, _PLACEHOLDER, token)
                    marker = (_PLACEHOLDER, _PLACEHOLDER_FLAGS, token)
                    yield from self._try(("cas", database, unchanged(key, record), marker, self._placeholder_ms))
                yield from Tagger(self._cache).read_start(self._computation)
                self._computation.begin()
                value = yield Compute(self._default)
                if guard is not None:
                    encoded = yield Encode(self._cache._encode, value)
                    if (yield from self._store(owner, guard, encoded)):
                        return value
        except BaseException:
            yield from self._abandon(owner, placeholder)
            raise
        yield from self._abandon(owner, placeholder)
        return value

    def _try(self, call: Call) -> Steps[None]:
        try:
            yield from self._cache._plan(call)
        except OUTAGES as error:
            self._outages.tolerate(error)

    def _store(self, owner: bytes, guard: Sequence[object], encoded: Value) -> Steps[bool]:
        """Store the value if the guard holds, and release the lease, in one operation. Returns False in an outage."""
        cache = self._cache
        database = self._cache._database
        release = ("cas", database, owned_by(self._stored_key, owner), None, None)
        with self._computation.storing():
            tags = Tagger(cache).dependencies(self._key)
        try:
            if tags is not None:
                (encoded,) = yield from tag_store.with_tags(
                    database, [encoded], tags, cache._alias_state.codec.limit_bytes
                )
            yield from ops.atomic([], [("cas", database, guard, encoded, self._expire), release])
        except OUTAGES as error:
            self._outages.tolerate(error, outdated_key=self._value_key)
            return False
        return True

    def _abandon(self, owner: bytes, placeholder: Sequence[object] | None) -> Steps[None]:
        if placeholder is not None:
            with contextlib.suppress(KeyspaceError):  # on failure, the lease simply expires
                yield from ops.cas(self._cache._database, placeholder, None, None)
        yield from self._drop_quietly(owner)


def _is_replaceable(record: bytes) -> bool:
    return bool(record[FLAGS_AT] & Flag.EVICTABLE) and record[TYPE_AT] not in COLLECTION_TYPES
