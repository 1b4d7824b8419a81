"""Keeps a slow voter from slowing cache writes down (rule 76).

A light entry waits for all voters, and a commit only for a majority. So an offer that is overdue is flushed. And if
offers have lost a tick's worth of time against commits, the leader makes none for a second.
"""

from collections.abc import Callable
from typing import Final

from django_keyspace.node.log.parts import Parts

PATIENCE_PER_TICK: Final = 8
"""An offer is overdue after this fraction of a tick."""
PAUSE_MS: Final = 1_000
SMOOTHING: Final = 4
"""The newest commit counts for this fraction of the average."""


class OfferPace:
    """Times one offer and one flush at a time.

    Arguments:
        parts: the node's components.
        flush: flushes the light entries.
    """

    def __init__(self, parts: Parts, flush: Callable[[], None]) -> None:
        self._now_ms = parts.clock.monotonic_ms
        self._scheduler = parts.scheduler
        self._flush = flush
        self._lost_ms_max = parts.settings.tick_ms
        self._patience_ms = max(parts.settings.tick_ms // PATIENCE_PER_TICK, 1)
        self._is_timer_set = False
        self._commit_ms: float | None = None
        self._paused_until_ms: int | None = None
        self.reset()

    def reset(self) -> None:
        """Forget the entries of a leadership."""
        self._offered_index = 0
        self._committed_index = 0
        # The offer that is being timed, and the last entry of the flush that is; 0 for none.
        self._timed_offer_index = 0
        self._offered_ms = 0
        self._timed_flush_index = 0
        self._flushed_ms = 0
        # How much longer the recent offers took than commits would have.
        self._lost_ms = 0.0

    @property
    def is_paused(self) -> bool:
        """Whether the leader should make no offers now."""
        return self._paused_until_ms is not None and self._now_ms() < self._paused_until_ms

    def offered(self, index: int) -> None:
        """Note an offer."""
        self._offered_index = index
        if not self._timed_offer_index:
            self._timed_offer_index = index
            self._offered_ms = self._now_ms()
        if not self._is_timer_set:  # Fast path: the offers of a burst share a timer
            self._is_timer_set = True
            self._scheduler.call_later(self._patience_ms, self._flush_if_overdue)

    def answered(self, index: int) -> None:
        """Note that the entries up to an index need wait no longer, because they are held or committed."""
        if not 0 < self._timed_offer_index <= index:
            return
        now_ms = self._now_ms()
        if self._commit_ms is not None:
            self._lost_ms = max(self._lost_ms + now_ms - self._offered_ms - self._commit_ms, 0.0)
        if self._lost_ms >= self._lost_ms_max:
            self._lost_ms = 0.0
            self._paused_until_ms = now_ms + PAUSE_MS
        self._timed_offer_index = self._offered_index if self._offered_index > index else 0
        self._offered_ms = now_ms

    def flushed(self) -> None:
        """Note a flush of all offers so far."""
        if not self._timed_flush_index and self._offered_index > self._committed_index:
            self._timed_flush_index = self._offered_index
            self._flushed_ms = self._now_ms()

    def committed(self, index: int) -> None:
        """Note a commit."""
        self._committed_index = index
        if 0 < self._timed_flush_index <= index:
            self._timed_flush_index = 0
            took_ms = self._now_ms() - self._flushed_ms
            average_ms = took_ms if self._commit_ms is None else self._commit_ms
            self._commit_ms = average_ms + (took_ms - average_ms) / SMOOTHING
        self.answered(index)

    def _flush_if_overdue(self) -> None:
        if not self._timed_offer_index:
            self._is_timer_set = False
            return
        left_ms = self._offered_ms + self._patience_ms - self._now_ms()
        if left_ms > 0:
            self._scheduler.call_later(left_ms, self._flush_if_overdue)
        else:
            self._is_timer_set = False
            self._flush()
