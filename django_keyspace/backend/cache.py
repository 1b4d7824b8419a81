"""``KeyspaceCache``: Django's cache API, sync and async, over an embedded store or a node.

The methods of Django's own API are here. The others are in mixins:

=========================  =================================================================================
``commands.py``            single keys (``get_with_revision``, ``cas``, ``ttl``), ``batch`` and ``atomic``
``scans.py``               many keys in their order: ``list_keys``, ``count``, ``prune``, ``delete_pattern``
``key_search.py``          keys by prefix, expression or similarity
``scripts.py``             Lua scripts
``dirty_reads.py``         reads that any node may answer
``bulk_commands.py``       Kyoto Tycoon's calls whose results differ from Django's
``single_flight.py``       ``lock``, single flight, ``memoize``
``django_redis_names.py``  names from django-redis
=========================  =================================================================================

Methods are written once, as steps (``operations/steps.py``). ``get``, ``set`` and ``incr`` also have fast paths, because a page
calls them often enough that the generator would show. Other names for a method are in the table at the end of the class.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import datetime
from time import monotonic
from typing import Any, ClassVar, Final

from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.exceptions import ImproperlyConfigured

from django_keyspace._utils.units import checked_int64
from django_keyspace.backend.alias import get_runtime
from django_keyspace.backend.codec import Unreadable
from django_keyspace.backend.fallbacks import MISS_ANSWERS, OUTAGES
from django_keyspace.backend.keys import KeyMethods
from django_keyspace.backend.mixins.bulk_commands import BulkMethods
from django_keyspace.backend.mixins.commands import ExtraMethods
from django_keyspace.backend.mixins.dirty_reads import DirtyMethods
from django_keyspace.backend.mixins.django_redis_names import REPLACED, RedisNames
from django_keyspace.backend.mixins.key_search import SearchMethods
from django_keyspace.backend.mixins.scripts import ScriptMethods
from django_keyspace.backend.overridden_methods import adapt
from django_keyspace.backend.planner import PLANNED, Planner
from django_keyspace.backend.settings import list_addresses, runs_checks
from django_keyspace.backend.single_flight import FlightMethods
from django_keyspace.backend.timeouts import Timeout, expire_of_backend_timeout, make_deadline, make_expire
from django_keyspace.backend.twins import twins
from django_keyspace.conf import default_timeout
from django_keyspace.exceptions import ConfigurationError, InvalidArgument, KeyspaceError, MissingKey, NotANumber
from django_keyspace.operations import INT64_MAX, INT64_MIN, UNCHANGED, Call, Expire
from django_keyspace.operations.steps import Steps, arun_steps, run_steps
from django_keyspace.status_codes import Status, status_of_answer, status_of_error
from django_keyspace.store.record import FINGERPRINT_BYTES

_SUCCESS, _FAILED = Status.SUCCESS, Status.FAILED
_OLD_NODE_RETRY_S: Final = 600


class KeyspaceCache(
    RedisNames,
    ExtraMethods,
    SearchMethods,
    ScriptMethods,
    DirtyMethods,
    BulkMethods,
    FlightMethods,
    KeyMethods,
    BaseCache,
):
    """A Django cache backend.

    Arguments:
        location: ``LOCATION``: a folder (path or ``embedded:`` URL) or ``keyspace://host:port/database``.
        params: the alias's other settings; ``OPTIONS`` are listed in ``django_keyspace.conf.OPTIONS``.
    Raises:
        ConfigurationError: the settings are invalid.

    Objects are thin and hold no per-call state; any number of them may be made. Subclasses may override what ``BaseCache`` lets
    them override: see ``backend/overridden_methods.py``.
    """

    _limits_timeouts: ClassVar[bool] = False
    """Whether a subclass overrides ``get_backend_timeout``."""

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        adapt(cls)

    def __init__(self, location: Any, params: dict[str, Any]) -> None:
        super().__init__(params)
        timeout = params.get("timeout", params.get("TIMEOUT"))
        if timeout is not None and type(timeout) is not int:
            self.default_timeout = default_timeout(timeout)
        if type(location) is str and "," in location:
            list_addresses(location)
        try:
            runtime = get_runtime(location, params.get("OPTIONS") or _NO_OPTIONS)
        except (ConfigurationError, ImproperlyConfigured, ImportError) as error:
            if not runs_checks():
                raise
            self._refusal = error
            self.__class__ = RefusedCache
            return
        config = runtime.config
        self._runtime = runtime
        self._database = config.database
        self._do = runtime.engine.execute
        self._ado = runtime.engine.aexecute
        self._read = runtime.engine.read
        self._write = runtime.engine.write
        self._reads_inline = runtime.engine.reads_inline
        self._revalidates = config.is_remote and config.replica is None
        self._encode = runtime.codec.encode
        self._decode = runtime.codec.decode
        self._counters = runtime.counters
        self._note = runtime.last_status.set
        self._held_record = runtime.codec.held_record
        self._reverse = config.reverse_key_function
        # BaseCache's default of 300 entries is not ours: only what the settings say counts.
        self._culls = config.max_entries is not None or "MAX_ENTRIES" in params or "max_entries" in params
        self._sets_slowly = self._culls or self._limits_timeouts

    # ------------------------------------------------------------------------------------------- operations

    def _execute(self, call: Call) -> Any:
        try:
            if call[0] in PLANNED:
                answer = run_steps(self._plan(call), lambda operation: self._do(*operation))
            else:
                answer = self._do(*call)
        except KeyspaceError as error:
            answer = self._failed(call, error)
        else:
            self._note(status_of_answer(answer))
        return answer

    async def _aexecute(self, call: Call) -> Any:
        try:
            if call[0] in PLANNED:
                answer = await arun_steps(self._plan(call), lambda operation: self._ado(*operation))
            else:
                answer = await self._ado(*call)
        except KeyspaceError as error:
            answer = self._failed(call, error)
        else:
            self._note(status_of_answer(answer))
        return answer

    def _plan(self, call: Call) -> Steps[Any]:
        entry_limit = (max(self._max_entries, 0), self._cull_frequency) if self._culls else None
        return Planner(self._runtime.codec, self._database, entry_limit).steps(call)

    def _failed(self, call: Call, error: KeyspaceError) -> Any:
        """Raise an operation's error; or, with ``on_error="miss"``, make an outage a miss."""
        self._note(status_of_error(error))
        invalidations = self._runtime.invalidations
        if invalidations is None or not isinstance(error, OUTAGES):
            raise error
        invalidations.remember(call)
        if call[0] not in MISS_ANSWERS:
            raise error
        self._runtime.outages.note(self._runtime.config.location, error)
        return MISS_ANSWERS[call[0]](call[1:], error)

    def _value(self, record: bytes | None, default: Any, full: bytes = b"") -> Any:
        """Return the value of a record that was read, or the default."""
        if record is not None:
            try:
                value = self._decode(record, full)
            except Unreadable:
                self._counters.misses += 1
                return default
            self._counters.hits += 1
            return value
        self._counters.misses += 1
        return default

    def _expire(self, timeout: Timeout) -> Expire:
        if self._limits_timeouts:
            return expire_of_backend_timeout(self.get_backend_timeout, timeout)
        return make_expire(self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout)

    def _deadline(self, moment: datetime | float) -> Expire:
        """Return the ``expire`` argument for a point in time. Subclasses that limit timeouts may make it earlier."""
        left_ms = make_deadline(moment)
        return self._expire(left_ms / 1000) if self._limits_timeouts and isinstance(left_ms, int) else left_ms

    # ------------------------------------------------------------------------------------------- get and set

    def get(self, key: Any, default: Any = None, version: Any = None) -> Any:
        """Return the value under a key, or ``default``."""
        full = self._key(key, version)
        try:
            if (
                self._revalidates
                and (held := self._held_record(full))
                and monotonic() >= self._runtime.revalidate_from_s
            ):
                try:
                    record = self._read("get", self._database, full, held[:FINGERPRINT_BYTES])
                except InvalidArgument:
                    record = self._read(*self._plain_get(full))
                if record == UNCHANGED:
                    record = held
            else:
                record = self._read("get", self._database, full)
        except KeyspaceError as error:
            return self._value(self._failed(("get", self._database, full), error), default)
        if record is None:
            self._note(_FAILED)
            self._counters.misses += 1
            return default
        self._note(_SUCCESS)
        try:
            value = self._decode(record, full)
        except Unreadable:
            self._counters.misses += 1
            return default
        self._counters.hits += 1
        return value

    def _get(self, key: Any, default: Any = None, version: Any = None) -> Steps[Any]:
        """Return the value under a key, or ``default``: for batches."""
        full = self._key(key, version)
        return self._value((yield "get", self._database, full), default, full)

    def _plain_get(self, full: bytes) -> Call:
        """Return the read to send after a node of an earlier release has refused a fingerprint, and send none for a while."""
        self._runtime.revalidate_from_s = monotonic() + _OLD_NODE_RETRY_S
        return "get", self._database, full

    async def aget(self, key: Any, default: Any = None, version: Any = None) -> Any:
        """Return the value under a key, or ``default``."""
        if self._reads_inline:
            return self.get(key, default, version)
        full = self._key(key, version)
        if self._revalidates and (held := self._held_record(full)) and monotonic() >= self._runtime.revalidate_from_s:
            try:
                record = await self._aexecute(("get", self._database, full, held[:FINGERPRINT_BYTES]))
            except InvalidArgument:
                record = await self._aexecute(self._plain_get(full))
            return self._value(held if record == UNCHANGED else record, default, full)
        return self._value(await self._aexecute(("get", self._database, full)), default, full)

    def _set(
        self,
        key: Any,
        value: Any,
        timeout: Timeout = DEFAULT_TIMEOUT,
        version: Any = None,
        nx: bool = False,
        xx: bool = False,
    ) -> Steps[bool]:
        """Store a value without the fast path of :meth:`set`."""
        if nx and xx:
            raise InvalidArgument("nx and xx exclude each other. Pass only one of them.")
        presence = "absent" if nx else "present" if xx else "always"
        return (
            yield "set", self._database, self._key(key, version), self._encode(value), self._expire(timeout), presence
        )

    _set_slowly, _aset_slowly = twins(_set)

    def set(
        self,
        key: Any,
        value: Any,
        timeout: Timeout = DEFAULT_TIMEOUT,
        version: Any = None,
        nx: bool = False,
        xx: bool = False,
    ) -> bool:
        """Store a value.

        Arguments:
            timeout: seconds, a timedelta, or None for no expiry.
            nx: only if there is none under the key.
            xx: only if there is one.
        Returns:
            True if it was stored.
        """
        if nx or xx or self._sets_slowly:
            return self._set_slowly(key, value, timeout, version, nx, xx)
        expire = make_expire(self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout)
        full, encoded = self._key(key, version), self._encode(value)
        try:
            stored: bool = self._write("set", self._database, full, encoded, expire, "always")
        except KeyspaceError as error:
            return bool(self._failed(("set", self._database, full, encoded, expire, "always"), error))
        self._note(_SUCCESS)
        return stored

    async def aset(
        self,
        key: Any,
        value: Any,
        timeout: Timeout = DEFAULT_TIMEOUT,
        version: Any = None,
        nx: bool = False,
        xx: bool = False,
    ) -> bool:
        """Store a value. See :meth:`set`."""
        if nx or xx or self._sets_slowly or type(value) is not str:
            return await self._aset_slowly(key, value, timeout, version, nx, xx)
        expire = make_expire(self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout)
        full, encoded = self._key(key, version), self._encode(value)
        call = ("set", self._database, full, encoded, expire, "always")
        try:
            stored: bool = await self._ado(*call)
        except KeyspaceError as error:
            return bool(self._failed(call, error))
        self._note(_SUCCESS)
        return stored

    def _add(self, key: Any, value: Any, timeout: Timeout = DEFAULT_TIMEOUT, version: Any = None) -> Steps[bool]:
        """Store a value if there is none under the key. Returns True if it was stored."""
        return (yield from self._set(key, value, timeout, version, nx=True))

    add, aadd = twins(_add)

    def _get_many(self, keys: Iterable[Any], version: Any = None) -> Steps[dict[Any, Any]]:
        """Return the values under many keys, as a dict of those that exist."""
        full = self._keys(keys, version)
        if not full:
            return {}
        records = yield "get_many", self._database, list(full)
        values = self._runtime.codec.decode_many(full.values(), records, full)
        self._counters.hits += len(values)
        self._counters.misses += len(full) - len(values)
        return values

    get_many, aget_many = twins(_get_many)

    def _set_many(
        self, data: Mapping[Any, Any], timeout: Timeout = DEFAULT_TIMEOUT, version: Any = None
    ) -> Steps[list[Any]]:
        """Store many values, all or none of them. Returns the keys that were not stored: an empty list."""
        if not data:
            return []
        full = self._key_list(list(data), version)
        pairs = list(zip(full, self._runtime.codec.encode_many(data.values()), strict=True))
        stored = yield "set_many", self._database, pairs, self._expire(timeout)
        return [] if stored else list(data)

    set_many, aset_many = twins(_set_many)

    # ------------------------------------------------------------------------------------------- the rest of BaseCache

    def _touch(self, key: Any, timeout: Timeout = DEFAULT_TIMEOUT, version: Any = None) -> Steps[bool]:
        """Set a new timeout for a key. Returns True if it existed."""
        return (yield "touch", self._database, self._key(key, version), self._expire(timeout))

    touch, atouch = twins(_touch)

    def _delete(self, key: Any, version: Any = None) -> Steps[bool]:
        """Delete a key. Returns True if it existed."""
        return (yield "delete", self._database, self._key(key, version))

    delete, adelete = twins(_delete)

    def _delete_many(self, keys: Iterable[Any], version: Any = None) -> Steps[None]:
        """Delete many keys."""
        full = list(self._keys(keys, version))
        if full:
            yield "delete_many", self._database, full

    delete_many, adelete_many = twins(_delete_many)

    def _has_key(self, key: Any, version: Any = None) -> Steps[bool]:
        """Return True if the key is present."""
        return not self._runtime.codec.counts_as_missing((yield "get", self._database, self._key(key, version)))

    has_key, ahas_key = twins(_has_key)

    def _incr(
        self,
        key: Any,
        delta: int = 1,
        version: Any = None,
        *,
        default: int | None = None,
        timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> Steps[int]:
        """Add to an integer, atomically; its timeout stays as it is.

        Arguments:
            default: the starting value of a missing key.
            timeout: for a key that this call creates.
        Returns:
            The new number.
        Raises:
            MissingKey: (a ValueError) the key is missing, and there is no default.
            NotANumber, NumberOverflow: nothing was changed.
        """
        delta, default = checked_int64("delta", delta), None if default is None else checked_int64("default", default)
        full, flags = self._key(key, version), self._runtime.codec.flags
        try:
            return (yield "incr", self._database, full, delta, default, self._expire(timeout), flags)
        except MissingKey as error:
            raise _missing_counter(key) from error

    _incr_slowly, aincr = twins(_incr)

    def incr(
        self,
        key: Any,
        delta: int = 1,
        version: Any = None,
        *,
        default: int | None = None,
        timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> int:
        """Add to an integer atomically and return the result. See :meth:`aincr` for the arguments."""
        if self._sets_slowly:
            return self._incr_slowly(key, delta, version, default=default, timeout=timeout)
        if type(delta) is not int or not INT64_MIN <= delta <= INT64_MAX:
            delta = checked_int64("delta", delta)
        if default is not None:
            default = checked_int64("default", default)
        expire = None if default is None and timeout is DEFAULT_TIMEOUT else self._expire(timeout)
        call = ("incr", self._database, self._key(key, version), delta, default, expire, self._runtime.codec.flags)
        try:
            number: int = self._write(*call)
        except KeyspaceError as error:
            try:
                # The planner finds out whether the record is an unreadable one.
                return self._execute(call) if isinstance(error, NotANumber) else self._failed(call, error)
            except MissingKey as missing:
                raise _missing_counter(key) from missing
        self._note(_SUCCESS)
        return number

    def _decr(
        self,
        key: Any,
        delta: int = 1,
        version: Any = None,
        *,
        default: int | None = None,
        timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> Steps[int]:
        """Subtract from an integer. See :meth:`incr`."""
        return (yield from self._incr(key, -checked_int64("delta", delta), version, default=default, timeout=timeout))

    decr, adecr = twins(_decr)

    def _clear(self, everything: bool = False) -> Steps[int]:
        """Delete the database's evictable records: those that caches have written, of all prefixes and versions.

        Arguments:
            everything: also those that are not evictable.
        Returns:
            The number of records deleted.
        """
        return (yield "clear", self._database, everything)

    clear, aclear = twins(_clear)

    def _incr_version(self, key: Any, delta: int = 1, version: Any = None) -> Steps[int]:
        """Move a key to another version, atomically, with its timeout. Returns the new version."""
        old = self.version if version is None else version
        new: int = old + delta
        if not (yield "rename", self._database, self._key(key, old), self._key(key, new)):
            raise MissingKey(f"Key {key!r} not found in version {old}. Nothing was changed.")
        return new

    incr_version, aincr_version = twins(_incr_version)

    def _decr_version(self, key: Any, delta: int = 1, version: Any = None) -> Steps[int]:
        """Move a key to an earlier version. See :meth:`incr_version`."""
        return (yield from self._incr_version(key, -delta, version))

    decr_version, adecr_version = twins(_decr_version)

    def close(self, **kwargs: Any) -> None:
        """Do nothing: Django calls this after each request, and the store stays open for the process."""

    async def aclose(self, **kwargs: Any) -> None:
        """Do nothing. See :meth:`close`."""

    def shutdown(self) -> None:
        """Sync and close the store in this process; the next call opens it again."""
        self._runtime.engine.close()

    @property
    def last_status(self) -> Status | None:
        """Status of this alias's last call in this thread or task (Keyspace's codes); None before the first."""
        return self._runtime.last_status.get()

    # Other names for methods, from Keyspace and Kyoto Tycoon.
    exists, aexists = has_key, ahas_key
    get_bulk, aget_bulk = get_many, aget_many
    incr_double, aincr_double = ExtraMethods.incr_float, ExtraMethods.aincr_float
    list_keyvalues, alist_keyvalues = DirtyMethods.list_key_values, DirtyMethods.alist_key_values
    dirty_list_keyvalues, adirty_list_keyvalues = (
        DirtyMethods.dirty_list_key_values,
        DirtyMethods.adirty_list_key_values,
    )
    pop, apop = ExtraMethods.remove, ExtraMethods.aremove
    seize, aseize = ExtraMethods.remove, ExtraMethods.aremove


def _missing_counter(key: object) -> MissingKey:
    return MissingKey(f"Key {key!r} not found. Set it first, or pass a default.")


for _name, _replaced in REPLACED.items():
    setattr(KeyspaceCache, _name, _replaced)


class RefusedCache(KeyspaceCache):
    """A cache with wrong settings, made while Django runs its system checks. Every call raises the error."""

    _refusal: Exception

    def __getattr__(self, name: str) -> Any:
        raise self._refusal


_NO_OPTIONS: Final[dict[str, Any]] = {}
