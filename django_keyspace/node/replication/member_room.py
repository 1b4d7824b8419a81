"""Members report their disk space to the voters, so that the leader keeps the store small enough for them.

The leader evicts for the smallest voter, but refuses writes only for a majority: one full disk must not stop the cluster. For
the same reason it ignores a voter that has room for less than half of the store, unless a majority needs that voter.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final, NamedTuple

from django_keyspace._utils.rate_limited_log import RateLimitedLog
from django_keyspace.node.identity import name_of
from django_keyspace.node.raft import Role
from django_keyspace.node.raft.quorum import reached_by_majority
from django_keyspace.node.replication.parts import Parts

if TYPE_CHECKING:
    from django_keyspace.node.replication.driver import RaftDriver

logger = logging.getLogger("django_keyspace.node")

ROOM: Final = "room"
"""The tag of a frame that carries a :class:`Report`."""
_MISSED_REPORTS_MAX: Final = 5


class Report(NamedTuple):
    """The disk space of a member. Members with enough space send none.

    Attributes:
        store_bytes_max: the largest store that it has room for.
        is_full: whether it has stopped following the log for lack of space.
    """

    store_bytes_max: int
    is_full: bool


class MemberRoom:
    """Sends this member's reports, and derives the store's limits from those of the others."""

    def __init__(self, core: RaftDriver, parts: Parts) -> None:
        self._core = core
        self._parts = parts
        self._reports: dict[str, tuple[Report, int]] = {}
        self._is_small = False
        self._log = RateLimitedLog(logger)

    def send(self, report: Report) -> None:
        """Send a report to all voters, since any of them may lead next."""
        was_small = self._is_small
        self._is_small = report.is_full or report.store_bytes_max < self._parts.machine.store.options.max_bytes
        if self._is_small or was_small:
            for voter in self._core.raft.membership.voters:
                if voter != self._core.node:
                    self._parts.links.send(voter, (ROOM, *report))

    def receive(self, member: str, report: Report) -> None:
        """Note the report of another member."""
        self._reports[member] = report, self._parts.clock.monotonic_ms()

    def _current(self) -> dict[str, Report]:
        """Return the reports that still apply. The report of a member that is down applies until it returns."""
        now_ms, patience_ms = self._parts.clock.monotonic_ms(), _MISSED_REPORTS_MAX * self._parts.settings.upkeep_ms
        for member, (_, received_ms) in list(self._reports.items()):
            silent_ms = min(now_ms - received_ms, self._parts.links.connected_ms(member))
            if silent_ms > patience_ms or member not in self._core.raft.membership.members:
                del self._reports[member]
        return {member: report for member, (report, _) in self._reports.items()}

    def limits(self, own_bytes: int, store_bytes: int) -> tuple[int, int]:
        """Return the size above which the leader evicts, and the size above which it refuses writes.

        Arguments:
            own_bytes: the largest store that this member has room for.
            store_bytes: the size of the store.
        """
        reports, voters = self._current(), self._core.raft.membership.voters
        rooms = {voter: reports[voter].store_bytes_max if voter in reports else own_bytes for voter in voters}
        refuse_bytes = min(own_bytes, reached_by_majority(list(rooms.values()))) if rooms else own_bytes
        evict_bytes = min([refuse_bytes, *(room for room in rooms.values() if 2 * room >= store_bytes)])
        small = [name_of(voter) for voter, room in rooms.items() if room == evict_bytes < own_bytes]
        if small and self._core.raft.role is Role.LEADER:
            self._log.log(
                logging.WARNING,
                ("limit",),
                f"The disk of node {small[0]} has room for a store of {evict_bytes:,} bytes: records are evicted earlier. "
                "Make room there for five times max_bytes.",
            )
        return evict_bytes, refuse_bytes

    def awaits_snapshot(self, store_bytes: int) -> bool:
        """Return whether this node leads, and a snapshot of its store would fit on a lagging member's full disk."""
        raft = self._core.raft
        full = {
            one for one, report in self._current().items() if report.is_full and report.store_bytes_max >= store_bytes
        }
        if not full or raft.role is not Role.LEADER:
            return False
        applied = self._parts.machine.applied_index
        return any(peer.match < applied for member, peer in raft.status().peers.items() if member in full)
