"""Tells a busy event loop from one that is frozen, blocked or caught in an endless loop. Does no I/O."""

from typing import Final

from django_keyspace.node.io.clock import NodeClock
from django_keyspace.node.settings.runtime_settings import RuntimeSettings

LATE_TICKS: Final = 2
WORK_MS_MIN: Final = 1.0
"""The processor time between two checks that counts as work. Threads that only wake up and wait use less."""


class StallDetector:
    """The loop reports its ticks here, and the standby thread checks them (``node/io/standby.py``).

    Each attribute is written by one thread only, so there is no lock.
    """

    def __init__(self, clock: NodeClock, settings: RuntimeSettings) -> None:
        self._clock = clock
        self._tick_ms = settings.tick_ms
        self._late_ms = LATE_TICKS * settings.tick_ms
        self._busy_ms_max = settings.raft.busy_ticks * settings.tick_ms
        self._ticked_ms = clock.monotonic_ms()
        self._work_ms = 0.0

    def ticked(self) -> None:
        """Note that the loop has run its tick."""
        self._ticked_ms = self._clock.monotonic_ms()

    def pause_ms(self) -> int:
        """Return how long the standby thread may sleep. While the loop is on time, that is until it could be late."""
        since_tick_ms = self._clock.monotonic_ms() - self._ticked_ms
        if since_tick_ms >= self._late_ms:
            return self._tick_ms
        # The extra half tick puts the next check between two ticks, where it finds the second one done.
        return self._late_ms + self._tick_ms // 2 - since_tick_ms

    def is_busy(self, work_ms: float) -> bool:
        """Return whether the loop is late, but not for too long, and the process has worked since the last check.

        Arguments:
            work_ms: the work that all other threads have done so far: see ``others_work_ms``.
        """
        has_worked = work_ms - self._work_ms >= WORK_MS_MIN
        self._work_ms = work_ms
        return has_worked and self._late_ms <= self._clock.monotonic_ms() - self._ticked_ms < self._busy_ms_max
