"""Consistency levels of reads, and what a session has seen.

A ``safe`` read sees every write that was answered before it began. A ``session`` read sees at least what this session
has written and read. A ``dirty`` read sees what the node that answers happens to have. An embedded store and a single
node have only one state, so all their reads are safe.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from heapq import heappushpop
from typing import Any, Final

import django_keyspace.store  # noqa: F401 - before its submodules, or two importing threads can deadlock
from django_keyspace.client.embedded import Engine
from django_keyspace.operations import DATA_READS

CLUSTERS_MAX: Final = 16
"""A session tracks its index for at most this many clusters."""


@dataclass(frozen=True, slots=True)
class LastRead:
    """Which node answered a read, and how old its data was.

    Attributes:
        node: name of the node that answered; empty for a store in this process.
        index: the log index that the answer reflects, which is the revision of the latest write that it can show.
        age_ms: 0 if nothing newer was acknowledged when the read began; otherwise, how long ago, at most, the copy that
            answered was current.
    """

    node: str
    index: int
    age_ms: int


type ReadNote = tuple[str, int, int]
"""The fields of a :class:`LastRead`, which is built from them on demand."""


class Seen:
    """The highest log index that a session has seen of each cluster. Threads and tasks may share it.

    There is no lock, since a signal handler or the garbage collector may make a call at any line here. Each index is
    the only item of a heap: ``heappushpop`` atomically keeps the higher of two values.
    """

    __slots__ = ("_indexes",)

    def __init__(self, indexes: Mapping[str, int] | None = None) -> None:
        self._indexes = {cluster: [index] for cluster, index in (indexes or {}).items()}

    def note(self, cluster: str, index: int) -> None:
        """Record that the session has written or read at this index."""
        highest = self._indexes.get(cluster)
        if highest is None:
            # Make room for this cluster by dropping those that were added first.
            for oldest in list(self._indexes)[: 1 - CLUSTERS_MAX]:
                self._indexes.pop(oldest, None)
            highest = self._indexes.setdefault(cluster, [0])
        if index > highest[0]:
            heappushpop(highest, index)

    def index(self, cluster: str) -> int:
        """Return the log index that a session read must include; 0 for none."""
        highest = self._indexes.get(cluster)
        return 0 if highest is None else highest[0]

    def as_dict(self) -> dict[str, int]:
        """The index of each cluster."""
        return {cluster: highest[0] for cluster, highest in self._indexes.copy().items()}


process = Seen()
"""The latest states that this process has seen."""
_current: ContextVar[Seen | None] = ContextVar("django_keyspace_session", default=None)


def note_seen(cluster: str, index: int) -> None:
    """Record the log index of a write or read in this context."""
    process.note(cluster, index)
    current = _current.get()
    if current is not None:
        current.note(cluster, index)


def seen_index(cluster: str) -> int:
    """Return the log index that a session read in this context must include: its session's, or else that of the whole process."""
    current = _current.get()
    return (process if current is None else current).index(cluster)


def current_session() -> Seen | None:
    """Return the session of this context, or None if the whole process acts as the session."""
    return _current.get()


@contextmanager
def session(indexes: Mapping[str, int] | None = None) -> Iterator[Seen]:
    """Make the block a session of its own, including the tasks and threads that it starts.

    Arguments:
        indexes: what the session has seen before, by cluster.
    Returns:
        The session's indexes, which keep being updated.
    """
    seen = Seen(indexes)
    token = _current.set(seen)
    try:
        yield seen
    finally:
        _current.reset(token)


class LeveledEngine:
    """An engine whose reads use a level other than ``safe``.

    Arguments:
        engine: the engine that runs the operations.
        level: one of ``operations.LEVELS``.
        max_staleness_ms: the maximum age of an answer to a session or dirty read; None for no limit.
        note: receives the :data:`ReadNote` of each read.
    """

    reads_inline = False

    def __init__(
        self, engine: Engine, level: str, max_staleness_ms: int | None, note: Callable[[ReadNote], Any]
    ) -> None:
        self.engine = engine
        self._level = level
        self._max_staleness_ms = max_staleness_ms
        self._set_last_read = note
        self.read: Callable[..., Any] = self.execute
        self.write = self.execute
        self.close = engine.close

    def execute(self, name: str, *arguments: Any) -> Any:
        """Run an operation. Reads use this engine's level, and other operations pass through."""
        if name not in DATA_READS:
            return self.engine.execute(name, *arguments)
        call = (name, *arguments)
        result, index, age_ms, node = self.engine.execute("at", self._level, 0, self._max_staleness_ms, call)
        self._set_last_read((node, index, age_ms))
        return result

    async def aexecute(self, name: str, *arguments: Any) -> Any:
        """Async version of :meth:`execute`."""
        if name not in DATA_READS:
            return await self.engine.aexecute(name, *arguments)
        call = (name, *arguments)
        result, index, age_ms, node = await self.engine.aexecute("at", self._level, 0, self._max_staleness_ms, call)
        self._set_last_read((node, index, age_ms))
        return result
