"""Changes the members and the leader of a cluster at an operator's request."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from django_keyspace.exceptions import ChangeRefused, DeadlineExceeded, KeyspaceError
from django_keyspace.node import raft as consensus
from django_keyspace.node.io.interfaces import Links, Scheduler
from django_keyspace.node.log.log_driver import ChangeDone

if TYPE_CHECKING:
    from django_keyspace.node.replication.driver import RaftDriver


RECHECK_MS: Final = 50
"""The interval between checks whether a newly started node can take over."""


class Changes:
    """Tracks the membership changes and leadership transfers in progress.

    A node that started within an election timeout neither campaigns nor votes, since it may have forgotten a promise. A
    transfer to such a node would stall all writes. So the leader keeps leading until a successor is eligible.

    Arguments:
        scheduler: the node's loop.
        links: report the uptime of the other nodes.
        election_timeout_ms: the election timeout. A transfer fails after twice this time, unless entries are being applied.
    """

    def __init__(self, driver: RaftDriver, scheduler: Scheduler, links: Links, election_timeout_ms: int) -> None:
        self._driver = driver
        self._scheduler = scheduler
        self._links = links
        self._election_timeout_ms = election_timeout_ms
        self._in_flight: dict[int, tuple[int, ChangeDone]] = {}
        self._transfer_callbacks: list[ChangeDone] = []

    def change(self, change: consensus.Change, done: ChangeDone) -> None:
        """Begin to add, promote or remove a member; ``done`` is called once that is committed."""
        try:
            self._driver.require_leader()
            entry = self._driver.raft.propose_change(change)
        except (consensus.Refused, KeyspaceError) as error:
            done(self._driver.public(error))
        else:
            self._in_flight[entry.index] = (entry.term, done)

    def transfer(self, target: str | None, done: ChangeDone) -> None:
        """Start a leadership transfer to a member, by default the best successor.

        Writes continue while it waits for a newly started node.
        """
        self._transfer(target, done, self._election_timeout_ms)

    def _transfer(self, target: str | None, done: ChangeDone, wait_left_ms: int) -> None:
        """Start a leadership transfer, or try again shortly if the successor has only just started.

        Arguments:
            target: the successor's id, or None to choose the best one.
            done: receives None once this node no longer leads, or an error.
            wait_left_ms: how much longer to wait for such a successor. After that, the transfer starts anyway.
        """
        raft = self._driver.raft
        try:
            # require_leader() raises the fitting error. It would refuse a full leader too, which may still hand over.
            if not self._driver.holds_leadership:
                self._driver.require_leader()
            recently_started = {voter for voter in raft.membership.voters if self._started_recently(voter)} - {
                raft.status().node
            }
            # The core picks a recently started voter only if there is no better one.
            successor = raft.successor(recently_started) if target is None else target
            may_begin = successor not in recently_started or wait_left_ms <= 0
            if may_begin:
                raft.transfer(successor)
        except (consensus.Refused, KeyspaceError) as error:
            done(self._driver.public(error))
            return
        if may_begin:
            # leadership_ended() reports the success, and the timer a failure.
            self._transfer_callbacks.append(done)
            self._scheduler.call_later(2 * self._election_timeout_ms, self._check_handover_deadline, done)
        else:
            self._scheduler.call_later(RECHECK_MS, self._transfer, target, done, wait_left_ms - RECHECK_MS)

    def _started_recently(self, member: str) -> bool:
        """Return whether a member may have started within an election timeout, judging by the age of its link."""
        return self._links.connected_ms(member) < self._election_timeout_ms

    def applied(self, entry: consensus.Entry) -> None:
        """Report the outcome of a change whose entry has been applied."""
        if entry.index in self._in_flight:
            term, done = self._in_flight.pop(entry.index)
            done(None if term == entry.term else _leadership_lost_error())

    def leadership_ended(self) -> None:
        """Complete the pending transfers and fail the pending changes, because this node no longer leads."""
        in_flight, self._in_flight = self._in_flight, {}
        handing_over, self._transfer_callbacks = self._transfer_callbacks, []
        for _, done in in_flight.values():
            done(_leadership_lost_error())
        for done in handing_over:
            done(None)

    def _check_handover_deadline(self, done: ChangeDone) -> None:
        if done not in self._transfer_callbacks:
            return
        if self._driver.is_running and self._driver.raft.is_handing_over:  # a large entry is still being applied
            self._scheduler.call_later(2 * self._election_timeout_ms, self._check_handover_deadline, done)
        else:
            self._transfer_callbacks.remove(done)
            done(DeadlineExceeded("No other node took over in time. This node remains the leader."))


def _leadership_lost_error() -> ChangeRefused:
    return ChangeRefused(
        "The node lost its leadership before the change was confirmed. Check the members, and retry if necessary."
    )
