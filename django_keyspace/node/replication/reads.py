"""Answers reads on a node of a bundled cluster, by consistency level.

=========  ===========================================================================================================
safe       the leader; a majority confirms, to it or to the client, that it still leads; sees every acknowledged write
session    any node that has applied what the session has seen
dirty      any node, however stale its copy is
=========  ===========================================================================================================

The leader's store lacks the writes that were answered early. A safe read by key finds them in the draft. Any other safe
read of their databases waits until they are applied. The other levels read only the store.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from django_keyspace.exceptions import KeyspaceError
from django_keyspace.node import raft as consensus
from django_keyspace.node.io.clock import LogClock, NodeClock
from django_keyspace.node.io.interfaces import Scheduler
from django_keyspace.node.log.commit_log import Ready, View
from django_keyspace.node.log.log_reads import LogReads
from django_keyspace.node.log.pending_reads import Batch, StoreView
from django_keyspace.node.log.staleness import Freshness
from django_keyspace.node.replication.draft_view import DraftView
from django_keyspace.node.settings.runtime_settings import RuntimeSettings
from django_keyspace.node.state.state_machine import Machine
from django_keyspace.operations import Call
from django_keyspace.operations.early_answers import may_read_any
from django_keyspace.operations.provisional import (
    LOOKUPS,
    Claim,
    TermReport,
    addresses_of,
    may_be_provisional,
    missed_addresses,
)
from django_keyspace.store.reads.queries import READS, at, latest_expiry_ms
from django_keyspace.store.stores.draft import Draft

if TYPE_CHECKING:
    from django_keyspace.node.replication.driver import RaftDriver
    from django_keyspace.store.environment.environment import Environment

_NEEDS_ROUND = sentinel("_NEEDS_ROUND")


class NodeReads(LogReads):
    """Reads that a majority of the members confirms.

    The leader confirms a read with a *round* of heartbeats, which also tells the majority its log time. Or it gives a
    *provisional* answer at once, with a *claim*: its term and its voters. The client then asks those voters for their
    terms.

    Arguments:
        machine, clock, log_clock, scheduler, settings: parts of the node.
    """

    def __init__(
        self,
        driver: RaftDriver,
        machine: Machine,
        clock: NodeClock,
        log_clock: LogClock,
        scheduler: Scheduler,
        settings: RuntimeSettings,
    ) -> None:
        super().__init__(driver, machine, log_clock, scheduler, settings)
        self._raft_driver = driver
        self._freshness = Freshness(clock)
        self._light = driver.light_entries
        self._flush_asked_for_index = 0

    @property
    def answered_index(self) -> int:
        """See :attr:`Reads.answered_index`."""
        draft = self._light.draft
        return draft.answered_index if draft.is_ahead else self._machine.applied_index

    def has_drafted(self, database: int, keys: Iterable[bytes]) -> bool:
        """See :meth:`Reads.has_drafted`."""
        return self._light.draft.has_answered(database, keys)

    def read(
        self,
        level: str,
        ready: Ready,
        min_index: int = 0,
        max_staleness_ms: int | None = None,
        call: Call | None = None,
    ) -> None:
        """See :meth:`Reads.read`."""
        if level == "safe":
            self._gather(self._with_answered_writes(call, ready))
        elif self._light.draft.is_ahead and self.at_once(level, min_index, max_staleness_ms) is None:
            # The leader's store is too old for this read, but any other member's is older still.
            self._gather(self._after_answered_writes(ready))
        else:
            super().read(level, ready, min_index, max_staleness_ms)

    def _with_answered_writes(self, call: Call | None, ready: Ready) -> Ready:
        """Wrap the callback of a safe read, so that its view has the writes that were answered early (rule 67)."""
        draft = self._light.draft
        if call is not None and may_be_provisional(call):
            # Also while the draft is empty, because a read lease must cover the writes that are answered meanwhile.
            return partial(self._add_draft, draft, ready)
        if not draft.is_ahead:
            return ready
        if call is None or may_read_any(draft.databases, call):
            return self._after_answered_writes(ready)
        return partial(self._raise_index, draft.answered_index, ready)

    def _after_answered_writes(self, ready: Ready) -> Ready:
        """Have the answered writes applied now, and wrap a read's callback so that it waits for that."""
        self._light.commit()
        return partial(self._await_entry, self._light.draft.answered_index, ready)

    def _wait_for(self, min_index: int, ready: Ready) -> None:
        """Hold a session read. Its entry may be a light one, which would otherwise be committed only with the next tick."""
        if min_index != self._flush_asked_for_index:
            self._flush_asked_for_index = min_index
            self._raft_driver.ask_for_flush()
        super()._wait_for(min_index, ready)

    def _add_draft(self, draft: Draft, ready: Ready, view: View | KeyspaceError) -> None:
        ready(DraftView(view, self._raft_driver.parts.machine, draft) if isinstance(view, StoreView) else view)

    def _raise_index(self, index: int, ready: Ready, view: View | KeyspaceError) -> None:
        """Pass on a view for a read that has the same result at a later index, so that safe reads' indexes never fall."""
        if isinstance(view, StoreView):
            view = self._view(view.now_ms, view.age_ms)  # other reads share the first one
            view.index = max(view.index, index)
        ready(view)

    def _await_entry(self, index: int, ready: Ready, view: View | KeyspaceError) -> None:
        """Pass on a confirmed view once the store has applied an entry."""
        if isinstance(view, StoreView) and view.index < index:
            self._waiting.wait_for(index, Batch(view.now_ms, [ready]))
        else:
            ready(view)

    @property
    def gives_claims(self) -> bool:
        """See :attr:`Reads.gives_claims`."""
        return True

    def provisional(self, read: Call) -> tuple[tuple[Any, int, int, str], Claim] | None:
        """Answer a safe read without a round, for the client to confirm. Returns None if the read needs a round.

        It answers only on a leader whose store and draft have every committed entry.

        Returns:
            The answer as (result, index, age in ms, node's name), and the claim.
        """
        driver = self._raft_driver
        raft = driver.raft
        # None unless this node leads and has committed an entry of its term.
        commit_index = raft.provisional_index
        if commit_index is None or not driver.is_running or not may_be_provisional(read):
            return None
        store = driver.parts.machine.store
        draft = self._light.draft
        index = draft.answered_index if draft.is_ahead else store.applied_index
        # The commit index is at an entry of this term. A state that includes it has all of the cluster's data.
        if index < commit_index:
            return None
        now_ms = max(self._log_clock.now_ms(), store.log_ms)
        run = partial(self._read_provisionally, read, now_ms)
        try:
            if draft.is_ahead:
                result, index = store.read_transaction(read[0], partial(draft.read, run))
            else:
                result = store.read_transaction(read[0], run)
        except KeyspaceError:  # it may be due to outdated data, and the client cannot confirm an error
            return None
        # One of the records has only just expired, and the next leader might still show it.
        if result is _NEEDS_ROUND:
            return None
        claim = driver.cluster, raft.term, driver.node, raft.membership.voters
        age_ms = 0  # once the claim is confirmed, the answer is current
        return (result, index, age_ms, driver.name), claim

    def _read_provisionally(self, read: Call, now_ms: int, txn: Any, store: Environment) -> Any:
        """Return the result of a read, or ``_NEEDS_ROUND`` if it hides a record that the next leader might still show.

        That is a record that expired after the last log time that a majority has heard. This runs in the read
        transaction ``txn``. ``LOOKUPS`` are the reads whose results show which keys they missed, such as ``get`` and
        ``get_many``.
        """
        name = read[0]
        if name not in LOOKUPS:
            if self._has_unconfirmed_expiry(txn, store, addresses_of(read), now_ms):
                return _NEEDS_ROUND
            # at() runs the read at now_ms. The other items describe the store's position, which the caller knows.
            result, _, _, _ = at(txn, store, now_ms, "safe", 0, None, read)
            return result
        # A record that a lookup finds has not expired. So it runs first, and only its misses are checked.
        usage = store.usage
        counts_before = usage.hits, usage.misses
        result = READS[name](txn, store, now_ms, *read[1:])
        missed = missed_addresses(read, result)
        if missed and self._has_unconfirmed_expiry(txn, store, missed, now_ms):
            usage.hits, usage.misses = counts_before  # the read is repeated, and must count only once
            return _NEEDS_ROUND
        return result

    def _has_unconfirmed_expiry(
        self, txn: Any, store: Environment, addresses: Sequence[tuple[int, bytes]], now_ms: int
    ) -> bool:
        """Return whether a record has expired at a log time that no majority has heard yet (rule 62)."""
        expired_ms = latest_expiry_ms(txn, store, addresses, now_ms)
        if not expired_ms:
            return False
        confirmed = self._confirmed_view(now_ms, self._raft_driver.raft.confirmed_log_time_ms)
        # All voters hold the answered entries, with their log times.
        return expired_ms > max(confirmed.now_ms, self._light.draft.answered_ms)

    def term_report(self) -> TermReport | None:
        """See :meth:`Reads.term_report`. An old copy of a folder may have any term, but no leader links to it (rule 63)."""
        driver = self._raft_driver
        if not driver.is_running or driver.raft.leader in (None, driver.node):
            return None
        return driver.cluster, driver.raft.term, driver.node

    def _refusal(self) -> KeyspaceError | None:
        driver = self._raft_driver
        if driver.holds_leadership:
            return None
        no_space = driver.full_disk.read_refusal() if driver.is_full else None
        return no_space or driver.not_leader()

    @property
    def age_ms(self) -> int | None:
        """See :attr:`LogReads.age_ms`."""
        raft = self._raft_driver.raft
        if raft.role is consensus.Role.LEADER and not raft.is_taking_over:
            draft = self._light.draft
            # The store lacks the answered entries of the draft. The clock is read in whole milliseconds.
            behind_ms = self._log_clock.now_ms() - draft.entries[0].log_ms + 1 if draft.is_ahead else 0
            return max(raft.quorum_contact_ticks * self._settings.tick_ms, behind_ms)
        return self._freshness.age_ms(self._machine.applied_index)

    def heard_leader(self, leader_commit: int, log_time_ms: int) -> None:
        """Update the log clock and the store's staleness from the leader's heartbeat."""
        self._freshness.heard(leader_commit, log_time_ms)
        self._log_clock.hear_leader(log_time_ms)

    def ask(self) -> None:
        """Ask a majority to confirm that this node leads, once for all queued reads.

        They then wait under the id that the core gives the request, until :meth:`process_confirmations` gets the outcome.
        """
        batch = self._gathering
        if batch is None:
            return
        self._gathering = None
        raft = self._raft_driver.raft
        raft.raise_log_time(batch.came_ms)  # the round that confirms the reads carries it
        try:
            self._waiting.ask(raft.read_index(), batch)
        except consensus.Refused as error:
            self._refuse(batch, self._raft_driver.public(error))

    def process_confirmations(self, ready: consensus.Ready) -> None:
        """Process the confirmed and refused reads of a `Ready`."""
        for read in ready.reads:
            self._waiting.confirmed(read.read_id, read.index)
        for read_id in ready.refused_reads:
            self._waiting.refuse(read_id, self._raft_driver.not_leader())
        self._waiting.applied(self._machine.applied_index)

    def _answer(self, batch: Batch) -> None:
        if batch.is_confirmed:
            view = self._confirmed_view(batch.came_ms, self._raft_driver.raft.confirmed_log_time_ms)
        else:
            view = self._view(self._log_clock.now_ms(), self.age_ms)
        self._give(batch, view)

    def _confirmed_view(self, came_ms: int, majority_ms: int) -> StoreView:
        """Return the view for reads that arrived at `came_ms`, and must see all writes acknowledged before then.

        A key that one safe read saw expire must not reappear, even under the next leader. That leader starts from the
        latest log time that a majority has heard. So a safe read uses its arrival time, which its own round has sent to
        a majority.
        """
        self._floor_ms = max(self._floor_ms, min(came_ms, majority_ms))
        return self._view(self._floor_ms, 0)
