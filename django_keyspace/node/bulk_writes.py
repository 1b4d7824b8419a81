"""Lets only a few bulk writes into a node's write queue at a time, so that other clients' small writes pass the rest.

The others are *deferred*, in order of arrival. Once released, a write has its place in the queue, so none can starve.

The window follows the measured speed of the log. A fixed one would either cost a fast job its group commits, or let a slow job
block the site.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from django_keyspace.operations import named_keys, unwrap_once

if TYPE_CHECKING:
    from django_keyspace.node.write_queue import Proposal

BULK_BYTES: Final = 256 * 1024
"""A write counts as bulk if its connection has this much pending, in one write or in a pipeline."""
BULK_KEYS: Final = 1_000
"""It also counts as bulk if it names this many keys, since each costs time however small its value is."""
SMALL_BYTES: Final = 16 * 1024
"""The keys of a smaller write are not worth counting."""
RELEASED_MIN: Final = 2
"""The window always has room for one write that is applied, and for the next one."""
TARGET_MS: Final = 250
"""The window holds about as much as the log completes in this time."""


class BulkWindow:
    """Decides when a proposal may enter the queue.

    Arguments:
        now_ms: a monotonic clock.

    Attributes:
        deferred_bytes: the size of the proposals that wait here.
    """

    def __init__(self, now_ms: Callable[[], float]) -> None:
        self._now_ms = now_ms
        self._deferred: deque[Proposal] = deque()
        self._deferred_by_writer: Counter[int] = Counter()
        self._bytes_by_writer: dict[int, int] = {}
        self._released: dict[int, tuple[float, int]] = {}  # by id(): when, and how full the window then was
        self.deferred_bytes = self._released_bytes = self._window_bytes = 0

    def defers(self, proposal: Proposal) -> bool:
        """Register a new proposal. Returns True if it has to wait for :meth:`release`."""
        _, size_bytes, _, writer = proposal
        pending_bytes = self._bytes_by_writer[writer] = self._bytes_by_writer.get(writer, 0) + size_bytes
        is_bulk = pending_bytes >= BULK_BYTES or (size_bytes >= SMALL_BYTES and _has_many_keys(proposal))
        if not is_bulk and writer not in self._deferred_by_writer:  # a connection's writes keep their order
            return False
        self._deferred.append(proposal)
        self._deferred_by_writer[writer] += 1
        self.deferred_bytes += size_bytes
        return True

    def release(self, *, everything: bool = False) -> list[Proposal]:
        """Return the deferred proposals that the window has room for, oldest first."""
        released = []
        while self._deferred and (everything or self._has_room(self._deferred[0].size_bytes)):
            _, size_bytes, _, writer = proposal = self._deferred.popleft()
            self._deferred_by_writer[writer] -= 1
            if not self._deferred_by_writer[writer]:
                del self._deferred_by_writer[writer]
            self.deferred_bytes -= size_bytes
            self._released_bytes += size_bytes
            self._released[id(proposal)] = self._now_ms(), self._released_bytes
            released.append(proposal)
        return released

    def _has_room(self, size_bytes: int) -> bool:
        window_bytes = max(self._window_bytes, BULK_BYTES)
        return len(self._released) < RELEASED_MIN or self._released_bytes + size_bytes <= window_bytes

    def finished(self, proposal: Proposal) -> None:
        """Note that a proposal was answered, and adapt the window to the time that it took."""
        _, size_bytes, _, writer = proposal
        if (pending_bytes := self._bytes_by_writer.pop(writer, 0) - size_bytes) > 0:
            self._bytes_by_writer[writer] = pending_bytes
        if self._released and id(proposal) in self._released:
            released_ms, ahead_bytes = self._released.pop(id(proposal))
            self._released_bytes -= size_bytes
            took_ms = max(self._now_ms() - released_ms, TARGET_MS / 2)  # so the window at most doubles
            self._window_bytes = int(ahead_bytes * TARGET_MS / took_ms)


def _has_many_keys(proposal: Proposal) -> bool:
    return sum(len(named_keys(unwrap_once(call)) or ()) for call in proposal.calls) >= BULK_KEYS
