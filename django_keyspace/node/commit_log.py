"""The replicated log as a node sees it, and the trivial log of a single node.

This is the seam between serving and replicating: the server proposes writes and waits for read barriers, and does not
know whether one machine or a cluster makes them true. All methods are called on the event loop's thread, and all
callbacks come back there.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from time import monotonic
from typing import Any, Final, Protocol

from django_keyspace.exceptions import KeyspaceError, LockTimeout, StorageError
from django_keyspace.node.script_barrier import Granted, Hold, ScriptBarrier
from django_keyspace.node.write_queue import BYTES_MAX, CALLS_MAX, Done, Proposal, WriteQueue, bytes_of, calls_of
from django_keyspace.operations import Call
from django_keyspace.operations.collections import is_brief
from django_keyspace.operations.results import Members

logger = logging.getLogger("django_keyspace.node")

UNKNOWN_AGE_MS: Final = 2**53
"""The age of a copy of which nobody knows it: larger than any that somebody would allow."""

GROUPS_MAX: Final = 2
"""Groups handed to the store at a time: one that is being written, and one that is ready when it is done."""

HERE_CALLS_MAX: Final = 128
"""A group of at most so many quick writes may be written on the loop's thread, if its durability needs no disk."""
HERE_BYTES_MAX: Final = 64 * 1024
HERE_MS_MAX: Final = 5
"""A group that took longer sends those of the next moment to the store's thread."""
AWAY_S_MIN: Final = 0.05
AWAY_S_MAX: Final = 1.0
"""That moment's length: it doubles with each slow group, as long as the first one after it is slow again."""
QUICK_WRITES: Final = frozenset(
    {"set", "set_many", "touch", "delete", "delete_many", "incr", "incr_float", "append", "cas", "remove", "rename"}
)
"""Writes whose work is in proportion to their frame."""


class View(Protocol):
    """A state of the store to read from, at once.

    Attributes:
        index: the last entry of the log that it holds.
        age_ms: 0 if it holds all that was acknowledged when the read came; otherwise how long ago, at most, the copy was current.
        node: the name of the node that it is on.
    """

    index: int
    age_ms: int
    node: str

    def read(self, name: str, *arguments: Any) -> Any:
        """Do a read operation."""

    def answer(self, call: Call) -> tuple[Any, int, int, str]:
        """Do a read, or a batch of reads, and say what its result is as of: what the operation ``at`` answers."""


Ready = Callable[[View | KeyspaceError], None]


class Reads(Protocol):
    """Tells when a read may be answered from the local store."""

    @property
    def applied_index(self) -> int:
        """The last entry of the log that the local store holds."""

    def members(self) -> Members:
        """Return what the operation ``members`` answers, as far as this node knows."""

    def at_once(self, level: str, min_index: int = 0, max_staleness_ms: int | None = None) -> View | None:
        """The view of a read that need not wait for anything; None if :meth:`read` has to see to it. Arguments as there."""

    def read(self, level: str, ready: Ready, min_index: int = 0, max_staleness_ms: int | None = None) -> None:
        """Have a read told when and from what it may be answered.

        Arguments:
            level: a word of ``operations.LEVELS``.
            ready: takes the view to read from, or why there is none; perhaps before this method returns.
            min_index: for a session read: the view holds everything up to this index of the log.
            max_staleness_ms: for session and dirty reads: how long ago, at most, the node's copy was current.
        """


class ReplicatedLog(Protocol):
    """Puts writes in one order and makes them durable.

    Attributes:
        reads: whom to ask before a read; None if there is no other copy, so that whatever is in the store is current.
        pending_calls: writes that are accepted and not answered.
        pending_bytes: the same, in bytes of their frames.
    """

    @property
    def reads(self) -> Reads | None:
        """See above."""

    @property
    def pending_calls(self) -> int:
        """See above."""

    @property
    def pending_bytes(self) -> int:
        """See above."""

    def require_leader(self) -> None:
        """Raise the error of a node that takes no writes, if this one does not."""

    def propose(self, calls: Sequence[Call], size_bytes: int, done: Done) -> None:
        """Have checked writes done, in order.

        Arguments:
            calls: the operations; each stands for itself, whatever becomes of the others.
            size_bytes: about how much memory they take.
            done: gets the results when they are as durable as the node promises.
        Raises:
            KeyspaceError: not accepted; nothing was done, and ``done`` will not be called.
        """

    def write_at_once(self, call: Call, size_bytes: int, writer: int) -> list[Any] | None:
        """Have a checked write done before this returns, where that is quicker and holds nobody up.

        Arguments:
            call: the operation.
            size_bytes: about how much memory it takes.
            writer: a number that tells clients apart.
        Returns:
            A list of its result or error; None if nothing was done, and :meth:`propose` has to see to it.
        """

    def on_commit(self, callback: Callable[[int], None]) -> None:
        """Have ``callback`` called after each commit of proposed writes and its results, with the number of calls in it."""

    def hold(self, granted: Granted) -> Hold:
        """Keep everybody's writes waiting until :meth:`let_go`. For a script that was overtaken again and again: what it
        reads from now on nobody changes.

        Arguments:
            granted: called when no write is under way, or with the reason why that will not be.
        """

    def propose_held(self, calls: Sequence[Call], size_bytes: int, done: Done) -> None:
        """As :meth:`propose`, for the one who holds the others: these writes are the very next ones."""

    def let_go(self, turn: Hold) -> None:
        """End what :meth:`hold` began."""


class WriterStore(Protocol):
    """The store's interface for a log."""

    def write_many(self, calls: Sequence[Call], *, wait_s: float | None = None) -> list[Any]:
        """Do operations in one transaction on this thread; :class:`LockTimeout` if that has to wait for longer."""

    def submit(self, calls: Sequence[Call], done: Done) -> None:
        """Do operations in one transaction on the store's own thread; ``done`` is called from there."""


class LocalLog:
    """The log of a single node: what arrives in one turn of the loop becomes one transaction of the store.

    While a group is being written, the next one gathers: the slower the disk, the larger the groups.

    Handing a group to another thread and back costs as much as a small transaction. So where durability needs no disk (a
    commit is then a copy into the system's page cache, as a read is a copy out of it), a small group is written at once on
    the loop's own thread, unless the store's lock is taken or the last such group was slow. A client that writes alone need not
    even wait for the next turn, in which others could join it.

    Arguments:
        store: where the writes go.
        loop: the event loop whose thread calls this object.
        calls_max: writes that may be pending before more are refused.
        bytes_max: the same in bytes.
        may_write_here: whether a commit needs no disk.
        on_group: told of each group of writes: how many, and the seconds that they took.
    """

    def __init__(
        self,
        store: WriterStore,
        loop: asyncio.AbstractEventLoop,
        *,
        calls_max: int = CALLS_MAX,
        bytes_max: int = BYTES_MAX,
        may_write_here: bool = False,
        on_group: Callable[[int, float], None] | None = None,
    ) -> None:
        self._store = store
        self._loop = loop
        self._queue = WriteQueue(calls_max, bytes_max)
        self.reads: Reads | None = None
        self._flush_scheduled = False
        self._groups = 0
        self._callbacks: list[Callable[[int], None]] = []
        self._note_group = on_group or (lambda calls, seconds: None)
        self._barrier = ScriptBarrier(lambda: not self._groups, self._flush)
        self._write_here_from_s = 0.0 if may_write_here else float("inf")
        self._away_s = AWAY_S_MIN
        self._last_writer = 0

    @property
    def pending_calls(self) -> int:
        """See :class:`ReplicatedLog`."""
        return self._queue.calls

    @property
    def pending_bytes(self) -> int:
        """See :class:`ReplicatedLog`."""
        return self._queue.bytes

    def require_leader(self) -> None:
        """No-op: a single node always takes writes."""

    def propose(self, calls: Sequence[Call], size_bytes: int, done: Done) -> None:
        """See :meth:`ReplicatedLog.propose`. Raises :class:`Overloaded`."""
        self._queue.put(Proposal(calls, size_bytes, done))
        if not self._flush_scheduled and self._groups < GROUPS_MAX:
            self._flush_scheduled = True
            self._loop.call_soon(self._flush)

    def write_at_once(self, call: Call, size_bytes: int, writer: int) -> list[Any] | None:
        """See :meth:`ReplicatedLog.write_at_once`. The next turn's group is for those who write at the same time as others."""
        if writer != self._last_writer:
            self._last_writer = writer
            return None
        if self._queue.calls or self._barrier.is_held:
            return None
        return self._write_here((call,), size_bytes, monotonic())

    def on_commit(self, callback: Callable[[int], None]) -> None:
        """See :meth:`ReplicatedLog.on_commit`."""
        self._callbacks.append(callback)

    def hold(self, granted: Granted) -> Hold:
        """See :meth:`ReplicatedLog.hold`."""
        return self._barrier.hold(granted)

    def propose_held(self, calls: Sequence[Call], size_bytes: int, done: Done) -> None:
        """See :meth:`ReplicatedLog.propose_held`."""
        proposal = Proposal(calls, size_bytes, done)
        self._queue.account(proposal)
        self._submit([proposal], calls, monotonic())

    def let_go(self, turn: Hold) -> None:
        """See :meth:`ReplicatedLog.let_go`."""
        self._barrier.let_go(turn)

    def _flush(self) -> None:
        """Write what is waiting, or hand the store as many groups as it may have."""
        self._flush_scheduled = False
        queue = self._queue
        while queue.is_waiting and self._groups < GROUPS_MAX and not self._barrier.is_held:
            began_s = monotonic()
            group = queue.take()
            calls = calls_of(group)
            results = self._write_here(calls, bytes_of(group), began_s) if not self._groups else None
            if results is None:
                self._submit(group, calls, began_s)
            else:
                self._deliver(group, results)

    def _submit(self, group: list[Proposal], calls: Sequence[Call], began_s: float) -> None:
        """Have a group written on the store's own thread."""
        self._groups += 1
        try:
            self._store.submit(calls, self._handover(group, len(calls), began_s))
        except KeyspaceError as error:
            self._groups -= 1
            self._note_group(len(calls), monotonic() - began_s)
            self._deliver(group, [error] * len(calls))

    def _write_here(self, calls: Sequence[Call], size_bytes: int, began_s: float) -> list[Any] | None:
        """Write a group on this thread. Returns the results; None if it is better done on the store's own."""
        if size_bytes > HERE_BYTES_MAX or began_s < self._write_here_from_s or len(calls) > HERE_CALLS_MAX:
            return None
        for call in calls:
            inner = call[5] if call[0] == "once" else call
            if inner[0] not in QUICK_WRITES and not is_brief(inner):
                return None
        try:
            results = self._store.write_many(calls, wait_s=0)
        except LockTimeout:
            return None
        except KeyspaceError as error:
            results = [error] * len(calls)
        took_s = monotonic() - began_s
        if took_s > HERE_MS_MAX / 1000:
            self._write_here_from_s = began_s + took_s + self._away_s
            self._away_s = min(2 * self._away_s, AWAY_S_MAX)
        else:
            self._away_s = AWAY_S_MIN
        self._note_group(len(calls), took_s)
        return results

    def _handover(self, group: list[Proposal], size: int, began_s: float) -> Done:
        """Return what the store's thread calls: it brings the results over to the loop."""

        def hand_over(results: list[Any]) -> None:
            if len(results) != size:
                results = [StorageError("The store did not return a result for every write of a group.")] * size
            try:
                self._loop.call_soon_threadsafe(self._finish, group, results, began_s)
            except RuntimeError:
                logger.warning("%d writes were committed after the node had stopped waiting for them", size)

        return hand_over

    def _finish(self, group: list[Proposal], results: list[Any], began_s: float) -> None:
        """The store has done a group."""
        self._groups -= 1
        self._note_group(len(results), monotonic() - began_s)
        self._deliver(group, results)
        self._barrier.advance()
        if self._queue.is_waiting:
            self._flush()

    def _deliver(self, group: list[Proposal], results: list[Any]) -> None:
        self._queue.deliver(group, results)
        for callback in self._callbacks:
            callback(len(results))
