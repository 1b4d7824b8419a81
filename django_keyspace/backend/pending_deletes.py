"""Invalidates the keys of failed writes once the store is back.

With ``on_error="miss"``, callers carry on after a failed ``set`` or ``delete``, while the store keeps the old value. The process
deletes it before its next call. A thread retries as well, because the visitor's next request may reach another process.
"""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Iterator
from itertools import islice
from time import monotonic, sleep
from typing import TYPE_CHECKING, Any, Final
from weakref import ref

from django_keyspace._utils.process_id import process_id
from django_keyspace._utils.rate_limited_log import RateLimitedLog
from django_keyspace.backend.waiting_steps import PAUSE, apause, pauses_s
from django_keyspace.client.embedded import Engine
from django_keyspace.conf import Config
from django_keyspace.exceptions import KeyspaceError, LocalError, NoConnection
from django_keyspace.operations import BLOCKS, Call, ops, presence_of
from django_keyspace.operations.range_scans import SLICE_KEYS, delete_range
from django_keyspace.operations.steps import Steppable, Steps

if TYPE_CHECKING:
    from django_keyspace.client.remote import RemoteEngine

logger = logging.getLogger("django_keyspace.backend")

DELETES_MAX: Final = 100_000
"""How many keys, prefixes and patterns a process remembers for each alias."""
RETRY_S: Final = 0.5
_PATIENCE_S: Final = 0.25
"""Other calls wait for the deletes until these have taken this long. Then the store counts as unreachable."""
_WRITES_OF_ONE_KEY: Final = frozenset({"set", "touch", "incr", "incr_float", "append", "set_expiry"})


class _Claim:
    """Held by the one thread or task that sends the deletes. A delete that is sent twice could remove a newer value."""

    def __init__(self) -> None:
        self.patient_until_s = monotonic() + _PATIENCE_S


class InvalidatingEngine(Steppable):
    """Wraps an engine, and sends the pending deletes before other calls.

    It has no lock, because a signal handler or the garbage collector may use the cache at any line.
    """

    reads_inline = False
    _thrown = (BaseException,)  # a cancelled call releases its claim

    def __init__(self, engine: Engine, config: Config, remote: RemoteEngine | None) -> None:
        self.engine = engine
        self.write = self.execute
        self.close = engine.close
        self._config = config
        self._remote = remote
        # Each entry has a mark of its own, which shows whether it was added again while it was being sent.
        self._keys: dict[bytes, object] = {}
        self._ranges: dict[Call, object] = {}
        self._clear: Call = ("clear", config.database, False)
        self._claims: dict[int, ref[_Claim]] = {}
        self._pid = process_id()
        self._retrying: threading.Thread | None = None
        self._log = RateLimitedLog(logger)

    def read(self, name: str, *arguments: Any) -> Any:
        """Do a read. Raises KeyspaceError."""
        if self._keys or self._ranges:
            return self.execute(name, *arguments)
        return self.engine.read(name, *arguments)

    def execute(self, name: str, *arguments: Any) -> Any:
        """Do an operation. Raises KeyspaceError."""
        if (self._keys or self._ranges) and not self._may_pass((name, *arguments)):
            self._run(self._flush())
        return self.engine.execute(name, *arguments)

    async def aexecute(self, name: str, *arguments: Any) -> Any:
        """Async version of :meth:`execute`."""
        if (self._keys or self._ranges) and not self._may_pass((name, *arguments)):
            await self._arun(self._flush())
        return await self.engine.aexecute(name, *arguments)

    def _may_pass(self, call: Call) -> bool:
        """Return whether a call reads only unaffected keys, and in a way that can work while writes fail."""
        level, call = (call[1], call[4]) if call[0] == "at" else (self._config.consistency, call)
        if self._ranges or call[0] not in ("get", "get_many", "ttl") or (self._config.is_remote and level == "safe"):
            return False
        return self._keys.keys().isdisjoint(call[2] if call[0] == "get_many" else [call[2]])

    def remember(self, call: Call) -> None:
        """Schedule the invalidation of what a failed call would have changed."""
        self._check_fork()
        for target in _outdated_by(call, self._config.evictable):
            if len(self._keys) + len(self._ranges) >= DELETES_MAX:
                self._overflow()
                break
            if isinstance(target, bytes):
                self._keys[target] = object()
            else:
                self._ranges[target] = object()
        if (self._keys or self._ranges) and (self._retrying is None or not self._retrying.is_alive()):
            self._retrying = threading.Thread(target=_retry, args=(ref(self),), name="keyspace-deletes", daemon=True)
            with contextlib.suppress(RuntimeError):  # no more threads, or the process is ending
                self._retrying.start()

    def _overflow(self) -> None:
        consequence = "Further deletes are lost: repeat them when the store is reachable again."
        if self._config.evictable:
            self._ranges[self._clear] = object()
            consequence = "The cache will be cleared when the store is reachable again."
        message = f"More than {DELETES_MAX:,} invalidations are waiting for {self._config.location}. {consequence}"
        self._log.say(logging.ERROR, (), message)

    def _check_fork(self) -> None:
        if self._pid != process_id():  # the parent sends its own deletes
            self._pid, self._keys, self._ranges = process_id(), {}, {}

    def _flush(self) -> Steps[None]:
        self._check_fork()
        for pause_s in pauses_s(_PATIENCE_S):
            claim = _Claim()
            holder = self._claims.setdefault(self._pid, ref(claim))()
            if holder is claim:
                try:
                    return (yield from self._send())
                finally:
                    self._claims.pop(self._pid, None)
            if holder is None:  # its call was interrupted
                self._claims.pop(self._pid, None)
            elif monotonic() > holder.patient_until_s:
                break
            else:
                yield PAUSE, pause_s
        raise NoConnection("The keys of failed writes are still being invalidated. Nothing was read or changed.")

    def _send(self) -> Steps[None]:
        size = 8  # small at first, since every call tries this during an outage
        while self._keys:
            marks = {key: self._keys.get(key) for key in list(islice(self._keys, size))}
            with contextlib.suppress(LocalError):  # a retry would be refused again
                yield from ops.delete_many(self._config.database, list(marks))
            for key, mark in marks.items():
                if self._keys.get(key) is mark:
                    self._keys.pop(key, None)
            size = SLICE_KEYS
        while calls := list(islice(self._ranges, 1)):
            call, mark = calls[0], self._ranges.get(calls[0])
            with contextlib.suppress(LocalError):
                if call[0] == "delete_range":
                    yield from delete_range(*call[1:])
                else:
                    yield call
            if self._ranges.get(call) is mark:
                self._ranges.pop(call, None)

    def _execute(self, call: Call) -> Any:
        return sleep(call[1]) if call[0] == PAUSE else self.engine.execute(*call)

    async def _aexecute(self, call: Call) -> Any:
        return await (apause(call[1]) if call[0] == PAUSE else self.engine.aexecute(*call))


def _retry(reference: ref[InvalidatingEngine]) -> None:
    """Retry the pending deletes of an engine until none is left, or until the engine is no longer used."""
    while True:
        sleep(RETRY_S)
        engine = reference()
        if engine is None or not (engine._keys or engine._ranges):
            return
        if engine._remote is not None:  # other processes may reconnect long before the breaker would let this one try
            engine._remote.allow_probe()
        with contextlib.suppress(KeyspaceError):
            engine._run(engine._flush())
        del engine


def _outdated_by(call: Call, evictable: bool) -> Iterator[bytes | Call]:
    """Yield the keys that a failed call leaves outdated, and its deletes of whole ranges.

    A non-evictable record may be the only copy, so it goes only if the call deletes its key unconditionally.
    """
    name = call[0]
    if name in BLOCKS:
        for inner in call[-1] if evictable or name == "batch" else ():
            yield from _outdated_by(inner, evictable)
    elif presence_of(call) == "absent" or (name == "cas" and call[2][0] == "absent"):
        return  # it would not have changed an existing value, which may be another process's lock
    elif name in ("delete", "remove") or (name == "set" and call[4] == 0) or (name == "touch" and call[3] == 0):
        yield call[2]
    elif name == "delete_many":
        yield from call[2]
    elif name == "set_many" and (evictable or call[3] == 0):
        yield from (key for key, _ in call[2])
    elif not evictable:
        return
    elif name in _WRITES_OF_ONE_KEY:
        yield call[2]
    elif name == "cas":
        yield call[2][1]
    elif name == "rename":
        yield from call[2:]
    elif name in ("prune", "delete_range"):
        yield call
    elif name == "clear":
        yield "clear", call[1], False
