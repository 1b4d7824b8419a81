"""Group commit: propose queued writes now, or wait a moment for more.

An entry costs the leader and each follower about as much as ten writes in it, because of its messages and syncs.
Blocking callers that were answered together send their next writes at about the same time. Proposing the first of these
at once would leave the rest for another entry. So the leader waits for as many writes as came together last time, or
for a millisecond. A single writer never waits.

PostgreSQL's ``commit_siblings`` and ``commit_delay`` serve the same purpose, but need tuning.
"""

from collections.abc import Callable
from typing import Final

from django_keyspace.node.io.interfaces import Handle, Scheduler
from django_keyspace.node.log.proposals import Proposals

COME_BACK_MS: Final = 1
"""How long to wait for the next writes of callers that were answered together."""
IN_FLIGHT_MS: Final = 2
"""How long to wait for an entry in flight, whose completion shows how many more writes to expect."""
ENOUGH_BYTES: Final = 64 * 1024
"""Writes of this total size are proposed at once, since their bytes cost more than the entry's overhead."""


class GroupCommitDelay:
    """Decides whether to propose queued writes now or to wait for more.

    Arguments:
        proposals: the queued and in-flight writes.
        scheduler: the node's loop.
        flush: schedules a flush of the driver.
    """

    def __init__(self, proposals: Proposals, scheduler: Scheduler, flush: Callable[[], None]) -> None:
        self._proposals = proposals
        self._scheduler = scheduler
        self._flush = flush
        self._timer: Handle | None = None
        self._has_waited = False

    def is_due(self) -> bool:
        """Return whether to propose the queued writes now. If not, a timer triggers another flush.

        They are due in three cases: the timer has run out; no entry is in flight, and as many writes are waiting as the
        last entry had; or the writes are large enough for an entry of their own.
        """
        proposals = self._proposals
        if (
            self._has_waited
            or (not proposals.entries and proposals.waiting >= proposals.came_together)
            or proposals.waiting_bytes >= ENOUGH_BYTES
        ):
            self._has_waited = False
            if self._timer is not None:
                self._timer.cancel()
                self._timer = None
            return True
        if self._timer is None:
            wait_ms = IN_FLIGHT_MS if proposals.entries else COME_BACK_MS
            self._timer = self._scheduler.call_later(wait_ms, self._end_wait)
        return False

    def _end_wait(self) -> None:
        self._timer = None
        if self._proposals.waiting:
            self._has_waited = True
            self._flush()
