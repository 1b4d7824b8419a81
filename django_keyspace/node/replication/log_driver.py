"""The write path that Raft and etcd logs share.

The way of a write: :meth:`LogDriver.propose` queues it, the next turn of the loop packs what has come together into an entry
with the log time (``entry_builder.py``), :meth:`LogDriver.append` gives the entry its place among all others, ``applier.py``
applies it once it is committed, and the results go back to who proposed.

A subclass knows who orders: it says when this node leads, appends entries, and hands committed ones to the applier, in order and
each once. That is all that differs between one log and another, as far as writes are concerned.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

from django_keyspace.exceptions import KeyspaceError
from django_keyspace.node.identity import name_of
from django_keyspace.node.io.clock import LogClock
from django_keyspace.node.raft import Entry
from django_keyspace.node.replication.applier import Applier
from django_keyspace.node.replication.entry_builder import EntryBuilder
from django_keyspace.node.replication.parts import NodeParts
from django_keyspace.node.replication.proposals import Proposals
from django_keyspace.node.script_barrier import Granted, Hold, ScriptBarrier
from django_keyspace.node.state.entries import ENTRY_VERSION_OLDEST
from django_keyspace.node.write_queue import Done, Proposal
from django_keyspace.operations import Call
from django_keyspace.operations.results import Members


class Readers(NamedTuple):
    """Reports which entry versions the members support.

    Attributes:
        version: the newest version of entries that all nodes are known to read.
        behind: names of the nodes for which it is not this release's newest; empty if it is.
    """

    version: int
    behind: Sequence[str] = ()


class LogDriver(ABC):
    """One node's part in a replicated log: see :class:`~django_keyspace.node.commit_log.ReplicatedLog`.

    Arguments:
        node: this node's id among the members.
        cluster: the cluster's id.
        parts: what it is made of.

    Attributes:
        name: the node's name, for people.
        is_over: whether it has been stopped, or has failed.
        is_full: whether the disk has no room: no writes are taken, and others lead.
        on_group: told of each entry of this node: how many writes, and the seconds that they took.
    """

    def __init__(self, node: str, cluster: str, parts: NodeParts) -> None:
        self.node = node
        self.cluster = cluster
        self.name = name_of(node)
        self.settings = parts.settings
        self.is_over = self.is_full = False
        self.on_group: Callable[[int, float], None] | None = None
        self._clock = parts.clock
        self._scheduler = parts.scheduler
        self._machine = parts.machine
        self._log_clock = LogClock(parts.clock, parts.machine.log_ms)
        self.log_time_ms = parts.machine.now_ms = self._log_clock.now_ms
        self._proposals = Proposals(parts.settings)
        self._barrier = ScriptBarrier(self._is_quiet, self._flush)
        self.let_go = self._barrier.let_go
        self._packer = EntryBuilder(self, parts, self._proposals, self._barrier, self._log_clock)
        self._applier = Applier(
            parts.machine, parts.scheduler, parts.settings, self._applied, self.fail, self._store_is_full
        )
        self.hurry = self._applier.hurry
        self._callbacks: list[Callable[[int], None]] = []
        self.on_commit = self._callbacks.append
        self._answered = 0
        self._flush_scheduled = False

    # --- What whoever orders has to say -------------------------------------------------------------------------------

    @property
    @abstractmethod
    def leads(self) -> bool:
        """Return whether this node orders the entries, and takes writes."""

    @property
    @abstractmethod
    def takes_entries(self) -> bool:
        """Return whether :meth:`append` is worth an attempt now: this node leads, and does not hand over."""

    @property
    @abstractmethod
    def is_handing_over(self) -> bool:
        """Return whether another node is to lead in a moment: what waits goes on to wait."""

    @property
    @abstractmethod
    def term(self) -> int:
        """Return the number of this time of leading. Two leaders never have the same."""

    @property
    @abstractmethod
    def has_applied_all(self) -> bool:
        """Return whether the store has everything that is in the log, as the leader knows it."""

    @abstractmethod
    def readers(self) -> Readers:
        """Return which entries all nodes read (rule 34)."""

    def logged_version(self) -> int:
        """Return the version of the entries that earlier leaders wrote, where later ones have to continue it."""
        return ENTRY_VERSION_OLDEST

    @abstractmethod
    def require_leader(self) -> None:
        """Raise the error of a node that takes no writes, if this one does not."""

    @abstractmethod
    def append(self, data: bytes) -> Entry:
        """Give an entry the next place in the log; that it is committed shows when it is applied.

        Raises:
            KeyspaceError: it was not taken, and never will be applied.
        """

    @abstractmethod
    def fail(self, error: BaseException) -> None:
        """Something happened after which this node must not go on: end the process."""

    @abstractmethod
    def _flush(self) -> None:
        """Pack what has come together since the last turn of the loop, and see to the reads that have."""

    @abstractmethod
    def _pump(self) -> None:
        """Carry out what is to be done now."""

    @abstractmethod
    def _applied(self, entries: Sequence[Entry], results: list[list[Any]]) -> None:
        """The state machine has applied entries."""

    @abstractmethod
    def has_room_again(self) -> None:
        """Take writes again if the disk has room again."""

    @abstractmethod
    def _store_is_full(self, is_full: bool) -> None:
        """There is no room for what is committed, or there is again."""

    # --- What operators ask -------------------------------------------------------------------------------------------

    @abstractmethod
    def members(self) -> Members:
        """The members, as the operation ``members`` answers it."""

    @abstractmethod
    def describe(self, connected: Collection[str], entry_versions: Mapping[str, int]) -> dict[str, Any]:
        """Return what a node of a cluster says of itself beyond what every node does.

        Arguments:
            connected: the ids of the members that it has links to, if it has some.
            entry_versions: the newest version of entries that each of them has said to read.
        Returns:
            Plain data. ``heard_ms_ago`` is how long ago it heard from its leader. A member's ``match``, ``lag`` (entries),
            ``flow`` and ``heard_ms_ago`` are what the leader knows of it, and None on other nodes.
        """

    @abstractmethod
    def administer(self, call: Call, told: Callable[[KeyspaceError | None], None]) -> None:
        """Change the members or the leader.

        Arguments:
            call: a checked ``change_member``, ``move_member`` or ``transfer_leadership``.
            told: takes None when it is done, or an error.
        Raises:
            KeyspaceError: it cannot be done. Nothing was changed.
        """

    def digest(self, done: Callable[[tuple[int, bytes] | Exception], None]) -> None:
        """Compute a digest of all that is stored, beside the loop. Gives it behind the index that it is of."""
        self._scheduler.in_thread("digest", self._machine.digest_at, done)

    # --- Writes -------------------------------------------------------------------------------------------------------

    @property
    def pending_calls(self) -> int:
        """Writes that are accepted and not answered."""
        return self._proposals.calls

    @property
    def pending_bytes(self) -> int:
        """The same in bytes, about."""
        return self._proposals.bytes

    @property
    def applied_index(self) -> int:
        """The last entry that this node has applied."""
        return self._machine.applied_index

    def propose(self, calls: Sequence[Call], size_bytes: int, done: Done) -> None:
        """See :meth:`ReplicatedLog.propose`. Raises :class:`NotLeader`, :class:`NoSpace`, :class:`Overloaded`."""
        self.require_leader()
        self._proposals.put(Proposal(calls, size_bytes, done))
        self.flush_soon()

    def write_at_once(self, call: Call, size_bytes: int, writer: int) -> None:
        """See :meth:`ReplicatedLog.write_at_once`: nothing is done before other nodes have it."""
        return None

    def propose_held(self, calls: Sequence[Call], size_bytes: int, done: Done) -> None:
        """See :meth:`ReplicatedLog.propose_held`."""
        self.require_leader()
        self._packer.pack_alone(calls, size_bytes, done)
        self._pump()

    def hold(self, granted: Granted) -> Hold:
        """See :meth:`ReplicatedLog.hold`."""
        self.require_leader()
        return self._barrier.hold(granted)

    @property
    def may_log(self) -> bool:
        """Return whether this node leads and takes writes, and no script writes alone."""
        return self.leads and not self._barrier.is_held

    def _is_quiet(self) -> bool:
        """Return whether a script may begin: this node leads for sure, and its store has everything that is in the log."""
        is_idle = self._applier.is_idle and not self._proposals.entries and not self.is_handing_over
        return self.leads and is_idle and self.has_applied_all

    def flush_soon(self) -> None:
        """Pack what comes together until the next turn of the loop."""
        if not self._flush_scheduled and not self.is_over:
            self._flush_scheduled = True
            self._scheduler.call_soon(self._flush)

    # --- Answers ------------------------------------------------------------------------------------------------------

    def _give_results(self, entry: Entry, results: list[Any]) -> None:
        """An entry was applied: answer those who wait for it, if it is this node's."""
        group = self._proposals.applied(entry.index, entry.term, results)
        if group is not None:
            count = sum(len(proposal.calls) for proposal in group.proposals)
            self._answered += count
            if self.on_group is not None:
                self.on_group(count, (self._clock.monotonic_ms() - group.began_ms) / 1000)

    def _refuse_writes(self, refusal: KeyspaceError) -> None:
        """This node leads no more: what waits was not done, what is under way nobody knows."""
        self._answered += self._proposals.calls
        self._proposals.leadership_ended(refusal)
        self._barrier.refuse_all(refusal)

    def answered(self, count: int, *, now: bool = False) -> None:
        """Note that calls were answered. With ``now``, the callbacks of :attr:`on_commit` are told at once."""
        self._answered += count
        if now:
            self._tell_answered()

    def _tell_answered(self) -> None:
        if self._answered:
            answered, self._answered = self._answered, 0
            for callback in self._callbacks:
                callback(answered)
