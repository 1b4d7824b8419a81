"""``get_or_set``: the hit, the ways to fill a miss, and what differs inside ``kv.atomic()``.

The sync and the async method are both written out. As steps, they would slow down each hit that has tags, and a
``StopIteration`` from the site's function would reach the caller as a ``RuntimeError``.
"""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, ClassVar

from django.core.cache.backends.base import DEFAULT_TIMEOUT

from django_keyspace.backend.arguments.timeouts import Timeout, checked_seconds, make_expire
from django_keyspace.backend.direct_writes import ObjectBlock, allowing_direct_writes, write_guards
from django_keyspace.backend.guarded_reads import block_that_guards
from django_keyspace.backend.locks import LEASE_S_DEFAULT, Waiting
from django_keyspace.backend.methods.base import CacheMethods
from django_keyspace.backend.methods.overridden_methods import is_method_of
from django_keyspace.backend.methods.tagger import Tagger
from django_keyspace.backend.single_flight import Flight
from django_keyspace.backend.tagging import computations
from django_keyspace.backend.tagging.checking import latest_records
from django_keyspace.backend.tagging.computations import UNKNOWN_START, Computation
from django_keyspace.backend.values.codec import Unreadable
from django_keyspace.backend.writes.planner import Planner
from django_keyspace.backend.writes.refills import Miss, Refill
from django_keyspace.exceptions import OUTAGES, InvalidArgument, KeyspaceError
from django_keyspace.operations import Call
from django_keyspace.operations.status_codes import Status
from django_keyspace.operations.steps import Steps, run_steps


class GetOrSetMethods(CacheMethods):
    """The part of ``KeyspaceCache`` that has ``get_or_set``. That class provides what is only declared here."""

    _own_get: ClassVar[object]
    _own_add: ClassVar[object]
    _sets_slowly: bool
    _send_operation: Callable[..., Any]
    _asend_operation: Callable[..., Awaitable[Any]]

    if TYPE_CHECKING:

        def _planner(self) -> Planner: ...
        def _send_step(self, call: Call) -> Any: ...
        def _handle_error(self, call: Call, error: KeyspaceError) -> Any: ...
        def _reread(self, key: Any, default: Any, version: Any, refill: Refill, /) -> Any: ...
        async def _areread(self, key: Any, default: Any, version: Any, refill: Refill, /) -> Any: ...

    def get_or_set(
        self,
        key: Any,
        default: Any,
        timeout: Timeout = DEFAULT_TIMEOUT,
        version: Any = None,
        lock: Any = None,
        stale_timeout: Any = None,
        *,
        tags: object = None,
    ) -> Any:
        """Return a key's value. If it is missing, store and return ``default``, or the result of calling it.

        Arguments:
            lock: let one caller compute the value, among all threads and processes, while the others wait. Pass the
                longest time that it may take in seconds, or True for 30. A write or delete of the key during the
                computation keeps the result from being stored.
            stale_timeout: seconds to keep a value beyond ``timeout``. Meanwhile one caller computes the new value and the
                others get the old one. All callers of a key must pass the same number. Implies ``lock``.
            tags: what the value depends on, besides the tags that are collected while it is computed.

        If ``default`` raises, so does this call, and the next caller tries again.

        Example:
            cache.get_or_set("lake", lambda: "Como", 60, lock=True)  # -> 'Como'
            cache.get_or_set("lake", lambda: "Garda", 60, lock=True)  # -> 'Como'
        """
        if write_guards() and (block := block_that_guards(self, key)):
            has_missed = block.has_missed(self._key(key, version))
            if has_missed and not lock and stale_timeout is None:
                return _fill_missed_key(self, block, key, default, timeout, version)
            # A plain default is the first value of a record, such as a stock. It is stored at once, and the block then
            # depends on the key. A computed value is only cached.
            if not has_missed and not callable(default):
                with allowing_direct_writes():
                    value = GetOrSetMethods.get_or_set(
                        self, key, default, timeout, version, lock, stale_timeout, tags=tags
                    )
                return self.get(key, value, version)
            default = _forgetting_miss(block, self._key(key, version), default)
        # As the default of get(), this also learns of an unreadable record under the key, which add() then replaces.
        miss = Miss()
        accepts_any_hit = stale_timeout is None and tags is None
        if accepts_any_hit and (value := self.get(key, miss, version)) is not miss:
            return value
        # Fast path: this applies if the process has used no tags, and no limit, override or unreadable record is involved.
        if accepts_any_hit and lock is None and self._is_plain_miss(miss):
            return self._fill_plain_miss(key, default, timeout, version, miss)
        with Computation(Tagger(self).declared(tags)) as computation:
            # Read inside the computation, to learn the value's tags. With stale_timeout, the flight reads instead.
            if not accepts_any_hit:
                value = self.get(key, miss, version) if stale_timeout is None else miss
                if value is not miss and computation.has_required_tags():
                    return value
            flight = self._make_flight(key, default, timeout, version, lock, stale_timeout)
            # With lock or stale_timeout, a single flight lets one caller compute and store the value.
            if flight is not None:
                return flight._run(flight.steps(computation, miss if stale_timeout is None else None))
            # Read the invalidation log first, so that a tag which is invalidated during the computation is noticed.
            Waiting(self)._run(Tagger(self).read_start(computation))
            # Forget the tags of any old value that was read above, and start with the declared ones.
            computation.begin()
            if callable(default):
                default = default()
            # storing() gives the value the collected tags. The refill notes which record add() leaves under the key.
            with computation.storing(), Refill(self._alias_state, miss) as refill:
                store = self.add if value is miss else self.set  # a value that lacks the declared tags is replaced
                store(key, default, timeout, version)
        # As in Django, return what the key has now: another caller may have added a value first.
        return self._reread(key, default, version, refill)

    async def aget_or_set(
        self,
        key: Any,
        default: Any,
        timeout: Timeout = DEFAULT_TIMEOUT,
        version: Any = None,
        lock: Any = None,
        stale_timeout: Any = None,
        *,
        tags: object = None,
    ) -> Any:
        """Async version of :meth:`get_or_set`. ``default`` may also be a coroutine function."""
        if write_guards() and (block := block_that_guards(self, key)):
            has_missed = block.has_missed(self._key(key, version))
            if has_missed and not lock and stale_timeout is None:
                return await _afill_missed_key(self, block, key, default, timeout, version)
            if not has_missed and not callable(default):
                with allowing_direct_writes():
                    value = await GetOrSetMethods.aget_or_set(
                        self, key, default, timeout, version, lock, stale_timeout, tags=tags
                    )
                return await self.aget(key, value, version)
            default = _forgetting_miss(block, self._key(key, version), default)
        # As the default of aget(), this also learns of an unreadable record under the key, which aadd() then replaces.
        miss = Miss()
        accepts_any_hit = stale_timeout is None and tags is None
        if accepts_any_hit and (value := await self.aget(key, miss, version)) is not miss:
            return value
        with Computation(Tagger(self).declared(tags)) as computation:
            # Read inside the computation, to learn the value's tags. With stale_timeout, the flight reads instead.
            if not accepts_any_hit:
                value = await self.aget(key, miss, version) if stale_timeout is None else miss
                if value is not miss and computation.has_required_tags():
                    return value
            flight = self._make_flight(key, default, timeout, version, lock, stale_timeout)
            # With lock or stale_timeout, a single flight lets one caller compute and store the value.
            if flight is not None:
                return await flight._arun(flight.steps(computation, miss if stale_timeout is None else None))
            # Read the invalidation log first, so that a tag which is invalidated during the computation is noticed.
            await Waiting(self)._arun(Tagger(self).read_start(computation))
            # Forget the tags of any old value that was read above, and start with the declared ones.
            computation.begin()
            if callable(default):
                default = default()
                if inspect.isawaitable(default):
                    default = await default
            # storing() gives the value the collected tags. The refill notes which record aadd() leaves under the key.
            with computation.storing(), Refill(self._alias_state, miss) as refill:
                # A value that lacks the declared tags is replaced.
                store = self.aadd if value is miss else self.aset
                await store(key, default, timeout, version)
        # As in Django, return what the key has now: another caller may have added a value first.
        return await self._areread(key, default, version, refill)

    def _is_plain_miss(self, miss: Miss) -> bool:
        """Return whether a miss of ``get_or_set`` can take the fast path of :meth:`_fill_plain_miss`.

        It can if this process has used no tags, the write needs no planning, no unreadable record is in the way, and neither
        ``get`` nor ``add`` was replaced by a subclass or a tool.
        """
        if computations.is_in_use() or self._sets_slowly or miss.record is not None:
            return False
        return is_method_of(self.get, type(self)._own_get) and is_method_of(self.add, type(self)._own_add)

    def _fill_plain_miss(self, key: Any, default: Any, timeout: Timeout, version: Any, miss: Miss) -> Any:
        """Finish ``get_or_set`` after a miss: compute the value, add it, and return a copy of what the key has afterwards.

        Fast path: the caller has checked that no tags, overrides or ``MAX_ENTRIES`` are involved. So this sends the write itself,
        without ``add`` and the planner, which saves half of the function calls.
        """
        state = self._alias_state
        # If another caller adds a value first, the refill notes its record, so that _reread() need not fetch it.
        refill = Refill(state, miss)
        with Computation() as computation:
            # A tagged value may be cached only if the invalidation log was read before its computation. This path skips that
            # read, and UNKNOWN_START says so: a value that turns out to have tags is kept out of the cache.
            computation.starts[state.store_id] = UNKNOWN_START
            if callable(default):
                default = default()
            stored_key = self._key(key, version)
            encoded = self._encode(default)
            if computations.is_in_use():  # computing or pickling the value has used the first tag of this process
                with computation.storing(), refill:
                    self.add(key, default, timeout, version)
                return self._reread(key, default, version, refill)
        expire = self._expire(timeout)
        is_stored = self._add_unplanned(("set", self._database, stored_key, encoded, expire, "absent"), refill)
        if not is_stored or expire == 0:  # a timeout of 0 stores nothing
            return self._reread(key, default, version, refill)
        self._set_last_status(Status.SUCCESS)
        try:
            # Return a copy, as a later get() would.
            return state.codec.decode_own(encoded)
        except Unreadable:
            return default

    def _add_unplanned(self, call: Call, refill: Refill) -> bool:
        """Send the ``add`` of a plain miss directly, and return whether it was stored.

        Only a refusal needs the planner, which repeats the write if the record in the way is unreadable.
        """
        try:
            if self._send_operation(*call):
                return True
            with refill:
                return bool(run_steps(self._planner().add_after_refusal(call), self._send_step))
        except KeyspaceError as error:
            return bool(self._handle_error(call, error))

    def _refilled_value(self, key: Any, default: Any, version: Any, refill: Refill) -> Steps[Any]:
        """Return the result of ``get_or_set`` after a miss: a copy of the value that the key has now, or else ``default``.

        ``refill`` usually has the record that ``add`` has stored or found. It is read only otherwise, since a read also marks the
        value as used, which misleads eviction.
        """
        stored_key = self._key(key, version)
        record = refill.records.get(stored_key)
        with contextlib.suppress(Unreadable, *OUTAGES):
            if record is None:
                (record,) = yield from latest_records(self._database, [stored_key])  # not counted as a second miss
            if record is not None:
                return self._decode(record)
        return default

    def _make_flight(
        self, key: Any, default: Any, timeout: Timeout, version: Any, lock: Any, stale_timeout: Any
    ) -> Flight | None:
        """Validate these arguments of ``get_or_set``, and return the single flight that lets one caller compute the value.

        Returns None if neither ``lock`` nor ``stale_timeout`` asks for one. ``lock`` is a boolean, None, or the lease's duration.
        """
        if stale_timeout is None and (lock is None or lock is False):
            return None
        if lock is False:
            raise InvalidArgument(
                "stale_timeout cannot be combined with lock=False: every caller would compute the new value."
            )
        lease_s = LEASE_S_DEFAULT if lock is None or lock is True else checked_seconds("lock", lock, 0.001)
        stale_ms = 0 if stale_timeout is None else make_expire(checked_seconds("stale_timeout", stale_timeout, 0))
        expire = self._expire(timeout)
        return Flight(self, key, version, default, expire, lease_s, stale_ms if isinstance(stale_ms, int) else 0)


def _fill_missed_key(cache: Any, block: ObjectBlock, key: object, default: Any, timeout: Any, version: Any) -> Any:
    """Do ``get_or_set`` for a key that a block has missed, so that the block does not conflict with its own write.

    The block then depends on the new value. If another process has stored one first, it still conflicts.
    """
    value = default() if callable(default) else default
    with allowing_direct_writes():
        is_stored = cache.add(key, value, timeout, version)
    if is_stored:
        block.forget_miss(cache._key(key, version))
    return cache.get(key, value, version)


async def _afill_missed_key(
    cache: Any, block: ObjectBlock, key: object, default: Any, timeout: Any, version: Any
) -> Any:
    """Async version of :func:`_fill_missed_key`."""
    value = default() if callable(default) else default
    if inspect.isawaitable(value):
        value = await value
    with allowing_direct_writes():
        is_stored = await cache.aadd(key, value, timeout, version)
    if is_stored:
        block.forget_miss(cache._key(key, version))
    return await cache.aget(key, value, version)


def _forgetting_miss(block: ObjectBlock, stored_key: bytes, default: Any) -> Callable[[], Any]:
    """Wrap a default of ``get_or_set``, so that the block does not conflict with the write of its value.

    The block may have missed the key before a single flight, or during the call, as in a subclass's ``get``.
    """

    def compute() -> Any:
        value = default() if callable(default) else default
        block.forget_miss(stored_key)
        return value

    return compute
