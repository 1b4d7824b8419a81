"""Packs queued writes into log entries, with the leader's decisions on time and eviction.

The leader decides the log time, the evictions and which writes to refuse for lack of room before it proposes an entry.
All nodes apply that entry without deciding anything themselves.

A *call* is one operation with its arguments. A *proposal* is a client's list of calls, and a *group* is the proposals
that share an entry. An entry is *in flight* until it is applied. Each entry has a format *version*, and ``readers``
says which version all members can read. During an upgrade, ``readers.behind`` names the members that limit it.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

from django_keyspace.exceptions import (
    InvalidArgument,
    KeyspaceError,
    NotSupported,
    Overloaded,
    UnknownOutcome,
)
from django_keyspace.node.io.clock import LogClock
from django_keyspace.node.log.group_commit import GroupCommitDelay
from django_keyspace.node.log.parts import NodeParts
from django_keyspace.node.log.proposals import PACKING, Group, Proposals
from django_keyspace.node.log.script_barrier import ScriptBarrier
from django_keyspace.node.log.write_queue import Proposal, bytes_of, calls_of
from django_keyspace.node.raft import Way
from django_keyspace.node.state.entries import CLIENTS_VERSION, ENTRY_VERSION_BASE, pack_calls, version_needed
from django_keyspace.operations import Call, expands, is_retry
from django_keyspace.protocol.arriving import LONG_BYTES
from django_keyspace.store.stores.draft import Draft
from django_keyspace.store.writes.capacity import culls

if TYPE_CHECKING:
    from django_keyspace.node.log.log_driver import LogDriver, Readers

logger = logging.getLogger("django_keyspace.node")

THREAD: Final = "packer"


class LightWriter(Protocol):
    """What the builder needs of ``replication/light_entries.py``."""

    draft: Draft

    def offer(self, proposals: Sequence[Proposal], calls: Sequence[Call], version: int) -> Way:
        """Log a group as a light entry, or say whether it should wait or become an ordinary one."""

    def commit(self) -> None:
        """Have the light entries committed and applied now."""


class EntryBuilder:
    """Packs proposed writes into log entries.

    Arguments:
        parts: the node's components.
        proposals: the queued and in-flight writes.
        barrier: grants exclusive writes to scripts.
        log_clock: the node's log clock.

    Attributes:
        light: gets the first try at each group. None if the log gives no early answers.
    """

    def __init__(
        self, driver: LogDriver, parts: NodeParts, proposals: Proposals, barrier: ScriptBarrier, log_clock: LogClock
    ) -> None:
        self._driver = driver
        self._proposals = proposals
        self._group_commit = GroupCommitDelay(proposals, parts.scheduler, driver.flush_soon)
        self._barrier = barrier
        self._machine = parts.machine
        self._clock = parts.clock
        self._scheduler = parts.scheduler
        self._log_clock = log_clock
        self._settings = parts.settings
        self._version = ENTRY_VERSION_BASE
        self.light: LightWriter | None = None

    def pack_waiting(self) -> None:
        """Pack the queued writes into entries if a group commit is due, up to the limits on entries in flight.

        During a leadership transfer the writes stay queued, until this node either stays leader or can redirect them.
        """
        proposals = self._proposals
        if not proposals.is_waiting or not self._group_commit.is_due():
            return
        # Evictions are planned from the store, which lacks the writes in flight. So their total size is limited.
        window_bytes = self._machine.store.window_bytes
        # Packing also stops while another thread packs an entry, a script has exclusive access, or the log takes none.
        while (
            proposals.is_waiting
            and not proposals.is_packing
            and not self._barrier.is_held
            and proposals.entries < self._settings.entries_max
            and proposals.in_flight_bytes < window_bytes
            and self._driver.takes_entries
        ):
            group = proposals.take(window_bytes)
            calls = calls_of(group)
            way = self._offer(group, calls)
            if way is Way.OFFER:
                continue
            if way is Way.WAIT or self._must_wait_for_store(calls):
                proposals.put_back(Group(group))
                return
            self._pack(group, calls, may_use_thread=True)

    def offer_lone_write(self) -> bool:
        """Fast path: if only one client is writing, log its write as a light entry now, and save a loop iteration.

        Returns False if the write is still pending as before. No callback runs in either case.
        """
        proposals = self._proposals
        if proposals.calls != 1 or proposals.came_together != 1 or not proposals.is_waiting or self._barrier.is_held:
            return False
        group = proposals.take()
        if self._offer(group, group[0].calls) is Way.OFFER:
            return True
        proposals.put_back(Group(group))
        return False

    def _offer(self, proposals: Sequence[Proposal], calls: Sequence[Call]) -> Way:
        if self.light is None:
            return Way.COMMIT
        # Every version has the light writes, so they never close the way back to the previous release.
        return self.light.offer(proposals, calls, max(self._version, self._driver.logged_version()))

    def _must_wait_for_store(self, calls: Sequence[Call]) -> bool:
        """Return whether calls can be planned only once the store has applied the earlier entries.

        That is so if one stores more than it carries, such as a union of sets, because its size depends on those entries.
        A cull must at least count the writes that were answered early.
        """
        light = self.light
        if light is not None and light.draft.entries and any(expands(call) or culls(call) for call in calls):
            light.commit()
            return True
        return bool(self._proposals.entries) and any(map(expands, calls))

    def pack_alone(self, proposal: Proposal) -> None:
        """Pack one proposal into an entry of its own, bypassing the queue."""
        self._pack([proposal], proposal.calls)

    def _pack(self, proposals: Sequence[Proposal], calls: Sequence[Call], *, may_use_thread: bool = False) -> None:
        """Build one entry from these proposals, and append it to the log. Failures go to the proposals' callbacks.

        The entry begins with the evictions that make room for the calls. A refused call is left out, and gets its error
        when the others get their results.

        Arguments:
            proposals: the writes that share the entry.
            calls: all of their operations, in order.
            may_use_thread: whether a large entry may be packed on another thread, and so be appended later.
        """
        log_ms = self._log_clock.now_ms()
        readers = self._driver.readers()
        # An error or None for each call. It stays empty if no call is refused.
        refusals: Sequence[KeyspaceError | None] = ()
        try:
            if any(map(culls, calls)):
                # Choose the keys to cull here, so that all nodes delete the same ones.
                calls = self._machine.resolve_culls(calls, log_ms)
            # The plan says what to evict, how many leftover bytes to free, and whether the store is too full to grow.
            plan = self._machine.plan(calls, log_ms)
            if plan.refusal is not None:
                # The store is full. Only the calls that may need more space are refused.
                refusals = [
                    _no_room_error_for(call, plan.refusal) if grows else None
                    for call, grows in zip(calls, self._machine.growing(calls), strict=True)
                ]
            # Some members run an older release, which may not know all of these operations.
            if readers.behind:
                refusals = self._refuse_too_new(calls, readers, refusals)
        except KeyspaceError as error:
            self._fail(Group(proposals), len(calls), error)
            return
        if refusals:
            calls = [call for call, error in zip(calls, refusals, strict=True) if error is None]
        upkeep_calls: list[Call] = [("evict", plan.evict)] if plan.evict else []
        if plan.free_bytes:
            # Free rows that earlier deletions of large data have left behind.
            upkeep_calls.append(("free_leftovers", plan.free_bytes))
        group = Group(proposals, refusals, len(upkeep_calls), self._clock.monotonic_ms())
        if not calls and not upkeep_calls:
            # Every call was refused, so there is nothing to log.
            self._driver.answered(len(refusals))
            self._proposals.answer(group, [])
            return
        size_bytes = bytes_of(proposals)
        entry_calls = [*upkeep_calls, *calls]
        version = self._choose_version(entry_calls, readers)
        pack = partial(pack_calls, log_ms, entry_calls, version, size_bytes)
        if may_use_thread and size_bytes >= LONG_BYTES:
            # Pack on another thread, because copying large values would delay heartbeats.
            # The entry has no index yet, so PACKING stands in for it.
            self._proposals.add_in_flight(PACKING, self._driver.term, group)
            self._scheduler.in_thread(THREAD, pack, lambda data: self._propose_packed(group, len(calls), data))
            return
        try:
            self._propose(group, len(calls), pack())
        except InvalidArgument as error:
            self._fail(group, len(calls), error)

    def _propose_packed(self, group: Group, call_count: int, data: bytes | Exception) -> None:
        """Append an entry that another thread has packed. ``data`` is its content, or that thread's error."""
        # If this node has lost the leadership meanwhile, the group has already been refused.
        if not self._proposals.packed(group):
            return
        if isinstance(data, MemoryError):
            self._fail(group, call_count, Overloaded("The node has no memory for this write. Nothing was changed."))
        elif isinstance(data, KeyspaceError):
            self._fail(group, call_count, data)
        elif isinstance(data, Exception):
            raise data
        elif self._driver.is_handing_over:
            # The writes wait in the queue until this node either stays the leader or can redirect them.
            self._proposals.put_back(group)
        else:
            self._propose(group, call_count, data)
        # No other entry was packed while this one was on the thread.
        self._driver.flush_soon()

    def _propose(self, group: Group, call_count: int, data: bytes) -> None:
        try:
            entry = self._driver.append(data)
        except KeyspaceError as error:
            self._fail(group, call_count, error)
        else:
            self._proposals.add_in_flight(entry.index, entry.term, group)

    def _choose_version(self, calls: Sequence[Call], readers: Readers) -> int:
        """Return the format version for an entry with these calls.

        It is the highest version that the log has needed so far, but never more than all members can read. It rises
        only when a call needs it, so that a downgrade stays possible.
        """
        # _version is the highest that this node has chosen so far. It can rise only if all members read a higher one.
        if self._version < readers.version:
            # Start from the version that earlier leaders have used.
            version = self._driver.logged_version()
            if self._version < CLIENTS_VERSION:  # Fast path: otherwise no call can need more
                version = max([version, *map(version_needed, calls)])
            if version > self._version:
                self._version = version
                logger.info(
                    "Node %s writes entries of version %d, which all members support.", self._driver.name, version
                )
        return min(self._version, readers.version)

    def _refuse_too_new(
        self, calls: Sequence[Call], readers: Readers, refusals: Sequence[KeyspaceError | None]
    ) -> Sequence[KeyspaceError | None]:
        """Return ``refusals``, extended by an error for each call that some member does not support yet.

        Both ``refusals`` and the result have an error or None for each call, or are empty if no call is refused.
        """
        needed_versions = [version_needed(call) for call in calls]
        if max(needed_versions, default=readers.version) <= readers.version:
            return refusals
        error = NotSupported(
            f"This operation is not yet supported by these nodes: {', '.join(sorted(readers.behind))}. Nothing was "
            "changed. Finish the upgrade, and try again."
        )
        return [
            error if needed_version > readers.version else earlier_refusal
            for needed_version, earlier_refusal in zip(
                needed_versions, refusals or [None] * len(needed_versions), strict=True
            )
        ]

    def _fail(self, group: Group, call_count: int, error: KeyspaceError) -> None:
        """Fail a group that was not appended to the log."""
        self._driver.answered(call_count)
        self._proposals.fail(group, error)


def _no_room_error_for(call: Call, error: KeyspaceError) -> KeyspaceError:
    """Return the error for a call that has no room. For a retry, the outcome is unknown."""
    if not is_retry(call):
        return error
    return UnknownOutcome(
        "The store has no room for the retry of a write, and an earlier attempt may still be applied. Read the keys to see the "
        "result."
    )
