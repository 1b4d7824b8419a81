"""Delays the replies to large writes while no follower is current enough to succeed the leader (rule 64).

A write does not wait until the followers have applied it. A job could therefore leave every other store minutes behind,
and the site would wait that long after a failover. The writes themselves are not delayed, so their order is unchanged.

While the followers have such a *backlog*, large writes are limited to :data:`BYTES_PER_S`. A *ramp* follows, during
which the allowed speed keeps doubling. After the ramp, there is no limit.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from django_keyspace.node.server.monitoring.metrics import Metrics

LARGE_WRITE_BYTES: Final = 8 * 1024
"""The reply to a smaller request is never delayed."""
BYTES_PER_S: Final = 1_000_000
"""The speed to which all large writes together are slowed down."""
DELAY_S_MAX: Final = 1.0
TIMEOUT_SHARE: Final = 0.25
"""No reply is delayed beyond this part of its client's timeout, so that the client neither retries nor gives up."""
UNKNOWN_TIMEOUT_MS: Final = 1_000
"""Applies if the client names no timeout. It is short, because a late reply would fail a write that has succeeded."""
CHECK_S: Final = 0.02
"""How often the need for a delay is checked while replies wait."""
RAMP_DOUBLINGS: Final = 5
"""Once a follower has caught up, the speed doubles this many times before it is unlimited again.

At full speed, a job would build up the next backlog before any follower could report it.
"""
RAMP_S_MAX: Final = 2.0
"""The ramp takes as long as the backlog lasted, up to this limit. So a brief backlog costs a job little."""


@dataclass(eq=False, slots=True)
class _DelayedReply:
    writer: int
    send: Callable[[], None]
    since_s: float


def longest_delay_s(timeout_ms: int | None) -> float:
    """Return for how long a node may delay a reply on purpose, given the client's timeout if that is known."""
    if timeout_ms is None:
        timeout_ms = UNKNOWN_TIMEOUT_MS
    return min(TIMEOUT_SHARE * timeout_ms / 1000, DELAY_S_MAX)


class WriteThrottle:
    """Holds back replies. Each is sent when its delay is over, or when the backlog ends.

    Arguments:
        loop: the node's event loop.
        lacks_successor: returns whether this node leads, and only a backlog keeps the other members from taking over.
        metrics: where the delays are counted.
        ramp_s_max: replaces :data:`RAMP_S_MAX`, for a log whose followers take longer to report a backlog.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        lacks_successor: Callable[[], bool],
        metrics: Metrics,
        ramp_s_max: float | None = None,
    ) -> None:
        self._ramp_s_max = ramp_s_max or RAMP_S_MAX
        self._loop = loop
        self._lacks_successor = lacks_successor
        self._metrics = metrics
        self._timers: dict[_DelayedReply, asyncio.TimerHandle] = {}
        self._replies_by_writer: Counter[int] = Counter()
        self._is_checking = False
        self._backlog_since_s: float | None = None
        self._backlog_last_seen_s = 0.0
        self._ramp_s = 0.0

    def delay_s(self, writer: int, size_bytes: int, waited_s: float, timeout_ms: int | None = None) -> float:
        """Return how long to delay the reply to a completed write of at least :data:`LARGE_WRITE_BYTES`. Usually 0.

        Arguments:
            writer: identifies the connection.
            size_bytes: the size of the request.
            waited_s: how long the write has taken.
            timeout_ms: the client's timeout, if it is known.
        """
        bytes_per_s: float = BYTES_PER_S
        max_delay_s = longest_delay_s(timeout_ms)
        has_backlog = self._observe_backlog()
        if not has_backlog:
            # The ramp begins when the backlog was last seen, and lasts _ramp_s.
            since_backlog_s = self._loop.time() - self._backlog_last_seen_s
            ramp_left_s = self._ramp_s - since_backlog_s
            if ramp_left_s <= 0:
                return 0
            doublings = RAMP_DOUBLINGS * since_backlog_s / self._ramp_s
            bytes_per_s *= 2**doublings
            max_delay_s = min(max_delay_s, ramp_left_s)
        # The time that this write takes at the writer's share of the allowed speed.
        paced_s = size_bytes * self._count_shares(writer) / bytes_per_s
        # The time that the client has already waited counts towards the longest delay.
        allowed_s = max(max_delay_s - waited_s, 0)
        return min(paced_s, allowed_s)

    def hold(self, writer: int, delay_s: float, send: Callable[[], None]) -> None:
        """Call ``send`` after at most ``delay_s``, and never before this method has returned."""
        reply = _DelayedReply(writer, send, self._loop.time())
        self._timers[reply] = self._loop.call_later(delay_s, self._send, reply)
        self._replies_by_writer[writer] += 1
        # During a backlog, poll for its end, so that the replies wait no longer than necessary.
        if self._backlog_since_s is not None and not self._is_checking:
            self._is_checking = True
            self._loop.call_later(CHECK_S, self._release_if_caught_up)

    def _count_shares(self, writer: int) -> int:
        """Return into how many parts the speed is divided for a new reply to this writer.

        Connections get equal parts, and so do the calls of one connection. In a single queue, a visitor's page would wait
        behind a job's megabytes.
        """
        writers = len(self._replies_by_writer)
        if writer not in self._replies_by_writer:
            writers += 1
        own_replies = self._replies_by_writer[writer] + 1
        return writers * own_replies

    def _observe_backlog(self) -> bool:
        """Return whether the followers have a backlog now. If so, make the ramp as long as the backlog has lasted."""
        if not self._lacks_successor():
            self._backlog_since_s = None
            return False
        now_s = self._loop.time()
        if self._backlog_since_s is None:
            self._backlog_since_s = now_s - self._carried_over_s(now_s)
        self._backlog_last_seen_s = now_s
        lasted_s = now_s - self._backlog_since_s
        self._ramp_s = min(lasted_s, self._ramp_s_max)
        return True

    def _carried_over_s(self, now_s: float) -> float:
        """Return how much of the last backlog counts toward a new one.

        If a backlog returns soon, the last ramp was too short, so the next one starts from that length.
        """
        since_backlog_s = now_s - self._backlog_last_seen_s
        has_returned_soon = since_backlog_s < 2 * self._ramp_s
        return self._ramp_s if has_returned_soon else 0

    def _release_if_caught_up(self) -> None:
        """Send all replies if a successor has caught up, or if this node is stopping or no longer leads."""
        if self._timers and self._observe_backlog():
            self._loop.call_later(CHECK_S, self._release_if_caught_up)
            return
        self._is_checking = False
        for reply in list(self._timers):
            self._send(reply)

    def _send(self, reply: _DelayedReply) -> None:
        self._timers.pop(reply).cancel()
        self._replies_by_writer[reply.writer] -= 1
        if not self._replies_by_writer[reply.writer]:
            del self._replies_by_writer[reply.writer]
        self._metrics.write_delay_s += self._loop.time() - reply.since_s
        reply.send()
