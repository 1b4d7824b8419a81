"""Tells the leader whether another node could succeed it, so that it can slow a job down (rule 64).

Nodes have no links to each other, and acknowledge no entries. So each one announces its *standing* in its registration:
``READY`` if it could soon take over, ``BACKLOG`` if it does not keep up with the log, or ``UNFIT`` for another
obstacle.
"""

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


class _Observation(NamedTuple):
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
        self._recent_observations: deque[_Observation] = deque()
        self._overdue_index = 0
        self._announced_standing = READY
        self._next_report_ms = clock.monotonic_ms()

    def observe(self, last_index: int, applied_index: int, *, is_unfit: bool) -> None:
        """Compare the store with the log. Call this several times a second.

        Arguments:
            last_index: the last entry that this node knows of, whether or not it has received it.
            applied_index: the last entry that it has applied.
            is_unfit: whether something other than a backlog keeps it from taking over.
        """
        now_ms = self._clock.monotonic_ms()
        self._recent_observations.append(_Observation(last_index, now_ms))
        # An entry is overdue once this node has known of it for BACKLOG_MS.
        while now_ms - self._recent_observations[0].seen_ms >= BACKLOG_MS:
            self._overdue_index = max(self._overdue_index, self._recent_observations.popleft().last_index)
        if is_unfit:
            self._announce_if_changed(UNFIT, now_ms)
        elif applied_index < self._overdue_index:
            self._announce_if_changed(BACKLOG, now_ms)
        else:
            self._announce_if_changed(READY, now_ms)

    def _announce_if_changed(self, standing: str, now_ms: int) -> None:
        """Announce a new standing. One other than READY is dropped if the last such announcement was too recent."""
        if standing == self._announced_standing:
            return
        # A return to READY never waits, since a job may be waiting for it. It can at most double the number of writes.
        if standing != READY:
            if now_ms < self._next_report_ms:
                return
            self._next_report_ms = now_ms + REPORT_INTERVAL_MS
        self._announced_standing = standing
        self._announce(standing)


def lacks_successor(leader: str, nodes: Iterable[NodeFacts]) -> bool:
    """Return whether there are nodes that might succeed the leader, but all of them have a backlog."""
    standings = {node.standing for node in nodes if node.id != leader}
    return standings - {UNFIT} == {BACKLOG}
