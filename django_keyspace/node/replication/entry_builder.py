"""Packs queued writes into log entries, with the leader's decisions on time and eviction.

The leader decides the log time, the evictions and which writes to refuse for lack of room before it proposes an entry.
All nodes apply that entry without deciding anything themselves.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from django_keyspace.exceptions import (
    InvalidArgument,
    KeyspaceError,
    NotSupported,
    Overloaded,
    StorageError,
    UnknownOutcome,
)
from django_keyspace.node.io.clock import LogClock
from django_keyspace.node.replication.group_commit import GroupCommitDelay
from django_keyspace.node.replication.parts import NodeParts
from django_keyspace.node.replication.proposals import PACKING, Group, Proposals
from django_keyspace.node.script_barrier import ScriptBarrier
from django_keyspace.node.state.entries import ENTRY_VERSION_OLDEST, pack_calls, version_needed
from django_keyspace.node.write_queue import Done, Proposal, bytes_of, calls_of
from django_keyspace.operations import (
    BY_KEY,
    LEFTOVERS_SINCE,
    OPERATIONS,
    Call,
    expands,
    is_retry,
    may_take_long,
    unwrap_once,
)
from django_keyspace.operations.collections import LIMITS_SINCE
from django_keyspace.protocol.arriving import LONG_BYTES
from django_keyspace.store.pieces import PIECES_SINCE
from django_keyspace.store.retention.large_deletions import DELETIONS
from django_keyspace.store.writes.capacity import culls

if TYPE_CHECKING:
    from django_keyspace.node.replication.log_driver import LogDriver, Readers

logger = logging.getLogger("django_keyspace.node")

THREAD: Final = "packer"
_SIMPLE: Final = frozenset(name for name in BY_KEY - DELETIONS if OPERATIONS[name].since == ENTRY_VERSION_OLDEST)
"""Operations such as ``set`` and ``incr``. They cull nothing, and only a large value makes them need a newer entry version."""


class EntryBuilder:
    """Packs proposed writes into log entries.

    Arguments:
        parts: the node's components.
        proposals: the queued and in-flight writes.
        barrier: grants exclusive writes to scripts.
        log_clock: the node's log clock.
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
        self._version = ENTRY_VERSION_OLDEST

    def pack_waiting(self) -> None:
        """Pack the queued writes into entries if a group commit is due, up to the limits on entries in flight.

        During a leadership transfer the writes stay queued, until this node either stays leader or can redirect them.
        """
        proposals = self._proposals
        if not proposals.is_waiting or not self._group_commit.is_due():
            return
        window_bytes = self._machine.store.window_bytes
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
            if proposals.entries and any(map(expands, calls)):
                proposals.put_back(Group(group))  # what they store depends on the entries in flight
                return
            self._pack(group, calls, may_wait=True)

    def pack_alone(self, calls: Sequence[Call], size_bytes: int, done: Done) -> None:
        """Pack one proposal into an entry of its own, bypassing the queue."""
        proposal = Proposal(calls, size_bytes, done)
        self._proposals.account(proposal)
        self._pack([proposal], calls)

    def _pack(self, proposals: Sequence[Proposal], calls: Sequence[Call], *, may_wait: bool = False) -> None:
        log_ms = self._log_clock.now_ms()
        readers = self._driver.readers()
        refused: Sequence[KeyspaceError | None] = ()
        are_simple = _are_simple(calls)
        try:
            if not are_simple and any(map(culls, calls)):
                calls = self._machine.settle_culls(calls, log_ms)
            plan = self._machine.plan(calls, log_ms)
            if plan.refusal is not None:
                refused = [
                    _refusal_of(call, plan.refusal) if grows else None
                    for call, grows in zip(calls, self._machine.growing(calls), strict=True)
                ]
            if readers.behind:
                refused = self._too_new(calls, readers, refused)
        except KeyspaceError as error:
            self._fail(Group(proposals), len(calls), error)
            return
        if refused:
            calls = [call for call, error in zip(calls, refused, strict=True) if error is None]
        upkeep: list[Call] = [("evict", plan.evict)] if plan.evict else []
        if plan.free_bytes and readers.version >= LEFTOVERS_SINCE:
            upkeep.append(("free_leftovers", plan.free_bytes))
        group = Group(proposals, refused, len(upkeep), self._clock.monotonic_ms())
        if not calls and not upkeep:
            self._driver.answered(len(refused))
            self._proposals.answer(group, [])
            return
        size_bytes = bytes_of(proposals)
        logged = [*upkeep, *calls]
        version = self._version_for(logged, readers, are_simple=are_simple and not upkeep)
        pack = partial(pack_calls, log_ms, logged, version, size_bytes)
        if may_wait and size_bytes >= LONG_BYTES:
            # Pack on another thread, because copying large values would delay heartbeats.
            self._proposals.add_in_flight(PACKING, self._driver.term, group)
            self._scheduler.in_thread(THREAD, pack, lambda data: self._packed(group, len(calls), data))
            return
        try:
            self._propose(group, len(calls), pack())
        except InvalidArgument as error:
            self._fail(group, len(calls), error)

    def _packed(self, group: Group, count: int, data: bytes | Exception) -> None:
        """Propose an entry that another thread has packed."""
        if not self._proposals.packed(group):
            return
        if isinstance(data, MemoryError):
            self._fail(group, count, Overloaded("The node has no memory for this write. Nothing was changed."))
        elif isinstance(data, KeyspaceError):
            self._fail(group, count, data)
        elif isinstance(data, Exception):
            raise data
        elif self._driver.is_handing_over:
            self._proposals.put_back(group)
        else:
            self._propose(group, count, data)
        self._driver.flush_soon()

    def _propose(self, group: Group, count: int, data: bytes) -> None:
        try:
            entry = self._driver.append(data)
        except KeyspaceError as error:
            self._fail(group, count, error)
        else:
            self._proposals.add_in_flight(entry.index, entry.term, group)

    def _version_for(self, calls: Sequence[Call], readers: Readers, *, are_simple: bool) -> int:
        """Return the version of the next entry. It rises only when an operation needs it, so a downgrade stays possible."""
        if self._version < readers.version:
            version = self._driver.logged_version()
            if not are_simple:
                version = self._version_needed_by(calls, readers, version)
            if readers.version >= PIECES_SINCE and self._machine.store.needs_pieces(calls):
                version = max(version, PIECES_SINCE)
            if version > self._version:
                self._version = version
                logger.info(
                    "Node %s writes entries of version %d, which all members support.", self._driver.name, version
                )
        return min(self._version, readers.version)

    def _version_needed_by(self, calls: Sequence[Call], readers: Readers, logged_version: int) -> int:
        """Return the version that operations need for what they do, whatever the size of their values."""
        version = max([logged_version, *map(version_needed, calls)])
        if max(version, self._version) < LIMITS_SINCE <= readers.version and self._needs_new_limits(calls):
            version = LIMITS_SINCE
        if version < LEFTOVERS_SINCE <= readers.version and self._needs_leftovers(calls):
            version = LEFTOVERS_SINCE
        return version

    def _needs_new_limits(self, calls: Sequence[Call]) -> bool:
        if not any(map(may_take_long, calls)):
            return False
        with suppress(StorageError):  # applying the entry will report it
            return self._machine.store.may_exceed_old_limits([*self._proposals.calls_in_flight(), *calls])
        return False

    def _needs_leftovers(self, calls: Sequence[Call]) -> bool:
        try:
            return self._machine.store.needs_leftovers(calls)
        except StorageError:  # applying the entry will report it
            return False

    def _too_new(
        self, calls: Sequence[Call], readers: Readers, refused: Sequence[KeyspaceError | None]
    ) -> Sequence[KeyspaceError | None]:
        """Return the refusals, extended by the operations that some member does not support yet."""
        needed = [version_needed(call) for call in calls]
        if max(needed, default=readers.version) <= readers.version:
            return refused
        error = NotSupported(
            f"This operation is not yet supported by these nodes: {', '.join(sorted(readers.behind))}. Nothing was "
            "changed. Finish the upgrade, and try again."
        )
        return [
            error if need > readers.version else earlier
            for need, earlier in zip(needed, refused or [None] * len(needed), strict=True)
        ]

    def _fail(self, group: Group, count: int, error: KeyspaceError) -> None:
        """Fail a group that was not appended to the log."""
        self._driver.answered(count)
        self._proposals.fail(group, error)


def _are_simple(calls: Sequence[Call]) -> bool:
    for call in calls:
        name = unwrap_once(call)[0]
        if name not in _SIMPLE:
            return False
    return True


def _refusal_of(call: Call, error: KeyspaceError) -> KeyspaceError:
    if not is_retry(call):
        return error
    return UnknownOutcome(
        "The store has no room for the retry of a write, and an earlier attempt may still be applied. Read the keys to see the "
        "result."
    )
