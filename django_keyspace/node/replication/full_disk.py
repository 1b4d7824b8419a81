"""What a member with a full disk may do, and what it tells clients (rule 43).

Safe reads need a leader that has committed an entry of its term. So a leader sends no entry that its own journal would refuse,
and a new leader's first entry goes into the journals' reserve. A full member leads only while the voters with room are no
majority. It then answers reads, and refuses writes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from django_keyspace.exceptions import KeyspaceError, NoSpace, NotLeader
from django_keyspace.node.log.disk_space import full_disks
from django_keyspace.node.raft import AppendRequest, Role
from django_keyspace.node.raft.quorum import majority
from django_keyspace.node.replication.member_addresses import MemberDirectory
from django_keyspace.node.replication.member_room import RECOVERY_CHECKS, MemberRoom
from django_keyspace.node.state.identity import name_of

if TYPE_CHECKING:
    from django_keyspace.node.replication.driver import RaftDriver

HANDOVER_WAIT_TICKS: Final = 3
"""A full leader waits this long before it hands over, so that followers whose disks have filled up too can report it."""


class FullDisk:
    """Decides for a member whose disk is full.

    Attributes:
        is_store_stuck: whether the store has no room for committed entries. The member then cannot answer safe reads.
    """

    def __init__(self, driver: RaftDriver, directory: MemberDirectory, room: MemberRoom) -> None:
        self._driver = driver
        self._directory = directory
        self._room = room
        self._parts = driver.parts
        self._heard_leader_ms = 0
        self._handover_wait_ms = HANDOVER_WAIT_TICKS * driver.settings.tick_ms
        self.is_store_stuck = False

    @property
    def _full_for_ms(self) -> int:
        return self._parts.clock.monotonic_ms() - self._directory.full_since_ms

    def tick(self) -> None:
        """Leave the leadership to the other voters if they can store writes, and otherwise stand for it.

        The driver calls this with each tick while this member is full.
        """
        raft = self._driver.raft
        if raft.hears_leader:
            # The errors for clients depend on how long this member has been without a leader.
            self._heard_leader_ms = self._parts.clock.monotonic_ms()
        must_lead = self._others_lack_majority()
        if raft.role is not Role.LEADER:
            # A full leader is only good for safe reads, and those need a store that can apply entries.
            raft.set_may_lead(must_lead and not self.is_store_stuck)
        elif not must_lead and not raft.is_handing_over and self._full_for_ms >= self._handover_wait_ms:
            # A full leader has waited for the other members to report their space. It hands over only to one with room.
            full_voters = self._room.reported_full()
            successor = raft.successor(avoid=full_voters)
            # successor() falls back on a voter that it should avoid if there is no better one.
            if successor is not None and successor not in full_voters:
                raft.transfer(successor)

    def acceptable_part(self, request: AppendRequest) -> AppendRequest | None:
        """Return the request up to the leader's first entry, if it has that entry and the reserve has room."""
        if request.prev_term == request.term or request.entries[-1].term < request.term:
            return None
        earlier_count = sum(entry.term < request.term for entry in request.entries)
        entries = request.entries[: earlier_count + 1]
        fits = self._parts.journal.fits_reserve([*self._driver.raft.unstable_entries, *entries])
        return request._replace(entries=entries) if fits else None

    def write_refusal(self) -> KeyspaceError:
        """Return the error for a write to this full member.

        :class:`NotLeader` makes the client try again, so it is returned while the write may soon succeed here or on
        another node. :class:`NoSpace` ends the client's call.
        """
        driver = self._driver
        if not driver.holds_leadership:
            leaderless_ms = self._parts.clock.monotonic_ms() - self._heard_leader_ms
            if leaderless_ms < self._directory.patience_ms and not self._others_lack_majority():
                return self._directory.redirect_from_full_disk()  # the others have room, and may still be electing
            return self.read_refusal() or self._directory.no_room(self._room.reported_full())
        # For a short while after the disk has filled up, a snapshot may still free space.
        may_recover = self._full_for_ms < RECOVERY_CHECKS * driver.settings.upkeep_ms
        if self._others_lack_majority() and not may_recover:
            return self._no_space_error()
        return NotLeader(f"Node {driver.name} takes no writes now. Nothing was done. Its disk is full.", None, None)

    def read_refusal(self) -> NoSpace | None:
        """Return the error for a safe read if full disks have left the cluster without a leader."""
        waiting_since_ms = max(self._heard_leader_ms, self._directory.full_since_ms)
        if self._parts.clock.monotonic_ms() - waiting_since_ms < self._directory.patience_ms:
            return None
        driver = self._driver
        voters = driver.raft.membership.voters
        reachable = len(self._linked_voters()) + (driver.node in voters)
        if reachable < majority(len(voters)):
            return None  # the other side of a partition may well have a leader
        return self._no_space_error() if self._others_lack_majority() else None

    def _linked_voters(self) -> set[str]:
        others = set(self._driver.raft.membership.voters) - {self._driver.node}
        return {voter for voter in others if self._parts.links.connected_ms(voter)}

    def _others_lack_majority(self) -> bool:
        """Return whether too few other voters have room to form a majority."""
        with_room = self._linked_voters() - self._room.reported_full()
        return len(with_room) < majority(len(self._driver.raft.membership.voters))

    def _no_space_error(self) -> NoSpace:
        full_members = {self._driver.node, *self._room.reported_full()}
        # A follower does not count as full for an entry that it has not seen, and a full leader sends none.
        crowded = sorted(map(name_of, self._room.crowded() - full_members))
        crowded_note = f", and space is short on {', '.join(crowded)}" if crowded else ""
        return NoSpace(f"{full_disks(full_members)}{crowded_note}. Free some disk space there.")
