"""The write path that Raft and etcd logs share.

1. :meth:`LogDriver.propose` queues a write, once no client may still read its keys from memory (``node/leases/``).
2. The next loop iteration packs the queued writes into an entry with the log time (``entry_builder.py``).
3. :meth:`LogDriver.append` gives the entry its index.
4. ``applier.py`` applies it once it is committed, and the results go back to the proposers.

A subclass provides the ordering. It reports when this node leads, appends entries, and hands committed ones to the
applier, in order and exactly once. Only Raft also answers some writes before step 4: see ``replication/light_entries.py``.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from django_keyspace.exceptions import KeyspaceError, NotLeader
from django_keyspace.node.io.clock import LogClock
from django_keyspace.node.leases.grantor import Grantor
from django_keyspace.node.log.applier import Applier
from django_keyspace.node.log.entry_builder import EntryBuilder
from django_keyspace.node.log.parts import NodeParts
from django_keyspace.node.log.proposals import Group, Proposals
from django_keyspace.node.log.script_barrier import Granted, Hold, ScriptBarrier
from django_keyspace.node.log.waiting_writes import WaitingWrites
from django_keyspace.node.log.write_queue import Done, Leases, Proposal, calls_of
from django_keyspace.node.raft import Entry
from django_keyspace.node.state.entries import ENTRY_VERSION_BASE
from django_keyspace.node.state.identity import name_of
from django_keyspace.operations import Call
from django_keyspace.operations.node_status import ClusterStatus
from django_keyspace.operations.results import Members

type ChangeDone = Callable[[KeyspaceError | None], None]
"""Receives None on success, or an error for a refusal or an unknown outcome."""


class Readers(NamedTuple):
    """Reports which entry versions the members support.

    Attributes:
        version: the newest version of entries that all nodes are known to read.
        behind: the names of the nodes that are not known to read this release's newest version.
    """

    version: int
    behind: Sequence[str] = ()


class LogDriver(ABC):
    """One node's part in a replicated log: see :class:`~django_keyspace.node.log.commit_log.ReplicatedLog`.

    Arguments:
        node: this node's id among the members.
        cluster: the cluster's id.
        parts: the node's components.

    Attributes:
        name: the node's name, for messages.
        is_over: whether it has been stopped, or has failed.
        failure: the error that stopped the node, if any.
        is_full: whether this node has no room in its log, in its store, or in both. Either way, it accepts no writes, and
            prefers that another node leads. With a full log (the journal, or etcd's quota), it can still apply committed
            entries. With a full store, it cannot, and so it cannot answer safe reads either. ``FullDisk.is_store_stuck``
            and ``EtcdDriver.lacks_room`` tell the two apart.
        comparisons: this node's part in ``keyspace_status --compare``.
        grantor: grants read leases while this node leads.
        on_group: called for each entry of this node with its number of writes and its duration in seconds.
    """

    def __init__(self, node: str, cluster: str, parts: NodeParts) -> None:
        self.node = node
        self.cluster = cluster
        self.name = name_of(node)
        self.settings = parts.settings
        self.is_over = self.is_full = False
        self.failure: BaseException | None = None
        self.on_group: Callable[[int, float], None] | None = None
        self._clock = parts.clock
        self._scheduler = parts.scheduler
        self._machine = parts.machine
        self._log_clock = LogClock(parts.clock, parts.machine.log_ms)
        # The state machine and the driver's callers read the same log clock.
        self.log_time_ms = parts.machine.now_ms = self._log_clock.now_ms
        self.grantor = Grantor(self, parts.clock.monotonic_ms, parts.random)
        waiting = WaitingWrites(parts.clock.monotonic_ms, parts.scheduler.call_later, self.flush_soon)
        self._proposals = Proposals(parts.settings, parts.clock.monotonic_ms, Leases(self.grantor, waiting))
        # No lease is granted until this entry is applied, because the grantor does not know of the writes up to it.
        self._unknown_writes_index = 0
        # The barrier blocks all other writes while a script has exclusive access.
        self._barrier = ScriptBarrier(self._is_quiet, self._flush)
        self.release_hold = self._barrier.release_hold
        self._entry_builder = EntryBuilder(self, parts, self._proposals, self._barrier, self._log_clock)
        self._applier = Applier(
            parts.machine, parts.scheduler, parts.clock, parts.settings, self._applied, self.fail, self._store_is_full
        )
        self.hurry = self._applier.hurry
        self.comparisons = parts.machine.comparisons
        self._callbacks: list[Callable[[int], None]] = []
        self.on_commit = self._callbacks.append
        # The number of calls that were answered since the callbacks of on_commit last ran.
        self._answered = 0
        self._flush_scheduled = False

    # --- Ordering, provided by subclasses -----------------------------------------------------------------------------

    @property
    @abstractmethod
    def leads(self) -> bool:
        """Whether this node orders the entries and accepts writes."""

    @property
    @abstractmethod
    def takes_entries(self) -> bool:
        """Whether :meth:`append` can succeed now: this node leads, and is neither taking over nor handing over."""

    @property
    @abstractmethod
    def is_handing_over(self) -> bool:
        """Whether a leadership transfer is in progress, during which queued writes stay queued."""

    @property
    @abstractmethod
    def term(self) -> int:
        """The current term. No two leaders share a term."""

    @property
    @abstractmethod
    def has_applied_all(self) -> bool:
        """Whether the store has applied the leader's whole log."""

    @property
    @abstractmethod
    def successors_wait_for_leases(self) -> bool:
        """Whether this node holds the leadership, and every possible successor would wait for its leases to end."""

    @abstractmethod
    def lacks_successor(self) -> bool:
        """Return whether this node leads, and large writes should slow down so that another one can catch up (rule 64)."""

    @property
    def ramp_s_max(self) -> float | None:
        """How long large writes may take to regain their speed after a backlog; None for the throttle's default."""
        return None

    @property
    def may_answer_early(self) -> bool:
        """Whether this node's settings let its cluster answer a cache's writes before they are on the disks."""
        return False

    @abstractmethod
    def readers(self) -> Readers:
        """Return the entry versions that all nodes can read (rule 34)."""

    def logged_version(self) -> int:
        """Return the entry version that earlier leaders wrote, for logs whose later leaders must keep using it."""
        return ENTRY_VERSION_BASE

    @abstractmethod
    def require_leader(self) -> None:
        """Raise the error that explains why this node accepts no writes, unless it does accept them."""

    @abstractmethod
    def append(self, data: bytes) -> Entry:
        """Append an entry to the log. The caller learns that it was committed when it is applied.

        Raises:
            KeyspaceError: the entry was refused, and will never be applied.
        """

    @abstractmethod
    def fail(self, error: BaseException) -> None:
        """Stop the node after a fatal error, and make the process exit."""

    @abstractmethod
    def _flush(self) -> None:
        """Pack the writes, and confirm the reads, that were queued since the last loop iteration."""

    @abstractmethod
    def _pump(self) -> None:
        """Carry out the pending work."""

    @abstractmethod
    def _applied(self, entries: Sequence[Entry], results: list[list[Any]]) -> None:
        """Handle entries that the state machine has applied."""

    @abstractmethod
    def has_room_again(self) -> None:
        """Accept writes again if the disk has room."""

    @abstractmethod
    def _store_is_full(self, is_full: bool) -> None:
        """Note that the disk has no room to apply committed entries, or has room again."""

    # --- Operator requests --------------------------------------------------------------------------------------------

    @abstractmethod
    def members(self) -> Members:
        """Return the result of the operation ``members``."""

    @abstractmethod
    def describe(self, connected: Collection[str], entry_versions: Mapping[str, int]) -> ClusterStatus:
        """Return the status fields that only a node of a cluster has.

        Arguments:
            connected: the ids of the members that it has links to, if any.
            entry_versions: the newest version of entries that each of them has announced that it reads.
        Returns:
            Plain data. ``heard_ms_ago`` is how long ago it heard from its leader. A member's ``match``, ``lag`` (entries),
            ``flow`` and ``heard_ms_ago`` are what the leader knows of it, and None on other nodes.
            ``oldest_release`` is the oldest release that can read the log, as far as this node has it.
        """

    @abstractmethod
    def administer(self, call: Call, done: ChangeDone) -> None:
        """Change the members or the leader.

        Arguments:
            call: a validated ``change_member``, ``move_member`` or ``transfer_leadership``.
            done: receives None on success, or an error.
        Raises:
            KeyspaceError: the request was refused. Nothing was changed.
        """

    def digest(self, done: Callable[[tuple[int, bytes] | Exception], None]) -> None:
        """Compute a digest of the whole store on another thread. ``done`` receives the applied index and the digest."""
        self._scheduler.in_thread("digest", self._machine.digest_at, done)

    # --- Writes -------------------------------------------------------------------------------------------------------

    @property
    def pending_calls(self) -> int:
        """The number of writes that are accepted but not yet answered."""
        return self._proposals.calls

    @property
    def pending_bytes(self) -> int:
        """The approximate size of the pending writes."""
        return self._proposals.bytes

    @property
    def applied_index(self) -> int:
        """The last entry that this node has applied."""
        return self._machine.applied_index

    def propose(self, calls: Sequence[Call], size_bytes: int, done: Done, writer: int = 0) -> None:
        """See :meth:`ReplicatedLog.propose`. Raises :class:`NotLeader`, :class:`NoSpace`, :class:`Overloaded`."""
        self.require_leader()
        self._proposals.put(Proposal(calls, size_bytes, done, writer))
        self.flush_soon()

    def write_at_once(self, call: Call, size_bytes: int, writer: int) -> None:
        """See :meth:`ReplicatedLog.write_at_once`. Always returns None, since a write must be replicated first."""
        return None

    def propose_held(self, calls: Sequence[Call], size_bytes: int, done: Done, hold: Hold | None = None) -> None:
        """See :meth:`ReplicatedLog.propose_held`."""
        self.require_leader()
        proposal = Proposal(calls, size_bytes, done)
        if hold is None:
            self._proposals.account(proposal)
            self._entry_builder.pack_alone(proposal)
        elif hold.is_revoked:
            raise self._revoked_hold_error()
        else:
            self._proposals.put_exclusive(proposal, partial(self._pack_held, hold))
        self._pump()

    def _pack_held(self, hold: Hold, proposal: Proposal) -> None:
        """Log the writes of a hold's owner. They may have waited for leases, and the hold may have ended meanwhile."""
        if self.is_over:
            return
        if hold.is_revoked:
            self.answered(len(proposal.calls))
            self._proposals.fail(Group([proposal]), self._revoked_hold_error())
        else:
            self._entry_builder.pack_alone(proposal)

    def _revoked_hold_error(self) -> NotLeader:
        return NotLeader(
            f"Node {self.name} stopped accepting writes for a while during this call. Nothing was changed. Try again."
        )

    def hold(self, granted: Granted) -> Hold:
        """See :meth:`ReplicatedLog.hold`."""
        self.require_leader()
        return self._barrier.hold(granted)

    @property
    def may_log(self) -> bool:
        """Whether this node leads and accepts writes, and no script holds exclusive access."""
        return self.leads and not self._barrier.is_held

    def _is_quiet(self) -> bool:
        """Return whether a script may get exclusive access: this node leads, and has applied its whole log."""
        is_idle = self._applier.is_idle and not self._proposals.entries and not self.is_handing_over
        return self.leads and is_idle and self.has_applied_all

    def flush_soon(self) -> None:
        """Schedule a flush for the next loop iteration."""
        if not self._flush_scheduled and not self.is_over:
            self._flush_scheduled = True
            self._scheduler.call_soon(self._flush)

    # --- Read leases --------------------------------------------------------------------------------------------------

    def may_grant(self) -> bool:
        """Return whether this node may grant read leases: see ``node/leases/grantor.py``."""
        has_applied_unknown_writes = self._machine.applied_index >= self._unknown_writes_index
        return has_applied_unknown_writes and self.successors_wait_for_leases and not self.is_handing_over

    def store_limit_bytes(self) -> int:
        """Return how much data the store may hold."""
        return self._machine.store.eviction_limit_bytes

    def _begin_leases(self, last_index: int) -> None:
        """Begin an epoch of read leases on becoming the leader. ``last_index`` is the end of the log."""
        self._unknown_writes_index = last_index
        self.grantor.begin_epoch()
        self._machine.store.spare_from_eviction(self.grantor.may_be_copied, self.grantor.ask_for_room)

    # --- Answers ------------------------------------------------------------------------------------------------------

    def _give_results(self, index: int, term: int, results: list[Any]) -> int:
        """Deliver the results of an entry, if writes on this node still wait for it. Returns the number of those."""
        group = self._proposals.applied(index, term, results)  # this calls each proposal's callback
        if group is None:
            return 0
        count = len(calls_of(group.proposals))
        self._answered += count
        if self.on_group is not None:
            self.on_group(count, (self._clock.monotonic_ms() - group.began_ms) / 1000)
        return count

    def _refuse_writes(self, refusal: KeyspaceError) -> None:
        """Fail all pending writes after losing leadership. The outcome of those in flight is unknown."""
        # A leader whose disks are full gets here too, and goes on leading. Its entries in flight may still be applied.
        self._unknown_writes_index = max(self._unknown_writes_index, self._proposals.last_index)
        self.grantor.begin_epoch()
        self._answered += self._proposals.calls
        self._proposals.leadership_ended(refusal)
        self._barrier.refuse_all(refusal)

    def answered(self, count: int, *, now: bool = False) -> None:
        """Note that calls were answered. With ``now``, run the callbacks of :attr:`on_commit` at once."""
        self._answered += count
        if now:
            self._report_answered()

    def _report_answered(self) -> None:
        """Tell the callbacks of :attr:`on_commit` how many calls were answered since the last report, if any were."""
        if self._answered:
            count, self._answered = self._answered, 0
            for callback in self._callbacks:
                callback(count)
