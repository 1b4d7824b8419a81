"""Tells the leader whether another node could succeed it, so that it can slow a job down (rule 64).

Nodes have no links to each other, and acknowledge no entries. So each one announces its *standing* in its registration.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from django_keyspace.node.etcd.keys import BACKLOG, READY, UNFIT, NodeFacts
from django_keyspace.node.io.clock import NodeClock

BACKLOG_MS: Final = 500
"""A node has a backlog if it has not applied an entry this long after it learned of it."""
REPORT_INTERVAL_MS: Final = 1_000
"""The least time between two announcements that a node is not ready. Each is a write that etcd sends to every node."""
RAMP_S_MAX: Final = 6.0
"""How long a job may take to regain its speed after a backlog.

The leader learns of a new backlog about a second after it began. If the speed doubled several times in that second, the job would
leave a larger backlog than the one before.
"""


class _Sighting(NamedTuple):
    """The end of the log, and when this node learned of it."""

    last_index: int
    seen_ms: int


class StandingReporter:
    """Determines this node's standing, and announces its changes.

    Arguments:
        clock: the node's clock.
        announce: rewrites the registration with a new standing.
    """

    def __init__(self, clock: NodeClock, announce: Callable[[str], None]) -> None:
        self._clock = clock
        self._announce = announce
        self._recent: deque[_Sighting] = deque()
        self._due_index = 0
        self._announced = READY
        self._next_report_ms = clock.monotonic_ms()

    def observe(self, last_index: int, applied_index: int, *, is_unfit: bool) -> None:
        """Compare the store with the log. Call this several times a second.

        Arguments:
            last_index: the last entry that this node knows of, whether or not it has received it.
            applied_index: the last entry that it has applied.
            is_unfit: whether something other than a backlog keeps it from taking over.
        """
        now_ms = self._clock.monotonic_ms()
        self._recent.append(_Sighting(last_index, now_ms))
        while now_ms - self._recent[0].seen_ms >= BACKLOG_MS:
            self._due_index = max(self._due_index, self._recent.popleft().last_index)
        if is_unfit:
            self._report(UNFIT, now_ms)
        elif applied_index < self._due_index:
            self._report(BACKLOG, now_ms)
        else:
            self._report(READY, now_ms)

    def _report(self, standing: str, now_ms: int) -> None:
        if standing == self._announced:
            return
        # A return to READY never waits, since a job may be waiting for it. It can at most double the number of writes.
        if standing != READY:
            if now_ms < self._next_report_ms:
                return
            self._next_report_ms = now_ms + REPORT_INTERVAL_MS
        self._announced = standing
        self._announce(standing)


def lacks_successor(leader: str, nodes: Iterable[NodeFacts]) -> bool:
    """Return whether there are nodes that might succeed the leader, but all of them have a backlog."""
    standings = {facts.standing for facts in nodes if facts.id != leader}
    return standings - {UNFIT} == {BACKLOG}
