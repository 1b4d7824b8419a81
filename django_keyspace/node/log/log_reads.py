"""The read path that Raft (``replication/reads.py``) and etcd (``node/etcd/reads.py``) share.

A read asks for a *view*: the store at one log time, by which records expire. Its *level* says how current the view must
be. A safe read waits until the cluster has confirmed that it will see every acknowledged write. Other levels read this
node's copy, within the limits that the caller sets.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from typing import Any, Final, Protocol

from django_keyspace.exceptions import KeyspaceError, TooStale
from django_keyspace.node.io.clock import LogClock
from django_keyspace.node.io.interfaces import Scheduler
from django_keyspace.node.log.commit_log import UNKNOWN_AGE_MS, Ready, View
from django_keyspace.node.log.pending_reads import Batch, Readable, StoreView, WaitingReads
from django_keyspace.node.settings.runtime_settings import RuntimeSettings
from django_keyspace.operations import Call
from django_keyspace.operations.provisional import Claim, TermReport
from django_keyspace.operations.results import Members

BEHIND_MS: Final = 3_000
"""A member whose copy is this stale is no longer caught up."""
BEHIND_ELECTIONS: Final = 3
"""With a long election timeout, the limit is this many of them, since heartbeats are rare."""
NOT_CAUGHT_UP: Final = "The node has not caught up with its cluster."


class ReadingDriver(Protocol):
    """The driver's interface for reads."""

    name: str
    is_full: bool

    @property
    def can_read(self) -> bool:
        """Whether the store has caught up enough to serve reads."""

    def members(self) -> Members:
        """Return the result of the operation ``members``."""

    def hurry(self) -> None:
        """Apply the committed entries now."""

    def flush_soon(self) -> None:
        """Schedule :meth:`LogReads.ask` for the next loop iteration."""

    def answered(self, count: int, *, now: bool = False) -> None:
        """Note that calls were answered."""


class LogReads(ABC):
    """One node's reads: see :class:`~django_keyspace.node.log.commit_log.Reads`.

    Arguments:
        machine, log_clock, scheduler, settings: parts of the node.
    """

    def __init__(
        self,
        driver: ReadingDriver,
        machine: Readable,
        log_clock: LogClock,
        scheduler: Scheduler,
        settings: RuntimeSettings,
    ) -> None:
        self._driver = driver
        self._machine = machine
        self._log_clock = log_clock
        self._scheduler = scheduler
        self._settings = settings
        self._waiting = WaitingReads(self._answer, self._refuse)
        # The reads that the next flush will ask to have confirmed.
        self._gathering: Batch | None = None
        # Confirmed reads never use an earlier log time than this, so that an expired record cannot reappear.
        self._floor_ms = 0
        self._caught_up_limit_ms = max(BEHIND_MS, BEHIND_ELECTIONS * settings.election_timeout_ms)
        self._was_caught_up = False

    @property
    @abstractmethod
    def age_ms(self) -> int | None:
        """An upper bound on the staleness of this node's copy; None if it is unknown."""

    @abstractmethod
    def _refusal(self) -> KeyspaceError | None:
        """Return why this node cannot confirm a safe read, or None if it can try."""

    @abstractmethod
    def ask(self) -> None:
        """Request confirmation for the queued reads."""

    @abstractmethod
    def _answer(self, batch: Batch) -> None:
        """Answer reads from the store as it is now."""

    # --- Called by the server -----------------------------------------------------------------------------------------

    @property
    def applied_index(self) -> int:
        """The last entry that this node has applied."""
        return self._machine.applied_index

    @property
    def answered_index(self) -> int:
        """See :attr:`Reads.answered_index`."""
        return self._machine.applied_index

    def has_drafted(self, database: int, keys: Iterable[bytes]) -> bool:
        """See :meth:`Reads.has_drafted`."""
        return False

    def check_caught_up(self) -> bool:
        """Return whether this node's copy is nearly current: the one test behind probes, checks and alerts.

        A node that has just started, or was behind, must come within a third of the limit, so that the answer does not flap.
        The driver calls this with each tick, so that the answer does not depend on how often a probe asks.
        """
        limit_ms = self._caught_up_limit_ms if self._was_caught_up else self._caught_up_limit_ms // 3
        self._was_caught_up = self._driver.can_read and not _is_older(self.age_ms, limit_ms)
        return self._was_caught_up

    def members(self) -> Members:
        """Return the result of the operation ``members``."""
        return self._driver.members()

    def at_once(self, level: str, min_index: int = 0, max_staleness_ms: int | None = None) -> View | None:
        """See :meth:`Reads.at_once`."""
        if level == "safe" or not self._driver.can_read:
            return None
        self._driver.hurry()
        age_ms = self.age_ms
        if min_index > self._machine.applied_index or _is_older(age_ms, max_staleness_ms):
            return None
        return self._view(self._log_clock.now_ms(), age_ms)

    def read(
        self,
        level: str,
        ready: Ready,
        min_index: int = 0,
        max_staleness_ms: int | None = None,
        call: Call | None = None,
    ) -> None:
        """Call ``ready`` with a view for the read, now or later, or with the error that refuses it.

        Arguments:
            level: the consistency level.
            ready: receives the view or the error, once.
            min_index: an entry that the store must have applied, because the caller's session has seen it.
            max_staleness_ms: how far this node's copy may be out of date; None for no limit.
            call: see :meth:`Reads.read`.
        """
        if (view := self.at_once(level, min_index, max_staleness_ms)) is not None:
            ready(view)
        # The remaining branches deal with the reasons for which at_once() has no view.
        elif level == "safe":
            # Wait for the cluster's confirmation.
            self._gather(ready)
        elif not self._driver.can_read:
            ready(self._catching_up_error())
        elif _is_older(age_ms := self.age_ms, max_staleness_ms):
            age = "is of unknown age" if age_ms is None else f"was last known to be current {age_ms:,} ms ago"
            ready(
                TooStale(
                    f"The copy of node {self._driver.name} {age}, and the read allows {max_staleness_ms:,} ms. Ask another node."
                )
            )
        else:
            # The only obstacle left is that min_index has not been applied.
            self._wait_for(min_index, ready)

    @property
    def gives_claims(self) -> bool:
        """See :attr:`Reads.gives_claims`."""
        return False

    @property
    def confirms_leader(self) -> bool:
        """See :attr:`Reads.confirms_leader`."""
        return True

    def provisional(self, read: Call) -> tuple[tuple[Any, int, int, str], Claim] | None:
        """See :meth:`Reads.provisional`."""
        return None

    def term_report(self) -> TermReport | None:
        """See :meth:`Reads.term_report`."""
        return None

    def in_thread(self, read: Callable[[], Any], done: Callable[[Any], None]) -> None:
        """See :meth:`Reads.in_thread`."""
        self._scheduler.in_thread("reader", read, done)

    def _gather(self, ready: Ready) -> None:
        """Queue a read for confirmation, together with the other reads of this loop iteration."""
        refusal = self._refusal()
        if refusal is not None:
            ready(refusal)
            return
        if self._gathering is None:
            self._gathering = Batch(self._log_clock.now_ms(), [])
            self._driver.flush_soon()
        self._gathering.ready.append(ready)

    def _wait_for(self, min_index: int, ready: Ready) -> None:
        """Hold a read until ``min_index``, which its session has seen, is applied. Refuse it after a short wait."""
        # Emptied by the reply, so that the timer can tell whether the read is still waiting.
        unanswered = [ready]

        def reply(view: View | KeyspaceError) -> None:
            unanswered.pop()(view)

        def give_up() -> None:
            if unanswered:
                reply(self._session_behind_error(min_index))
                self._waiting.give_up(batch)
                self._driver.answered(1, now=True)

        # The arrival time, 0 here, matters only to reads that the cluster confirms.
        batch = Batch(0, [reply], is_confirmed=False)
        self._waiting.wait_for(min_index, batch)
        self._scheduler.call_later(self._settings.session_wait_ms, give_up)

    @property
    def is_awaited(self) -> bool:
        """Return whether reads wait for something to be applied."""
        return bool(self._waiting)

    # --- Called by the driver -----------------------------------------------------------------------------------------

    def applied(self, index: int) -> None:
        """Answer the reads that were waiting for the store to apply this index."""
        self._waiting.applied(index)

    def confirmations_ended(self, error: KeyspaceError) -> None:
        """Refuse the reads that await confirmation, because none will come."""
        batch, self._gathering = self._gathering, None
        if batch is not None:
            self._refuse(batch, error)
        self._waiting.refuse_unconfirmed(error)

    def refuse_all(self, error: KeyspaceError | None = None) -> None:
        """Refuse all reads, because the store is being replaced, or the node stops or no longer leads."""
        error = error or self._catching_up_error()
        self.confirmations_ended(error)
        self._waiting.refuse_all(error)

    # --- Internals ----------------------------------------------------------------------------------------------------

    def _give(self, batch: Batch, view_or_error: View | KeyspaceError) -> None:
        self._driver.answered(len(batch.ready))
        for ready in batch.ready:
            ready(view_or_error)

    def _refuse(self, batch: Batch, error: KeyspaceError) -> None:
        self._give(batch, error)

    def _view(self, now_ms: int, age_ms: int | None) -> StoreView:
        now_ms = max(now_ms, self._machine.log_ms)
        return StoreView(self._machine, now_ms, UNKNOWN_AGE_MS if age_ms is None else age_ms, self._driver.name)

    def _session_behind_error(self, min_index: int) -> KeyspaceError:
        # A full node may never catch up. Its refusal names the leader, or the disks if no node can lead.
        if self._driver.is_full and (refusal := self._refusal()):
            return refusal
        return TooStale(f"Node {self._driver.name} has not applied entry {min_index} yet. Ask the leader.")

    def _catching_up_error(self) -> TooStale:
        return TooStale(f"Node {self._driver.name} is catching up with its cluster. Ask another node.")


def _is_older(age_ms: int | None, max_staleness_ms: int | None) -> bool:
    """Return whether a copy of that age is older than a read allows."""
    return max_staleness_ms is not None and (age_ms is None or age_ms > max_staleness_ms)
