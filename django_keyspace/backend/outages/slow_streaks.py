"""Notices a store that is half alive: it passes the probes, but one real call after another is slow or times out."""

import asyncio
import contextlib
import threading
from typing import Final

from django_keyspace._platform.threads import DaemonThread
from django_keyspace.client.timers import Timer, call_later

SLOW_ANSWER_S: Final = 0.5
"""A call is slow if it takes this long, or half of its timeout."""
_STREAK_TIMEOUTS: Final = 1.5
_PAUSE_TIMEOUTS: Final = 3
_TICKS_PER_SLOW_CALL: Final = 10


class Streak:
    """Adds up consecutive slow calls, and pauses their kind once they have taken too long.

    A kind is a number, and a pause also applies to the higher kinds. Of calls that overlap, only one counts, so that a
    failover counts once, however many threads wait for it.

    Attributes:
        waited_s: the time of the slow calls, for each kind that has had no quick call since.
        paused_from: the lowest kind that is paused, or None.
        until_s: when the pause ends, or the slow calls are forgotten.
    """

    def __init__(self, timeout_s: float, kinds: range) -> None:
        self._timeout_s = timeout_s
        self._kinds = kinds
        self._counted_until_s = 0.0
        self.pause_s = _PAUSE_TIMEOUTS * timeout_s
        self.waited_s: dict[int, float] = {}
        self.paused_from: int | None = None
        self.until_s = float("inf")

    def end(self, kind: int) -> None:
        """Forget the slow calls of a kind."""
        self.waited_s.pop(kind, None)
        if self.paused_from is None and not any(self.waited_s.copy().values()):
            self.until_s = 0.0

    def add(self, kind: int, began_s: float, now_s: float) -> None:
        """Count a slow call, unless it overlaps the last one that was counted, or its kind is paused already."""
        if began_s < self._counted_until_s or (self.paused_from is not None and kind >= self.paused_from):
            return
        self._counted_until_s = now_s
        if self.paused_from is None:
            self.until_s = now_s + self.pause_s
        waited_s = dict.fromkeys(self._kinds, 0.0) | self.waited_s
        waited_s[kind] += min(now_s - began_s, self._timeout_s)
        self.waited_s = waited_s

    def pause_if_long(self, highest_kind: int, now_s: float) -> bool:
        """Start a pause if the calls up to a kind have taken too long. Returns whether it did."""
        slow = {kind: seconds for kind, seconds in self.waited_s.copy().items() if seconds and kind <= highest_kind}
        if sum(slow.values()) < _STREAK_TIMEOUTS * self._timeout_s:
            return False
        # One statement, so that no other thread sees a pause without its end.
        self.waited_s, self.paused_from, self.until_s = {}, min(slow), now_s + self.pause_s
        return True


class LagMonitor:
    """Ticks during a call, to tell a slow store from a busy process or a blocked event loop, which delay the ticks too."""

    def __init__(self, slow_s: float, loop: asyncio.AbstractEventLoop | None) -> None:
        self._slow_s = slow_s
        self._tick_s = slow_s / _TICKS_PER_SLOW_CALL
        self._ticks = 0
        self._stopped = threading.Event()
        self._timer: Timer | None = None
        if loop is not None:
            self._tick_on_loop(loop)
        else:
            with contextlib.suppress(RuntimeError):  # no more threads, or the process is ending
                DaemonThread(target=self._tick_on_thread, name="keyspace-lag").start()

    def stop(self) -> None:
        """Stop ticking."""
        self._stopped.set()
        if self._timer is not None:
            self._timer.cancel()

    def blames_store(self, duration_s: float) -> bool:
        """Return whether the process was ready for the answer during most of a slow call."""
        return self._ticks * self._tick_s >= max(self._slow_s, duration_s / 2)

    def _tick_on_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        self._ticks += 1
        self._timer = call_later(loop, self._tick_s, lambda: self._tick_on_loop(loop))

    def _tick_on_thread(self) -> None:
        while not self._stopped.is_set():
            self._ticks += 1
            self._stopped.wait(self._tick_s)
