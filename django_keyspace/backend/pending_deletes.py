"""Repeats the deletes that an outage has prevented, and invalidates the keys of failed writes.

With ``on_error="miss"``, callers carry on after a failed ``set`` or ``delete``, while the store keeps the old value. The process
deletes it before its next call. A thread retries as well, because the visitor's next request may reach another process.

With any ``on_error``, that thread also finishes invalidations of tags, and releases leases that have no holder.
"""

from __future__ import annotations

import contextlib
import logging
import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, islice
from time import monotonic, sleep
from typing import TYPE_CHECKING, Any, Final
from weakref import ref

from django_keyspace._platform.process_id import process_id
from django_keyspace._platform.threads import DaemonThread
from django_keyspace._utils.quoting import shown
from django_keyspace._utils.rate_limited_log import RateLimitedLog
from django_keyspace.backend.bypass import BypassEngine, never_bypassed
from django_keyspace.backend.conf import Config
from django_keyspace.backend.effects import EffectRunner, Sleep
from django_keyspace.backend.fallbacks import unlogged
from django_keyspace.backend.planner import latest_records
from django_keyspace.backend.waiting_steps import pauses_s
from django_keyspace.client.embedded import Engine
from django_keyspace.exceptions import (
    KeyspaceError,
    LocalError,
    NoConnection,
    NotSupported,
    StorageError,
    UnknownOperation,
    UnknownOutcome,
)
from django_keyspace.operations import BY_KEY, CHANGES, DATA_READS, OPERATIONS, WRITES, Call, named_keys, ops, safe_read
from django_keyspace.operations.range_scans import SLICE_KEYS, RangeScan, delete_range
from django_keyspace.operations.steps import Steps
from django_keyspace.store.clock import boot_ms
from django_keyspace.store.record import FLAGS_AT, Flag, revision_of, unchanged
from django_keyspace.store.tag_records import LOG_KEY, RESERVED_PREFIX

if TYPE_CHECKING:
    from django_keyspace.client.remote import RemoteEngine

logger = logging.getLogger("django_keyspace.backend")

DELETES_MAX: Final = 100_000
"""How many keys, prefixes and patterns a process remembers for each alias."""
EVERY_TAG: Final = ""
"""No tag has this name. It replaces the names beyond that limit."""
RETRY_S: Final = 0.5
_PATIENCE_S: Final = 0.25
"""Calls that use affected keys wait until the deletes have run this long. Then the store counts as unreachable."""
_FOREGROUND_OPERATIONS_MAX: Final = 24
"""A call leaves a longer backlog to the thread."""
_RELEASE_ATTEMPTS: Final = 10
"""A claim may still reach the store after its release, so a release that finds nothing is sent this many times."""
_IN_TRANSIT_MS: Final = 50
"""A write with an unknown outcome counts as done this long after its start, although its caller waits longer."""
_STATUS_AGE_MS_MAX: Final = 100
_READS: Final = DATA_READS & BY_KEY
_OVERWRITES: Final = (WRITES & BY_KEY) - {"touch", "set_expiry", "remove_expiry", "incr", "incr_float", "set_tagged"}
"""The writes whose failure outdates their keys. A ``set_tagged`` fails as the ``set`` that it was planned for."""
_WITHOUT_RECORDS: Final = frozenset(
    name for name, row in OPERATIONS.items() if row.kind == "read" and not row.parameters
)

_Invalidate = Callable[[Collection[str]], object]


@dataclass(eq=False)
class _Failure:
    """When a call failed, by the host's steady clock, and a revision that the store had reached by then."""

    at_ms: int
    revision: int | None = None


class _Attempt:
    """The steps of one attempt to send an alias's pending deletes.

    A non-evictable record is deleted only if its revision is one that the store had reached at the failure. A folder's revision
    is read at that moment. A node looks it up afterwards (``store/revision_history.py``).
    """

    def __init__(self, config: Config) -> None:
        self._config = config
        self._database = config.database
        self._asked_ms: int | None = None
        self._log_clock_offset_ms = 0
        self._has_kept_records = True

    def delete_keys(self, failures: Mapping[bytes, _Failure]) -> Steps[list[bytes]]:
        """Delete keys. Returns those that changed meanwhile, and need another attempt."""
        if (yield from self._needs_care()):
            return (yield from self._delete_older(failures))
        yield from ops.delete_many(self._database, list(failures))
        return []

    def delete_range(self, call: Call, failure: _Failure) -> Steps[None]:
        """Retry a ``delete_range``."""
        _, database, prefix, matches, atomic = call
        if not (yield from self._needs_care()):
            yield from delete_range(database, prefix, matches, atomic)
            return
        scan = RangeScan(database, prefix, page_rows=SLICE_KEYS)
        for page in scan:
            keys = list(filter(matches, scan.take((yield page))))
            while keys:
                keys = yield from self._delete_older(dict.fromkeys(keys, failure))

    def _needs_care(self) -> Steps[bool]:
        """Return whether the database may have non-evictable records."""
        if self._asked_ms is None or boot_ms() - self._asked_ms > _STATUS_AGE_MS_MAX:
            status = yield from ops.status()
            self._asked_ms = boot_ms()
            # The reply's latency and rounding can only move a failure further into the past.
            self._log_clock_offset_ms = status["log_time_ms"] - self._asked_ms - 2
            self._has_kept_records = status["kept_records_by_database"][self._database] > 0
        return self._has_kept_records or not self._config.evictable

    def _delete_older(self, failures: Mapping[bytes, _Failure]) -> Steps[list[bytes]]:
        found = zip(failures, (yield from latest_records(self._database, list(failures))), strict=True)
        records = {key: record for key, record in found if record is not None}
        kept = [key for key, record in records.items() if not record[FLAGS_AT] & Flag.EVICTABLE]
        yield from self._find_revisions([failures[key] for key in kept])
        for key in kept:
            if revision_of(records[key])[0] > (failures[key].revision or 0):
                del records[key]
                logger.warning(
                    "A failed delete of %s in %s was not repeated, because the record is not evictable and may be newer than "
                    "the failure. Delete it again if it is outdated.",
                    shown(key.decode(errors="replace")),
                    self._config.location,
                )
        if not records:
            return []
        swaps = [("cas", self._database, unchanged(key, record), None, None) for key, record in records.items()]
        answers = yield from ops.batch(swaps)
        return [key for key, (word, result) in zip(records, answers, strict=True) if word == "ok" and not result[0]]

    def _find_revisions(self, failures: Sequence[_Failure]) -> Steps[None]:
        unknown = [failure for failure in dict.fromkeys(failures) if failure.revision is None]
        if unknown and self._config.is_remote:
            times_ms = [max(failure.at_ms + self._log_clock_offset_ms, 0) for failure in unknown]
            with contextlib.suppress(UnknownOperation, NotSupported):  # a node of an earlier release
                for failure, revision in zip(unknown, (yield from ops.revisions_at(times_ms)), strict=True):
                    failure.revision = revision


class _Claim:
    """Held by the one thread or task that sends the deletes. A delete that is sent twice could remove a newer value."""

    def __init__(self) -> None:
        self.patient_until_s = monotonic() + _PATIENCE_S


class InvalidatingEngine(EffectRunner):
    """Wraps an engine, and sends the pending deletes before the calls that they affect.

    It has no lock, because a signal handler or the garbage collector may use the cache at any line.
    """

    reads_inline = False
    _thrown = (BaseException,)  # a cancelled call releases its claim

    def __init__(
        self, engine: Engine, config: Config, remote: RemoteEngine | None, bypass: BypassEngine | None
    ) -> None:
        self.engine = engine
        self.write = self.execute
        self.close = engine.close
        self._send_operation, self._asend_operation = engine.execute, engine.aexecute
        self._config = config
        self._remote = remote
        self._bypass = bypass
        # An entry with another failure was added again while it was being sent.
        self._tags: dict[bytes, _Failure] = {}
        self._keys: dict[bytes, _Failure] = {}
        self._ranges: dict[Call, _Failure] = {}
        # The ranges by the length of their prefix, and then by the prefix. Those that were sent stay until all are.
        self._range_index: dict[int, dict[bytes, set[Call]]] = {}
        self._releases: dict[Call, int] = {}
        self._repeats: dict[tuple[_Invalidate, str], None] = {}
        self._clear: Call = ("clear", config.database, False)
        self._claims: dict[int, ref[_Claim]] = {}
        self._is_backlog_long = False
        self._pid = process_id()
        self._retrying: threading.Thread | None = None
        self._log = RateLimitedLog(logger)

    def read(self, name: str, *arguments: Any) -> Any:
        """Run a read. Raises KeyspaceError."""
        if self._keys or self._ranges or self._tags:
            return self.execute(name, *arguments)
        return self.engine.read(name, *arguments)

    def execute(self, name: str, *arguments: Any) -> Any:
        """Run an operation. Raises KeyspaceError."""
        if self._keys or self._ranges or self._tags:
            self._run(self._catch_up((name, *arguments)))
        began_ms = boot_ms()
        try:
            return self.engine.execute(name, *arguments)
        except UnknownOutcome as error:
            vars(error)["_began_ms"] = began_ms
            raise

    async def aexecute(self, name: str, *arguments: Any) -> Any:
        """Async version of :meth:`execute`."""
        if self._keys or self._ranges or self._tags:
            await self._arun(self._catch_up((name, *arguments)))
        began_ms = boot_ms()
        try:
            return await self.engine.aexecute(name, *arguments)
        except UnknownOutcome as error:
            vars(error)["_began_ms"] = began_ms
            raise

    # ------------------------------------------------------------------------------------------- remembering

    def remember(self, call: Call, error: KeyspaceError | None = None) -> None:
        """Schedule the invalidation of what a failed call would have changed."""
        self._check_fork()
        failure = None
        for target in _outdated_by(call, self._config.evictable):
            failure = failure or self._failure(error)
            pending: dict[Any, _Failure] = self._ranges
            if isinstance(target, bytes):
                pending = self._tags if target.startswith(RESERVED_PREFIX) else self._keys
            if target not in pending and len(self._keys) + len(self._ranges) + len(self._tags) >= DELETES_MAX:
                self._overflow(failure)
                break
            pending[target] = failure
            match target:
                case "delete_range", _, prefix, _, _:
                    self._range_index.setdefault(len(prefix), {}).setdefault(prefix, set()).add(target)
        self._start_thread()

    def release_later(self, release: Call) -> None:
        """Schedule the ``cas`` that deletes a lease if it has a certain owner."""
        self._check_fork()
        if len(self._releases) < DELETES_MAX:
            self._releases[release] = _RELEASE_ATTEMPTS
        self._start_thread()

    def repeat_later(self, invalidate: _Invalidate, names: Collection[str]) -> None:
        """Schedule an invalidation of tags in several aliases, for the time when this one is back."""
        self._check_fork()
        for name in names:
            self._repeats[invalidate, name if len(self._repeats) < DELETES_MAX else EVERY_TAG] = None
        self._start_thread()

    def _failure(self, error: KeyspaceError | None) -> _Failure:
        now_ms = boot_ms()
        failure = _Failure(min(now_ms, getattr(error, "_began_ms", now_ms) + _IN_TRANSIT_MS))
        if self._remote is None:  # a folder can be read while writes fail
            with contextlib.suppress(KeyspaceError):
                _, failure.revision, _, _ = self.engine.read(*safe_read(("get_many", self._config.database, [])))
        return failure

    def _overflow(self, failure: _Failure) -> None:
        consequence = "Further deletes are lost: repeat them when the store is reachable again."
        if self._config.evictable:
            self._ranges[self._clear] = failure
            consequence = "The cache will be cleared when the store is reachable again."
        message = f"More than {DELETES_MAX:,} invalidations are waiting for {self._config.location}. {consequence}"
        self._log.log(logging.ERROR, (), message)

    def _has_work(self) -> bool:
        return bool(self._keys or self._ranges or self._tags or self._releases or self._repeats)

    def _start_thread(self) -> None:
        if self._has_work() and (self._retrying is None or not self._retrying.is_alive()):
            self._retrying = DaemonThread(target=_retry, args=(ref(self),), name="keyspace-deletes")
            with contextlib.suppress(RuntimeError):  # no more threads, or the process is ending
                self._retrying.start()

    def _check_fork(self) -> None:
        if self._pid != process_id():  # the parent sends its own deletes
            self._pid, self._keys, self._ranges, self._tags, self._releases = process_id(), {}, {}, {}, {}
            self._repeats, self._is_backlog_long = {}, False

    # ------------------------------------------------------------------------------------------- sending

    def _catch_up(self, call: Call) -> Steps[None]:
        """Send pending deletes before a call. Raises KeyspaceError if some that affect the call are left."""
        self._check_fork()
        level = self._config.consistency
        if call[0] == "at":
            _, level, _, _, call = call
        is_read = call[0] in _READS
        # Some reads work while writes fail. During an outage, all other calls end here, before any key is looked up.
        needs_leader = self._config.is_remote and level == "safe"
        if self._bypass and self._bypass.is_active:
            if call[0] in CHANGES or (needs_leader and self._config.replica is None):
                yield from self._bypass.admit(call)
        elif not self._is_backlog_long and (not is_read or needs_leader):
            try:
                yield from self._flush(0, is_limited=True)
            except StorageError:
                if not is_read:
                    raise
        if self._affects(call):
            if self._bypass:
                yield from self._bypass.admit(("delete_many", self._config.database, []))
            if not (is_read and self._is_backlog_long):
                yield from self._flush(_PATIENCE_S, is_limited=is_read)
            if self._affects(call):
                message = "The keys of failed writes are still being invalidated. Nothing was read or changed."
                raise unlogged(NoConnection(message))

    def _affects(self, call: Call) -> bool:
        """Return whether a pending delete may affect a record that a call uses."""
        if call[0] in _WITHOUT_RECORDS:
            return False
        keys = named_keys(call)
        if keys is None or self._tags or self._clear in self._ranges:
            return bool(self._keys or self._ranges or self._tags)
        return not self._keys.keys().isdisjoint(keys) or self._has_range_with(keys)

    def _has_range_with(self, keys: list[bytes]) -> bool:
        """Return whether one of the keys is in a range that is still to be deleted."""
        longest = max(map(len, keys), default=0)
        for length, by_prefix in self._range_index.copy().items():
            for key in keys if length <= longest else ():
                for call in tuple(by_prefix.get(key[:length], ())):
                    matches = call[3]
                    if (matches is None or matches(key)) and call in self._ranges:
                        return True
        return False

    def _flush(self, patience_s: float, *, is_limited: bool = False) -> Steps[None]:
        """Send the deletes, or wait for the thread or task that is sending them."""
        pauses = pauses_s(patience_s)
        while True:
            claim = _Claim()
            holder = self._claims.setdefault(self._pid, ref(claim))()
            if holder is claim:
                try:
                    return (yield from self._limited(self._send_deletes()) if is_limited else self._send_deletes())
                finally:
                    self._claims.pop(self._pid, None)
            if holder is None:  # the holder's call was interrupted
                self._claims.pop(self._pid, None)
            elif monotonic() > holder.patient_until_s or (pause_s := next(pauses, None)) is None:
                return None
            else:
                yield Sleep(pause_s)

    def _limited(self, steps: Steps[None]) -> Steps[None]:
        with contextlib.suppress(StopIteration):
            call = next(steps)
            for _ in range(_FOREGROUND_OPERATIONS_MAX):
                try:
                    answer = yield call
                except KeyspaceError as error:
                    call = steps.throw(error)
                else:
                    call = steps.send(answer)
            self._is_backlog_long = True
            self._start_thread()

    def _send_deletes(self) -> Steps[None]:
        deletes = _Attempt(self._config)
        size = 8  # small at first, since every call tries this during an outage
        while self._tags or self._keys or self._ranges:
            done: dict[Any, _Failure]
            pending: dict[Any, _Failure]
            with contextlib.suppress(LocalError):  # a retry would be refused again
                if self._tags:
                    # Without the log, no running computation stores its result.
                    pending, done = self._tags, _first(self._tags, size)
                    yield from ops.delete_many(self._config.database, [LOG_KEY, *done])
                elif self._clear in self._ranges:
                    pending, done = self._ranges, _entries(self._ranges, [self._clear])
                    yield self._clear
                elif self._keys:
                    pending, done = self._keys, _first(self._keys, size)
                    for key in (yield from deletes.delete_keys(done)):
                        del done[key]
                else:
                    pending, done = self._ranges, _first(self._ranges, 1)
                    for call, failure in done.items():
                        if call != self._clear:
                            yield from deletes.delete_range(call, failure)
            for target, failure in done.items():
                if pending.get(target) is failure:
                    pending.pop(target, None)
            size = SLICE_KEYS
        self._range_index = self._range_index if self._ranges else {}  # another thread may just have added one
        self._is_backlog_long = False

    def _release_leases(self) -> Steps[None]:
        for release, attempts in list(self._releases.items()):
            try:
                is_done, _ = yield release
            except LocalError:
                is_done = True
            if is_done or attempts == 1:
                self._releases.pop(release, None)
            else:
                self._releases[release] = attempts - 1

    def _repeat_invalidations(self) -> None:
        """An invalidation that meets an outage schedules itself again."""
        names = defaultdict[_Invalidate, list[str]](list)
        for invalidate, name in list(self._repeats):
            self._repeats.pop((invalidate, name), None)
            names[invalidate].append(name)
        for invalidate in names:
            with contextlib.suppress(KeyspaceError):
                invalidate(names[invalidate])


def _retry(reference: ref[InvalidatingEngine]) -> None:
    """Retry the pending deletes of an engine until none is left, or until the engine is no longer used."""
    while True:
        sleep(RETRY_S)
        engine = reference()
        if engine is None or not engine._has_work():
            return
        if engine._remote is not None:  # other processes may reconnect long before the breaker would let this one try
            engine._remote.allow_probe()
        with contextlib.suppress(KeyspaceError):
            with never_bypassed():
                engine._run(engine._flush(_PATIENCE_S))
            engine._repeat_invalidations()
            engine._run(engine._release_leases())
        del engine


def _first(pending: dict[Any, _Failure], count: int) -> dict[Any, _Failure]:
    # With chain(), the iteration both begins and ends inside list(), where no other thread can change the dict.
    return _entries(pending, list(islice(chain(pending), count)))


def _entries(pending: dict[Any, _Failure], targets: list[Any]) -> dict[Any, _Failure]:
    return {target: failure for target in targets if (failure := pending.get(target)) is not None}


def _outdated_by(call: Call, evictable: bool) -> Iterator[bytes | Call]:
    """Yield the keys that a failed call leaves outdated, and its deletes of whole ranges.

    A non-evictable record may be the only copy, so it is deleted only if the call deletes its key unconditionally. A
    failed ``touch`` or ``incr`` invalidates nothing: deleting the key would free a lock or reset a rate limit.
    """
    match call:
        case ("batch" | "atomic") as name, *_, calls:
            for inner in calls if evictable or name == "batch" else ():
                yield from _outdated_by(inner, evictable)
        case ("set", _, _, _, _, "absent", *_) | ("cas", _, ("absent", _), _, _):
            pass  # it would not have changed an existing value, which may be another process's lock
        case "invalidate", _, tag_keys:
            yield from tag_keys
        case "remove", _, _ if not evictable:
            pass  # the caller has not received the value
        case _ if _deletes(call):
            yield from named_keys(call) or ()
        case _ if not evictable or _renews(call):
            pass
        case name, *_ if name in _OVERWRITES:
            yield from named_keys(call) or ()
        case "set_expiry", _, key, 0:
            yield key
        case "prune", database, prefix:
            yield "delete_range", database, prefix, None, None
        case "delete_range", database, prefix, matches, atomic:
            yield "delete_range", database, prefix, matches, False if atomic is False else None
        case "clear", database, _:
            yield "clear", database, False


def _deletes(call: Call) -> bool:
    """Return whether a call deletes its keys, including through a timeout of 0."""
    match call:
        case ("set", _, _, _, expire, _, *_) | ("set_many", _, _, expire, *_) | ("touch", _, _, expire):
            return bool(expire == 0)
    return call[0] in ("delete", "remove", "delete_many")


def _renews(call: Call) -> bool:
    """Return whether a call is a ``cas`` that only gives a value another timeout, as the holder of a lock does."""
    match call:
        case "cas", _, ("value", _, old_type, old_payload), (value_type, _, payload), expire:
            return bool(expire != 0 and (old_type, old_payload) == (value_type, payload))
    return False
