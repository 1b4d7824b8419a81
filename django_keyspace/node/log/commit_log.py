"""The replicated log as a node sees it, and the trivial log of a single node.

This is the seam between serving and replicating. The server proposes writes and waits for read barriers, without
knowing whether one machine or a cluster is behind them. All methods and callbacks run on the event loop's thread.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from time import monotonic
from typing import Any, Final, Protocol

from django_keyspace.exceptions import KeyspaceError, LockTimeout, StorageError
from django_keyspace.node.io.clock import HostClock
from django_keyspace.node.leases.grantor import Grantor
from django_keyspace.node.log.script_barrier import Granted, Hold, ScriptBarrier
from django_keyspace.node.log.waiting_writes import WaitingWrites
from django_keyspace.node.log.write_queue import Done, Leases, Proposal, WriteQueue, bytes_of, calls_of
from django_keyspace.node.settings.runtime_settings import BYTES_MAX, CALLS_MAX
from django_keyspace.operations import BLOCKS, BY_KEY, OPERATIONS, Call, named_keys
from django_keyspace.operations.collections import is_brief
from django_keyspace.operations.provisional import Claim, TermReport
from django_keyspace.operations.results import Members
from django_keyspace.store.records.tag_records import UNCOUNTED_KEY

logger = logging.getLogger("django_keyspace.node")

UNKNOWN_AGE_MS: Final = 2**53
"""Stands for unknown staleness. It exceeds any bound that a caller would set."""

GROUPS_MAX: Final = 2
"""The number of groups submitted to the store at a time: one being written, and the next one."""

INLINE_CALLS_MAX: Final = 128
"""The most quick writes in a group that is written on the loop's thread, which requires that commits do not sync."""
INLINE_BYTES_MAX: Final = 64 * 1024
INLINE_BLOCK_KEYS_MAX: Final = 32
"""The most keys that the blocks of such a group may name together."""
_COSTLY_OPERATIONS: Final = frozenset(
    name
    for name, row in OPERATIONS.items()
    if row.bounds.stores in ("copy", "expansion") or row.bounds.returns == "records"
)
"""Operations that copy or return stored records, which may be large."""
INLINE_MS_MAX: Final = 5
"""After a group on the loop's thread takes longer than this, groups go to the store's thread for a back-off period."""
BACKOFF_S_MIN: Final = 0.05
BACKOFF_S_MAX: Final = 1.0
"""The longest back-off. The period doubles whenever the first group after it is slow again."""


class View(Protocol):
    """A state of the store that can be read immediately.

    Attributes:
        index: the last entry of the log that it holds.
        age_ms: 0 if it holds every write acknowledged before the read arrived; otherwise an upper bound on its
            staleness.
        node: the name of its node.
    """

    index: int
    age_ms: int
    node: str

    def read(self, name: str, *arguments: Any) -> Any:
        """Run a read operation."""

    def answer(self, call: Call) -> tuple[Any, int, int, str]:
        """Run a read or a batch of reads, and return the reply of ``at``: the result, index, staleness and node."""


type Ready = Callable[[View | KeyspaceError], None]


class Reads(Protocol):
    """Decides when a read may be answered from the local store."""

    @property
    def applied_index(self) -> int:
        """The last entry of the log that the local store holds."""

    @property
    def answered_index(self) -> int:
        """The last entry that was applied, or answered early. Replies to writes carry it."""

    def has_drafted(self, database: int, keys: Iterable[bytes]) -> bool:
        """Return whether the local store may lack an answered write of one of these keys."""

    def members(self) -> Members:
        """Return the result of the operation ``members``, as far as this node knows it."""

    def at_once(self, level: str, min_index: int = 0, max_staleness_ms: int | None = None) -> View | None:
        """Return a view if the read need not wait. Otherwise return None, and the caller must use :meth:`read`."""

    @property
    def gives_claims(self) -> bool:
        """Whether this kind of log has provisional answers: see ``operations/provisional.py``."""

    @property
    def confirms_leader(self) -> bool:
        """Whether the confirmation of a safe read also proves that this node still led, as a read lease requires."""

    def provisional(self, read: Call) -> tuple[tuple[Any, int, int, str], Claim] | None:
        """Return the reply of ``at`` and the claim that the client must confirm, or None if the read needs :meth:`read`."""

    def term_report(self) -> TermReport | None:
        """Return the result of the request ``node_term``."""

    def in_thread(self, read: Callable[[], Any], done: Callable[[Any], None]) -> None:
        """Run a long read on a background thread, so that heartbeats continue. ``done`` gets its result or exception."""

    def read(
        self,
        level: str,
        ready: Ready,
        min_index: int = 0,
        max_staleness_ms: int | None = None,
        call: Call | None = None,
    ) -> None:
        """Call ``ready`` as soon as a read may be answered.

        Arguments:
            level: one of ``operations.LEVELS``.
            ready: receives the view to read from, or an error. It may be called before this method returns.
            min_index: for a session read: the view holds everything up to this index of the log.
            max_staleness_ms: for session and dirty reads: the most staleness that the caller accepts.
            call: the only read that will use the view, on the loop's thread if it finds its records by key. Without it,
                a safe read waits until the store has applied all writes that were answered early.
        """


class ReplicatedLog(Protocol):
    """Orders writes and makes them durable.

    Attributes:
        reads: the read barrier; None on a single node, whose store is always current.
        grantor: grants read leases; None if this node never does.
        pending_calls: the number of writes that are accepted but not yet answered.
        pending_bytes: the total size of their frames.
    """

    @property
    def reads(self) -> Reads | None:
        """See above."""

    @property
    def grantor(self) -> Grantor | None:
        """See above."""

    @property
    def pending_calls(self) -> int:
        """See above."""

    @property
    def pending_bytes(self) -> int:
        """See above."""

    def require_leader(self) -> None:
        """Raise the error that explains why this node accepts no writes, unless it does accept them."""

    def propose(self, calls: Sequence[Call], size_bytes: int, done: Done, writer: int = 0) -> None:
        """Submit validated writes, to be applied in order.

        Arguments:
            calls: the operations; each succeeds or fails independently.
            size_bytes: their approximate size in memory.
            done: gets the results when they are as durable as the node promises.
            writer: a number that identifies the connection. Its writes keep their order, but may pass those of others.
        Raises:
            KeyspaceError: not accepted; nothing was done, and ``done`` will not be called.
        """

    def write_at_once(self, call: Call, size_bytes: int, writer: int) -> list[Any] | None:
        """Fast path: apply a validated write before returning, if that is quicker and delays no other client.

        Arguments:
            call: the operation.
            size_bytes: its approximate size in memory.
            writer: a number that identifies the client.
        Returns:
            A list with its result or error; None if nothing was done, and the caller must use :meth:`propose`.
        """

    def on_commit(self, callback: Callable[[int], None]) -> None:
        """Register a callback that gets the number of calls in each commit, after their results have been delivered."""

    def hold(self, granted: Granted) -> Hold:
        """Block all other writes until :meth:`release_hold`, so that a script that keeps losing conflicts can finish.

        Arguments:
            granted: called when no write is in flight, or with the error that prevents the hold.
        """

    def propose_held(self, calls: Sequence[Call], size_bytes: int, done: Done, hold: Hold | None = None) -> None:
        """Like :meth:`propose`, for the owner of the hold. These writes go before all queued ones.

        Arguments:
            hold: the hold under which the caller has read the store; None for the node's own upkeep.
        Raises:
            NotLeader: the hold was revoked, even if this node leads again.
        """

    def release_hold(self, turn: Hold) -> None:
        """Release a hold, so that other writes can continue."""


class WriterStore(Protocol):
    """The store's interface for a log."""

    def write_many(self, calls: Sequence[Call], *, wait_s: float | None = None) -> list[Any]:
        """Run operations in one transaction on this thread. Raises :class:`LockTimeout` after ``wait_s``."""

    def submit(self, calls: Sequence[Call], done: Done) -> None:
        """Run operations in one transaction on the store's thread, which then calls ``done``."""


class LocalLog:
    """The log of a single node: the writes of one loop iteration become one transaction of the store.

    While a group is being written, the next one accumulates: the slower the disk, the larger the groups.

    Handing a group to another thread and back costs as much as a small transaction. So if commits do not sync, and only
    copy to the page cache, a small group is written on the loop's thread. The exceptions are when the store's lock is
    held, this commit may sync, or the last such group was slow. If only one client is writing, its write does not even
    wait for the next iteration.

    Arguments:
        store: where the writes go.
        loop: the event loop whose thread calls this object.
        calls_max: the maximum number of pending writes; more are refused.
        bytes_max: their maximum total size.
        may_write_inline: whether commits skip the sync, and may run on the loop's thread.
        may_sync: returns whether the next commit may wait for the disk all the same.
        on_group: called after each group with its number of writes and its duration in seconds.
        grantor: grants read leases, for which writes may then have to wait.
    """

    def __init__(
        self,
        store: WriterStore,
        loop: asyncio.AbstractEventLoop,
        *,
        calls_max: int = CALLS_MAX,
        bytes_max: int = BYTES_MAX,
        may_write_inline: bool = False,
        may_sync: Callable[[], bool] = lambda: False,
        on_group: Callable[[int, float], None] | None = None,
        grantor: Grantor | None = None,
    ) -> None:
        self._store = store
        self._loop = loop
        self.grantor = grantor
        waiting = WaitingWrites(HostClock.monotonic_ms, self._call_later, self._flush)
        self._queue = WriteQueue(calls_max, bytes_max, leases=Leases(grantor, waiting) if grantor else None)
        # A single node needs no read barrier, because its store is always current.
        self.reads: Reads | None = None
        self._flush_scheduled = False
        self._submitted_groups = 0
        self._commit_callbacks: list[Callable[[int], None]] = []
        self._on_group = on_group or (lambda calls, seconds: None)
        self._barrier = ScriptBarrier(lambda: not self._submitted_groups, self._flush)
        self._no_inline_writes_until_s = 0.0 if may_write_inline else float("inf")
        self._may_sync = may_sync
        self._backoff_s = BACKOFF_S_MIN
        # The connection that called write_at_once() last. One that calls it twice in a row counts as the only writer.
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

    def propose(self, calls: Sequence[Call], size_bytes: int, done: Done, writer: int = 0) -> None:
        """See :meth:`ReplicatedLog.propose`. Raises :class:`Overloaded`."""
        self._queue.put(Proposal(calls, size_bytes, done, writer))
        if not self._flush_scheduled and self._submitted_groups < GROUPS_MAX:
            self._flush_scheduled = True
            self._loop.call_soon(self._flush)

    def write_at_once(self, call: Call, size_bytes: int, writer: int) -> list[Any] | None:
        """See :meth:`ReplicatedLog.write_at_once`. Writes of concurrent clients are grouped instead."""
        # Only a client that has sent the previous write too is taken to be writing alone.
        if writer != self._last_writer:
            self._last_writer = writer
            return None
        if self._queue.calls or self._barrier.is_held:
            return None
        if self.grantor and self.grantor.revoke((call,), writer):
            return None  # it has to wait for leases
        return self._write_inline((call,), size_bytes, monotonic())

    def on_commit(self, callback: Callable[[int], None]) -> None:
        """See :meth:`ReplicatedLog.on_commit`."""
        self._commit_callbacks.append(callback)

    def hold(self, granted: Granted) -> Hold:
        """See :meth:`ReplicatedLog.hold`."""
        return self._barrier.hold(granted)

    def propose_held(self, calls: Sequence[Call], size_bytes: int, done: Done, hold: Hold | None = None) -> None:
        """See :meth:`ReplicatedLog.propose_held`. A single node never revokes a hold."""
        self._queue.put_exclusive(Proposal(calls, size_bytes, done), self._submit_alone)

    def release_hold(self, turn: Hold) -> None:
        """See :meth:`ReplicatedLog.release_hold`."""
        self._barrier.release_hold(turn)

    def _submit_alone(self, proposal: Proposal) -> None:
        self._submit([proposal], proposal.calls, monotonic())

    def _call_later(self, delay_ms: int, function: Callable[[], None]) -> None:
        self._loop.call_later(delay_ms / 1000, function)

    def _flush(self) -> None:
        """Take groups of proposals from the queue, and write each inline or submit it to the store's thread.

        This pauses while :data:`GROUPS_MAX` groups are submitted, or a script has exclusive access. It is called again
        when a submitted group finishes, or the script releases its hold.
        """
        self._flush_scheduled = False
        queue = self._queue
        while queue.is_waiting and self._submitted_groups < GROUPS_MAX and not self._barrier.is_held:
            began_s = monotonic()
            group = queue.take()
            calls = calls_of(group)
            # An inline write would overtake the groups that are already submitted.
            results = self._write_inline(calls, bytes_of(group), began_s) if not self._submitted_groups else None
            if results is None:
                self._submit(group, calls, began_s)
            else:
                self._deliver(group, results)

    def _submit(self, group: list[Proposal], calls: Sequence[Call], began_s: float) -> None:
        """Submit a group to the store's thread. If the store refuses it, each of its calls gets that error."""
        self._submitted_groups += 1
        try:
            self._store.submit(calls, self._make_result_callback(group, len(calls), began_s))
        except KeyspaceError as error:
            self._submitted_groups -= 1
            self._on_group(len(calls), monotonic() - began_s)
            self._deliver(group, [error] * len(calls))

    def _write_inline(self, calls: Sequence[Call], size_bytes: int, began_s: float) -> list[Any] | None:
        """Write a group on the event loop's thread, unless that could block the loop for long.

        Arguments:
            began_s: the monotonic time at which the work on the group began.
        Returns:
            A result or an error for each call. None if nothing was written, so that the store's thread must do it.
        """
        if size_bytes > INLINE_BYTES_MAX or began_s < self._no_inline_writes_until_s or len(calls) > INLINE_CALLS_MAX:
            return None
        if self._may_sync():
            return None
        # Writes by key and brief commands on collections are quick. Any other call must be a small batch or atomic
        # block. A "once" only guards against retries, so the write inside it is what counts.
        other_calls = []
        for call in calls:
            name = call[0]
            if name == "once":  # Fast path: unwrap_once(), without the call
                _, _, _, _, _, call, _ = call
                name = call[0]
            if name not in BY_KEY and not is_brief(call):
                other_calls.append(call)
        if other_calls and not _are_small_blocks(other_calls):
            return None
        try:
            # The loop must not wait for the store's lock.
            results = self._store.write_many(calls, wait_s=0)
        except LockTimeout:
            return None
        except KeyspaceError as error:
            results = [error] * len(calls)
        elapsed_s = monotonic() - began_s
        # After a slow write, leave the groups to the store's thread for a while, and for longer if it happens again.
        if elapsed_s > INLINE_MS_MAX / 1000:
            self._no_inline_writes_until_s = began_s + elapsed_s + self._backoff_s
            self._backoff_s = min(2 * self._backoff_s, BACKOFF_S_MAX)
        else:
            self._backoff_s = BACKOFF_S_MIN
        self._on_group(len(calls), elapsed_s)
        return results

    def _make_result_callback(self, group: list[Proposal], call_count: int, began_s: float) -> Done:
        """Return the callback with which the store's thread passes the results to the loop."""

        def hand_over(results: list[Any]) -> None:
            if len(results) != call_count:
                results = [StorageError("The store did not return a result for every write of a group.")] * call_count
            try:
                self._loop.call_soon_threadsafe(self._finish, group, results, began_s)
            except RuntimeError:
                # The loop is closed.
                logger.warning("%d writes were committed after the node had stopped waiting for them", call_count)

        return hand_over

    def _finish(self, group: list[Proposal], results: list[Any], began_s: float) -> None:
        """Deliver the results of a group that the store has written, and start the next one."""
        self._submitted_groups -= 1
        self._on_group(len(results), monotonic() - began_s)
        self._deliver(group, results)
        # A script may be waiting until no write is in flight.
        self._barrier.advance()
        if self._queue.is_waiting:
            self._flush()

    def _deliver(self, group: list[Proposal], results: list[Any]) -> None:
        self._queue.deliver(group, results)
        for callback in self._commit_callbacks:
            callback(len(results))


def _are_small_blocks(calls: list[Call]) -> bool:
    """Return whether calls are ``batch`` or ``atomic`` blocks that are quick enough to be written on the event loop.

    Together, they may name at most :data:`INLINE_BLOCK_KEYS_MAX` keys, and copy or return at most one stored record.
    Such blocks stay within the limits of ``store/writes/costs.py``, like a single write, so they need no estimate.
    """
    unchecked_calls = list(calls)
    key_count = 0
    copied_or_returned_records = 0
    while unchecked_calls:
        call = unchecked_calls.pop()
        name = call[0]
        if name in BLOCKS:
            # Only an atomic block has conditions. The last item of either kind of block is its calls.
            conditions = call[1] if name == "atomic" else ()
            # A condition on a range may cover any number of keys.
            if any(condition[0] == "range" for _, condition in conditions):
                return False
            key_count += len(conditions)
            unchecked_calls += call[-1]
        elif name in BY_KEY or is_brief(call):
            # UNCOUNTED_KEY has no record. A call that names no other key counts as one.
            record_keys = [key for key in named_keys(call) or () if key != UNCOUNTED_KEY]
            keys_in_call = max(len(record_keys), 1)
            key_count += keys_in_call
            copied_or_returned_records += keys_in_call if name in _COSTLY_OPERATIONS else 0
        else:
            return False
        if key_count > INLINE_BLOCK_KEYS_MAX or copied_or_returned_records > 1:
            return False
    return True
