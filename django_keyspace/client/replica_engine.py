"""Engines that read from the store of a node on this host and send everything else to the node: the ``replica`` option.

Any node's store answers dirty and session reads. Safe and lease reads are answered locally only by a single node's
store.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from time import time_ns
from typing import Any, Final, Protocol

from django_keyspace.client.consistency import LeveledEngine, ReadNote, current_session, note_seen, process, seen_index
from django_keyspace.client.embedded import Engine, takes_long
from django_keyspace.client.local_replica import Replica
from django_keyspace.client.topology import Cluster
from django_keyspace.exceptions import KeyspaceError, LocalError
from django_keyspace.operations import OPERATIONS, Call, check_call
from django_keyspace.store import clock
from django_keyspace.store.read_only import READABLE_HERE

SESSION: Final = "session"
LOCAL_LEVELS: Final = ("dirty", SESSION)
"""The consistency levels that a local replica can serve."""
_SEARCHES: Final = frozenset(name for name, row in OPERATIONS.items() if row.takes("pattern", "origin"))
"""Reads for which an invalid argument could do more harm than finding nothing."""
_Answer = tuple[Any, int, int, str]
_ELSEWHERE: Final = object()


class NetworkEngine(Engine, Protocol):
    """An engine that sends its calls to nodes."""

    @property
    def cluster(self) -> Cluster | None:
        """The topology of the cluster; None for a single node."""


class LocalReplicaEngine:
    """An engine that answers reads from the store of a node on this host where it can.

    Arguments:
        engine: the engine for all other calls, over the network.
        replica: the node on this host.
    """

    reads_inline = False

    def __init__(self, engine: NetworkEngine, replica: Replica) -> None:
        self.engine = engine
        self.replica = replica
        self.write = engine.execute
        self.read = _safe_reader(engine, replica, engine.execute)
        self._read_here = _safe_reader(engine, replica, _not_local)

    def over(self, engine: NetworkEngine) -> LocalReplicaEngine:
        """Return an engine that reads the same replica, but sends all other calls to ``engine``."""
        return LocalReplicaEngine(engine, self.replica)

    def execute(self, name: str, *arguments: Any) -> Any:
        """Run an operation. Raises :class:`KeyspaceError` only."""
        if name == "at":
            answer = self.answer(*arguments)
            if answer is not None:
                return answer
        elif self._is_read(name, arguments):
            return self.read(name, *arguments)
        return self.engine.execute(name, *arguments)

    async def aexecute(self, name: str, *arguments: Any) -> Any:
        """Async version of :meth:`execute`. Long reads run in a thread."""
        if name == "at" or self._is_read(name, arguments):
            if (copy := self.replica.copy) is not None and takes_long(name, arguments, copy.store):
                answer = await asyncio.to_thread(self._answer_locally, name, arguments)
            else:
                answer = self._answer_locally(name, arguments)
            if answer is not _ELSEWHERE:
                return answer
        return await self.engine.aexecute(name, *arguments)

    def _is_read(self, name: str, arguments: Sequence[Any]) -> bool:
        """Return True if an operation, or all of a batch, are reads that any copy can answer."""
        if name == "batch":
            return all(call[0] in READABLE_HERE for call in arguments[0])
        copy = self.replica.copy
        if name in _SEARCHES and copy is not None:
            try:
                check_call((name, *arguments), copy.store.limits)
            except KeyspaceError:
                return False  # let the node report what is wrong with the call
        return name in READABLE_HERE

    def _answer_locally(self, name: str, arguments: Sequence[Any]) -> Any:
        if name != "at":
            return self._read_here(name, *arguments)
        answer = self.answer(*arguments)
        return _ELSEWHERE if answer is None else answer

    def answer(self, level: str, min_index: int, max_staleness_ms: int | None, call: Call) -> _Answer | None:
        """Run a read locally, with the arguments of the operation ``at``.

        Returns None if it must go over the network.
        """
        replica = self.replica
        copy = replica.copy
        name = call[0]
        if name not in READABLE_HERE or not _may_read_locally(level, self.engine, replica):
            return None
        if copy is None:
            replica.missed()
            return None
        try:
            if level == SESSION and not copy.is_standalone:
                min_index = max(min_index, seen_index(copy.cluster))
            found = copy.read(min_index, max_staleness_ms, name, call[1:])
        except LocalError:
            raise
        except Exception as error:
            replica.trouble(copy, error)
            return None
        if not copy.is_standalone:
            _, index, _, _ = found
            note_seen(copy.cluster, index)
        replica.reads += 1
        return found

    def close(self) -> None:
        """Close connections that are not in use, and the store. The next call opens them again."""
        self.replica.close()
        self.engine.close()


class LocalReplicaLeveledEngine(LeveledEngine):
    """A leveled engine with a fast path to a local copy.

    Arguments:
        engine: the engine that runs the operations.
        level, max_staleness_ms, note: see :class:`LeveledEngine`.
    """

    def __init__(
        self, engine: LocalReplicaEngine, level: str, max_staleness_ms: int | None, note: Callable[[ReadNote], Any]
    ) -> None:
        super().__init__(engine, level, max_staleness_ms, note)
        self._replica = engine.replica
        self._network = LeveledEngine(engine.engine, level, max_staleness_ms, note)
        self.read = _leveled_reader(engine, level, max_staleness_ms, note, self._network.execute)
        self._read_here = _leveled_reader(engine, level, max_staleness_ms, note, _not_local)

    async def aexecute(self, name: str, *arguments: Any) -> Any:
        """See :meth:`LeveledEngine.aexecute`. A short read is answered in the loop."""
        copy = self._replica.copy
        if name not in READABLE_HERE or takes_long(name, arguments, copy.store if copy else None):
            return await super().aexecute(name, *arguments)
        result = self._read_here(name, *arguments)
        return await self._network.aexecute(name, *arguments) if result is _ELSEWHERE else result


def _not_local(name: str, *arguments: Any) -> Any:
    return _ELSEWHERE


def _may_read_locally(level: str, engine: NetworkEngine, replica: Replica) -> bool:
    """Return True if a local copy may answer reads of this level."""
    if level in LOCAL_LEVELS:
        return True
    copy = replica.copy
    return engine.cluster is None if copy is None else copy.is_standalone


def _safe_reader(engine: NetworkEngine, replica: Replica, elsewhere: Callable[..., Any]) -> Callable[..., Any]:
    """Fast path for ``LocalCopy.read_now``, inlined like ``KeyspaceCache.get`` because a page calls it often.

    Arguments:
        elsewhere: runs the call if no local copy can.
    """

    def read(name: str, *arguments: Any) -> Any:
        copy = replica.copy
        if copy is None or not copy.is_standalone or name not in READABLE_HERE:
            if copy is None and engine.cluster is None:
                replica.missed()
            return elsewhere(name, *arguments)
        try:
            now_ms = time_ns() // 1_000_000
            if not copy.from_ms <= now_ms < copy.until_ms:
                copy.refresh_standalone(now_ms)
            result = copy.store.read_at(0, now_ms, name, arguments)[0]
        except LocalError:
            raise
        except Exception as error:
            replica.trouble(copy, error)
            return elsewhere(name, *arguments)
        replica.reads += 1
        return result

    return read


def _leveled_reader(
    engine: LocalReplicaEngine,
    level: str,
    max_staleness_ms: int | None,
    note: Callable[[ReadNote], Any],
    elsewhere: Callable[..., Any],
) -> Callable[..., Any]:
    """Fast path for ``LocalCopy.read``.

    Arguments:
        elsewhere: runs the call if no local copy can.
    """
    boot_ns = clock.boot_ns
    is_session = level == SESSION
    replica = engine.replica

    def read(name: str, *arguments: Any) -> Any:
        copy = replica.copy
        # Fast path: one condition without a call. A member's copy may lag, so it serves only the levels that allow that.
        if copy is None or name not in READABLE_HERE or not (copy.is_standalone or level in LOCAL_LEVELS):
            if copy is None and _may_read_locally(level, engine.engine, replica):
                replica.missed()
            return elsewhere(name, *arguments)
        current = current_session()
        try:
            if copy.is_standalone:
                age_ms = 0
                result, index = copy.read_now(0, name, arguments)
            else:
                boot_ms = boot_ns() // 1_000_000
                until_ms, age_ms, log_ms = copy.fresh
                if boot_ms >= until_ms:
                    until_ms, age_ms, log_ms = copy.refresh(boot_ms)
                age_ms += boot_ms
                if max_staleness_ms is not None and age_ms > max_staleness_ms:
                    raise copy.too_old(age_ms)
                age_ms = age_ms if age_ms > 0 else 1
                min_index = (process if current is None else current).index(copy.cluster) if is_session else 0
                result, index = copy.store.read_at(min_index, boot_ms + log_ms, name, arguments)
        except LocalError:
            raise
        except Exception as error:
            replica.trouble(copy, error)
            return elsewhere(name, *arguments)
        if (index != copy.noted or current is not None) and not copy.is_standalone:
            note_seen(copy.cluster, index)
            copy.noted = index
        replica.reads += 1
        note((copy.node, index, age_ms))
        return result

    return read


def leveled(
    engine: LocalReplicaEngine, level: str, max_staleness_ms: int | None, note: Callable[[ReadNote], Any]
) -> LeveledEngine:
    """Return an engine whose reads have a level, and use a local copy if possible. See :class:`LeveledEngine`."""
    return LocalReplicaLeveledEngine(engine, level, max_staleness_ms, note)
