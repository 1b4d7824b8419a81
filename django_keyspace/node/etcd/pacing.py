"""Slows writers down by delaying their replies.

The writes themselves are not delayed. They keep their order, and no connection waits behind the writes of another.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

from django_keyspace.node.io.clock import NodeClock
from django_keyspace.node.io.interfaces import Scheduler
from django_keyspace.node.log.write_queue import Done

DELAY_MS_MAX: Final = 2_000
"""Well below a client's default timeout."""


@dataclass(slots=True)
class _DelayedReplies:
    """The delayed replies of one connection, and the time at which the last one is due."""

    until_ms: float
    replies: deque[tuple[Done, list[Any]]] = field(default_factory=deque)


class Pacer:
    """Delays replies, and keeps those of each connection in order. Calls ``delivered`` with the number of late results."""

    def __init__(self, clock: NodeClock, scheduler: Scheduler, delivered: Callable[[int], None]) -> None:
        self._clock = clock
        self._scheduler = scheduler
        self._on_delivered = delivered
        self._delayed_by_writer: dict[int, _DelayedReplies] = {}

    def reply(self, writer: int, delay_ms: float, done: Done, results: list[Any]) -> None:
        """Call ``done(results)`` after a delay, and after the earlier replies to the connection ``writer``.

        The delays of a pipeline add up, to at most :data:`DELAY_MS_MAX`.
        """
        if delay_ms < 1 and writer not in self._delayed_by_writer:
            done(results)
            return
        now_ms = self._clock.monotonic_ms()
        delayed = self._delayed_by_writer.setdefault(writer, _DelayedReplies(now_ms))
        delayed.until_ms = min(max(delayed.until_ms, now_ms) + delay_ms, now_ms + DELAY_MS_MAX)
        delayed.replies.append((done, results))
        self._scheduler.call_later(int(delayed.until_ms - now_ms), self._deliver_oldest, writer, delayed)

    def flush(self) -> None:
        """Deliver all delayed replies now."""
        for writer, delayed in list(self._delayed_by_writer.items()):
            while delayed.replies:
                self._deliver_oldest(writer, delayed)

    def _deliver_oldest(self, writer: int, delayed: _DelayedReplies) -> None:
        """Deliver a connection's oldest delayed reply, unless :meth:`flush` has delivered them all already."""
        if delayed.replies:
            done, results = delayed.replies.popleft()
            if not delayed.replies:
                del self._delayed_by_writer[writer]
            done(results)
            self._on_delivered(len(results))
