"""A voter's part in early answers: it gets ready, holds entries, and regains its certainty after a power cut.

The leader is a voter too. ``offers.py`` has its own part, and ``state/mark.py`` the files.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from django_keyspace.exceptions import DiskFailed, KeyspaceError, NoSpace
from django_keyspace.node.journal.tail import SEED_BITS, Tail
from django_keyspace.node.log.parts import Parts
from django_keyspace.node.raft import Entry, Role, UnsureVote, VoteResponse
from django_keyspace.node.replication.peer_messages import END, HELD, READINESS, WHERE
from django_keyspace.operations import FORGET_SINCE

if TYPE_CHECKING:
    from django_keyspace.node.replication.driver import RaftDriver

logger = logging.getLogger("django_keyspace.node")

IDLE_MS: Final = 3_000
"""A member removes its mark this long after it was last asked to hold entries."""
IDLE_TICKS_MIN: Final = 3
NONCE_BITS: Final = 62

# A voter's replies to the question whether it is ready.
READY: Final = "ready"
MARKING: Final = "marking"
SYNCS_ALL: Final = "syncs-all"
NO_BOOT_ID: Final = "no-boot-id"
UNSURE: Final = "unsure"
NO_ROOM: Final = "no-room"


class Holding:
    """Holds entries in the tail file, and keeps the mark for as long as that needs it.

    Attributes:
        idle_ticks_max: :data:`IDLE_MS` in ticks.
        on_marked: called when this member has become ready.
    """

    def __init__(self, driver: RaftDriver, parts: Parts) -> None:
        self._driver = driver
        self._parts = parts
        self._mark = parts.mark
        self._send = parts.links.send
        self.idle_ticks_max = max(IDLE_MS // parts.settings.tick_ms, IDLE_TICKS_MIN)
        self.on_marked: Callable[[], None] = lambda: None
        # The tail is set only while the mark is synced.
        self._tail: Tail | None = None
        self._idle_ticks = 0
        self._has_mark = False
        # Identifies the work on the mark that the disk thread is doing; None if there is none.
        self._job: object | None = None
        # Ties the leader's reply to this start; None while this member is sure.
        self._nonce: int | None = None

    def begin(self) -> None:
        """Start with a new core, after :meth:`Mark.recover`."""
        self._has_mark = not self._mark.is_sure
        self._nonce = None if self._mark.is_sure else self._parts.random.getrandbits(NONCE_BITS)

    def abandon(self) -> None:
        """Hold nothing more, because the core is gone."""
        self._tail = None
        self._job = None

    def is_known_to(self, member: str) -> bool:
        """Return whether a member's release takes part in early answers."""
        return self._parts.links.entry_versions.get(member, 0) >= FORGET_SINCE

    # --- Getting ready ------------------------------------------------------------------------------------------------

    @property
    def is_marked(self) -> bool:
        """Whether this member can hold entries now."""
        return self._tail is not None

    def refusal(self) -> str | None:
        """Return why this member cannot get ready, or None if it can."""
        if not self._parts.settings.answers_early:
            return SYNCS_ALL
        if not self._mark.boot_id:
            return NO_BOOT_ID
        if not self._driver.raft.is_sure:
            return UNSURE
        return None if self._driver.has_spare_room else NO_ROOM

    def get_ready(self) -> str:
        """Renew the mark or start to write it, unless this member refuses. Returns the reply for the leader."""
        if (refusal := self.refusal()) is not None:
            return refusal
        self._idle_ticks = 0
        if self._tail is not None:
            return READY
        if self._job is None:
            self._has_mark = True
            self._change_mark(partial(self._mark.create, self._parts.random.getrandbits(SEED_BITS)))
        return MARKING

    def on_ask(self, leader: str, term: int) -> None:
        """Tell the leader whether this member is ready."""
        raft = self._driver.raft
        if term == raft.term and leader == raft.leader:
            self._send(leader, (READINESS, term, self.get_ready()))

    def _change_mark(self, change: Callable[[], Tail | None]) -> None:
        """Create or remove the mark on the disk thread."""
        job = self._job = object()
        tail: Tail | None = None

        def work() -> None:
            nonlocal tail
            tail = change()

        def done(error: KeyspaceError | None) -> None:
            self._parts.scheduler.call_threadsafe(self._driver.resume, partial(self._on_mark_changed, job, tail, error))

        self._parts.writer.call(work, done)

    def _on_mark_changed(self, job: object, tail: Tail | None, error: KeyspaceError | None) -> None:
        if error is not None and not isinstance(error, NoSpace):
            raise error
        if job is not self._job:
            return
        self._job = None
        if error is not None:
            self._idle_ticks = 0  # what is left of the mark is removed later
        elif tail is None:
            self._has_mark = False
        else:
            self._tail = tail
            self._announce_readiness()

    def _announce_readiness(self) -> None:
        raft = self._driver.raft
        if raft.role is Role.LEADER:
            self.on_marked()
        elif raft.leader is not None and self.is_known_to(raft.leader):
            self._send(raft.leader, (READINESS, raft.term, READY))

    # --- Holding ------------------------------------------------------------------------------------------------------

    def on_offer(self, leader: str, term: int, index: int, data: bytes) -> bool:
        """Hold an offered entry, and tell the leader. Returns False if the entry has to go to the journal instead."""
        if self._tail is None or self._driver.is_full:
            return False
        entry = self._driver.raft.take_offer(leader, term, index, data)
        if entry is None or not self.hold(entry):
            return False
        self._send(leader, (HELD, term, index))
        return True

    def hold(self, entry: Entry) -> bool:
        """Write the log's last entry to the tail, with all earlier ones that neither journal nor tail has.

        Returns:
            False if the tail has no room, or cannot be written.
        """
        tail = self._tail
        if tail is None:
            return False
        self._idle_ticks = 0
        raft = self._driver.raft
        written_index = tail.last_index if tail.last_term == entry.term else 0
        entries: Sequence[Entry] = (entry,)
        if written_index != entry.index - 1:
            entries = [unsynced for unsynced in raft.unstable_entries if unsynced.index > written_index]
        try:
            return tail.append(entries, raft.stable_index)
        except NoSpace, DiskFailed:
            return False  # the journal gets the entry, and finds out whether the disk is broken

    def tick(self) -> None:
        """Remove a mark that is no longer needed. While this member is unsure, ask the leader where its log ends."""
        if not self._has_mark:
            return
        raft = self._driver.raft
        if not raft.is_sure:
            if raft.role is Role.FOLLOWER and raft.leader is not None and self.is_known_to(raft.leader):
                self._send(raft.leader, (WHERE, self._nonce))
            return
        self._idle_ticks += 1
        if self._nonce is not None:
            logger.info("Node %s has caught up with the cache writes that it may have lost.", self._driver.node)
            self._nonce = None
            if self._tail is None and self._job is None:  # the mark is still the old one
                self._idle_ticks = self.idle_ticks_max
        if self._idle_ticks >= self.idle_ticks_max and self._job is None:
            self._remove_mark()

    def _remove_mark(self) -> None:
        """Remove the mark if the journal has all entries of the tail. Otherwise have them written first."""
        raft = self._driver.raft
        tail = self._tail
        if tail is not None and not raft.has_synced(tail.last_term, tail.last_index):
            raft.flush()
            return
        self._tail = None
        self._change_mark(self._mark.remove)

    # --- Sure and unsure ----------------------------------------------------------------------------------------------

    def on_where(self, member: str, nonce: int) -> None:
        """On a leader, tell an unsure member where the log ends."""
        raft = self._driver.raft
        if raft.role is Role.LEADER:
            self._send(member, (END, raft.term, nonce, raft.last_index))

    def on_end(self, term: int, nonce: int, last_index: int) -> None:
        """Learn where the leader's log ends. A reply to an earlier start may not cover all that this member has held."""
        if nonce == self._nonce:
            self._driver.raft.report_leaders_end(term, last_index)

    def vote_for_peer(self, vote: UnsureVote) -> UnsureVote | VoteResponse | None:
        """Return an unsure vote in the form that its receiver reads, or None if it must not get it.

        A candidate of 0.20.0 has no mark, so its own vote is a sure one. But that proves nothing once it was removed.
        """
        if self.is_known_to(vote.to):
            return vote
        return VoteResponse(*vote) if vote.to in self._driver.raft.membership.voters else None
