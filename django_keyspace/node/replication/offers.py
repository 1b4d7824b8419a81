"""The leader's part in early answers: it asks the voters to get ready, offers light entries, and flushes them.

``raft/offers.py`` explains these words, and ``holding.py`` has the voters' part. Safety does not depend on what the
leader believes about their readiness: a voter that cannot hold an offer syncs it instead.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from django_keyspace.node.log.parts import Parts
from django_keyspace.node.raft import Entry, Membership, Way
from django_keyspace.node.replication.holding import MARKING, NO_BOOT_ID, NO_ROOM, READY, SYNCS_ALL, UNSURE, Holding
from django_keyspace.node.replication.offer_pace import OfferPace
from django_keyspace.node.replication.peer_messages import ASK, OFFER
from django_keyspace.node.state.identity import name_of

if TYPE_CHECKING:
    from django_keyspace.node.replication.driver import RaftDriver

ENTRIES_PER_TAIL_MIN: Final = 16
_REFUSALS: Final = frozendict(
    {
        SYNCS_ALL: "runs with --durability commit",
        NO_BOOT_ID: "cannot read its machine's boot id",
        UNSURE: "is catching up after a power cut",
        NO_ROOM: "is short of disk space",
    }
)
_LASTING_REFUSALS: Final = frozenset({SYNCS_ALL, NO_BOOT_ID})
"""These end only with the voter's process."""


class _Reply(NamedTuple):
    """What a voter has last said about its readiness, and when."""

    word: str
    tick: int


class Offers:
    """Logs writes as light entries, while the voters allow that.

    Attributes:
        on_held: called with an index once all voters hold the log up to it, but never from within :meth:`offer`. An
            entry may be applied first, or instead.
        held_index: the last such index of this leadership, or 0.
        entry_bytes_max: the size of the largest light entry.
        count: the number of entries that this process has offered.
    """

    def __init__(self, driver: RaftDriver, parts: Parts, holding: Holding) -> None:
        self._driver = driver
        self._holding = holding
        self._scheduler = parts.scheduler
        self._send = parts.links.send
        self._pace = OfferPace(parts, partial(driver.resume, self.flush))
        self.on_held: Callable[[int], None] = lambda index: None
        self.held_index = 0
        self.entry_bytes_max = parts.mark.tail_bytes // ENTRIES_PER_TAIL_MIN
        self.count = 0
        self._ticks = 0
        # A reply must expire before its voter removes the mark.
        self._reply_ticks = holding.idle_ticks_max * 2 // 3
        self._replies: dict[str, _Reply] = {}
        self._has_asked_in_tick = False
        self._entries_before_marks = parts.settings.entries_before_marks
        # The tick of the last cache write, or None, and how long the log must be before its burst is worth the marks.
        self._write_tick: int | None = None
        self._marks_pay_from_index = 0
        # The membership whose voters are all ready, or None, and those voters without this one.
        self._ready_membership: Membership | None = None
        self._other_voters: list[str] = []
        holding.on_marked = self._check_readiness

    # --- Writes -------------------------------------------------------------------------------------------------------

    def way(self) -> Way:
        """Return how to log a write that may be answered early. A burst of them makes the voters get ready."""
        if not self._has_asked_in_tick:
            self._note_write()
        raft = self._driver.raft
        if raft.membership is not self._ready_membership or self._driver.is_full:
            return Way.COMMIT
        way = raft.way()
        if way is Way.WAIT:
            self.flush()
        return way

    def offer(self, data: bytes) -> Entry:
        """Append a light entry, send it to the other voters, and hold it. :meth:`way` must just have allowed that."""
        driver = self._driver
        entry = driver.raft.offer(data)
        index, term, _, _ = entry
        frame = (OFFER, term, index, data)
        for voter in self._other_voters:
            self._send(voter, frame)
        self.count += 1
        self._pace.offered(index)
        if not self._holding.hold(entry):
            self.flush()
        elif self._other_voters:
            driver.raft.report_held(driver.node, term, index)
        else:
            self._scheduler.call_soon(driver.resume, partial(self.on_voter_holds, driver.node, term, index))
        return entry

    def on_voter_holds(self, voter: str, term: int, index: int) -> None:
        """Count a voter that holds the log up to an index, and report the entries that all voters hold now."""
        if not self._driver.is_running:
            return
        held_index = self._driver.raft.report_held(voter, term, index)
        if held_index > self.held_index:
            self.held_index = held_index
            self._pace.answered(held_index)
            self.on_held(held_index)

    def flush(self) -> None:
        """Have all light entries synced, committed and applied now."""
        driver = self._driver
        if driver.is_running and driver.raft.has_light_entries:
            driver.raft.flush()
            self._pace.flushed()
            driver.flush_soon()

    # --- The driver's events ------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """On a leader, let replies expire. The core has flushed the light entries with this tick."""
        self._ticks += 1
        self._has_asked_in_tick = False
        self._pace.flushed()
        if self._ready_membership is not None:
            self._check_readiness()

    def committed(self, index: int) -> None:
        """Note that this leader has committed the log up to an index."""
        self._pace.committed(index)
        if self._pace.is_paused:
            self._ready_membership = None

    def peer_lost(self, peer: str) -> None:
        """Forget a voter's reply, since it may return with other settings or another release."""
        if self._replies.pop(peer, None) is not None:
            self._ready_membership = None

    def leadership_ended(self) -> None:
        """Forget all that belongs to a leadership."""
        self.held_index = 0
        self._replies = {}
        self._has_asked_in_tick = False
        self._write_tick = None
        self._ready_membership = None
        self._pace.reset()

    # --- Readiness ----------------------------------------------------------------------------------------------------

    def obstacle(self) -> str | None:
        """Return why this node gives no early answers, or None if it does, or would once cache writes arrive."""
        if (obstacle := self._known_obstacle()) is not None:
            return obstacle
        for voter in self._refusing_voters():
            return _describe_refusal(voter, self._replies[voter].word)
        return None

    def on_readiness(self, voter: str, term: int, word: str) -> None:
        """Note a voter's reply."""
        if self._driver.holds_leadership and term == self._driver.term:
            self._replies[voter] = _Reply(word, self._ticks)
            self._check_readiness()

    def _note_write(self) -> None:
        """Ask the voters once a burst has cost as many syncs as their marks will. A quiet site's lone write must not."""
        last_index = self._driver.raft.last_index
        begins_burst = self._write_tick is None or self._ticks - self._write_tick >= self._reply_ticks
        if begins_burst:
            self._marks_pay_from_index = last_index + self._entries_before_marks
        self._write_tick = self._ticks
        if last_index >= self._marks_pay_from_index:
            self._ask_voters()

    def _ask_voters(self) -> None:
        """Ask the voters to get ready, or to stay so.

        A power cut makes a marked member unsure. So while one voter is in the way, the others are not asked.
        """
        self._has_asked_in_tick = True
        if self._known_obstacle() is not None:
            return
        driver = self._driver
        for voter in self._refusing_voters() or driver.raft.membership.voters:
            if voter == driver.node:
                self._holding.get_ready()
            else:
                self._send(voter, (ASK, driver.term))
        if self._ready_membership is not driver.raft.membership:
            self._check_readiness()

    def _check_readiness(self) -> None:
        """Decide whether all voters are ready."""
        driver = self._driver
        membership = driver.raft.membership
        self._other_voters = [voter for voter in membership.voters if voter != driver.node]
        are_ready = self._holding.is_marked and all(self._word_of(voter) == READY for voter in self._other_voters)
        self._ready_membership = membership if are_ready and self._known_obstacle() is None else None

    def _known_obstacle(self) -> str | None:
        """Return an obstacle that this node knows without asking the voters."""
        driver = self._driver
        if not driver.holds_leadership:
            return f"Node {driver.name} does not lead."
        if (refusal := self._holding.refusal()) is not None:
            return _describe_refusal(driver.node, refusal)
        if (voter := driver.raft.absent_voter()) is not None:
            return f"Node {name_of(voter)} is unreachable or catching up."
        for member in driver.raft.membership.members:
            if member != driver.node and not self._holding.is_known_to(member):
                return f"Node {name_of(member)} runs an older release, or has not connected yet."
        if self._pace.is_paused:
            return "Waiting for all voters has been slower than syncing on a majority."
        return None

    def _refusing_voters(self) -> list[str]:
        voters = self._driver.raft.membership.voters
        return [voter for voter in voters if self._word_of(voter) not in (None, READY, MARKING)]

    def _word_of(self, voter: str) -> str | None:
        """Return a voter's last reply, or None if there is none that still counts."""
        reply = self._replies.get(voter)
        if reply is None:
            return None
        is_recent = self._ticks - reply.tick < self._reply_ticks
        return reply.word if is_recent or reply.word in _LASTING_REFUSALS else None


def _describe_refusal(voter: str, word: str) -> str:
    return f"Node {name_of(voter)} {_REFUSALS.get(word, 'is not ready')}."
