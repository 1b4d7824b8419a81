"""The clocks of a node, behind an interface that a simulator replaces.

The two kinds of time are never mixed. :meth:`NodeClock.monotonic_ms` measures durations: elections, heartbeats and leases.
:meth:`NodeClock.wall_ms` only steers the log clock, against which deadlines are compared.
"""

from threading import Lock
from typing import Final, Protocol

from django_keyspace.store import clock as host

CORRECTION: Final = 1_000
"""The log clock slews towards the leader's wall clock by one part in this many: 3.6 seconds per hour."""
_ANCHOR_INTERVAL_MS: Final = 10_000


class NodeClock(Protocol):
    """The time as one node sees it."""

    def monotonic_ms(self) -> int:
        """Milliseconds that never go back and also count while the machine sleeps."""

    def wall_ms(self) -> int:
        """Milliseconds since the epoch. This clock may be wrong, and may jump."""


class HostClock:
    """This machine's clocks: those of ``store/clock.py``."""

    monotonic_ms = staticmethod(host.boot_ms)
    wall_ms = staticmethod(host.wall_ms)


class LogClock:
    """A cluster member's log clock. It advances with the monotonic clock, and slews towards the wall clock.

    So a jump of the wall clock neither expires a lock early nor prolongs a record. The clock never goes back, and is
    thread-safe.

    After all nodes were down, no monotonic clock knows how much time has passed. Only then does the log clock jump to the
    first leader's wall clock, and only forwards.

    Arguments:
        clock: where the time comes from.
        last_ms: the log clock as the node last knew it, from its store; 0 for a new cluster, which starts from the wall
            clock of its leader.
    """

    def __init__(self, clock: NodeClock, last_ms: int = 0) -> None:
        self._clock = clock
        self._lock = Lock()
        self._anchor_monotonic_ms = clock.monotonic_ms()
        self._anchor_log_ms = self._last_ms = last_ms
        self._is_running = False  # True once this node has heard a leader's clock or has become the leader

    @property
    def last_ms(self) -> int:
        """The last reading; 0 while the time is unknown."""
        return self._last_ms

    def observe(self, log_ms: int) -> None:
        """Advance the clock to at least another node's reading."""
        with self._lock:
            self._observe(log_ms)

    def hear_leader(self, log_ms: int) -> None:
        """Take the log clock from a leader's heartbeat."""
        with self._lock:
            self._is_running = True
            self._observe(log_ms)

    def lead(self, log_ms: int = 0) -> None:
        """Start leading, from at least ``log_ms``. Uses the wall clock if no leader was heard since this node started."""
        with self._lock:
            if log_ms:
                self._observe(log_ms)
            if not self._is_running:
                self._is_running = True
                self._observe(self._clock.wall_ms())

    def now_ms(self) -> int:
        """Return the current log time."""
        with self._lock:
            return self._now_ms() if self._last_ms else self._clock.wall_ms()

    def _observe(self, log_ms: int) -> None:
        """Jump to ``log_ms`` if that is ahead of this clock, or if the time is unknown. Call it under the lock."""
        if not self._last_ms or log_ms > self._now_ms():  # read first, so that the elapsed time is not lost
            self._anchor_log_ms = self._last_ms = log_ms
            self._anchor_monotonic_ms = self._clock.monotonic_ms()

    def _now_ms(self) -> int:
        """Advance the clock and return its reading. Call it under the lock.

        The reading is the log time at the *anchor*, plus the monotonic time since then. It is corrected towards the
        wall clock by at most one part in :data:`CORRECTION` of that time.
        """
        monotonic_ms = self._clock.monotonic_ms()
        elapsed_ms = max(monotonic_ms - self._anchor_monotonic_ms, 0)
        steady_ms = self._anchor_log_ms + elapsed_ms
        correction_ms_max = elapsed_ms // CORRECTION
        log_ms = steady_ms + max(min(self._clock.wall_ms() - steady_ms, correction_ms_max), -correction_ms_max)
        self._last_ms = max(log_ms, self._last_ms)
        if elapsed_ms >= _ANCHOR_INTERVAL_MS:  # rebase, so that only a few seconds' correction can be undone
            self._anchor_log_ms = self._last_ms
            self._anchor_monotonic_ms = monotonic_ms
        return self._last_ms
