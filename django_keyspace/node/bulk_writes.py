"""Lets only a few bulk writes into a node's write queue at a time, so that other clients' small writes pass the rest.

The others are *deferred*, in order of arrival. Once released, a write has its place in the queue, so none can starve.

No write passes an earlier one of its connection, or one that uses the same key. The client of a deferred write may have timed
out, and that write must not undo a newer one.

The window follows the measured speed of the log. A fixed one would either cost a fast job its group commits, or let a slow job
block the site.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count
from typing import TYPE_CHECKING, Final

from django_keyspace.operations import BLOCKS, Call, collections, named_keys, unwrap_once

if TYPE_CHECKING:
    from django_keyspace.node.write_queue import Proposal

BULK_BYTES: Final = 256 * 1024
"""A write counts as bulk if its connection has this much pending, in one write or in a pipeline."""
BULK_ITEMS: Final = 1_000
"""So does a write with this many keys or members, since each costs time however small it is."""
SMALL_BYTES: Final = 4 * 1024
"""The items of a smaller write are not worth counting."""
RELEASED_MIN: Final = 2
"""The window always has room for one write that is applied, and for the next one."""
TARGET_MS: Final = 800
"""The window holds about as much as the log completes in this time. Smaller transactions would slow a job down."""

_Name = bytes | int
"""A key, or the number of a connection."""


@dataclass(slots=True)
class _Deferred:
    """A bulk write, followed by the small writes that must not pass it."""

    number: int
    weight_bytes: int
    proposals: list[Proposal] = field(default_factory=list)
    names: list[_Name] = field(default_factory=list)


class BulkWindow:
    """Decides when a proposal may enter the queue.

    Arguments:
        enqueue: puts a proposal into the queue.
        now_ms: a monotonic clock.

    Attributes:
        deferred_bytes: the size of the proposals that wait here.
    """

    def __init__(self, enqueue: Callable[[Proposal], None], now_ms: Callable[[], float]) -> None:
        self._enqueue = enqueue
        self._now_ms = now_ms
        self._numbers = count()
        self._deferred: deque[_Deferred] = deque()
        self._last_use: dict[_Name, _Deferred] = {}
        self._bytes_by_writer: dict[int, int] = {}
        self._released: dict[int, tuple[int, float, int]] = {}  # by id(): weight, time, and the window's fill then
        self.deferred_bytes = self._released_bytes = self._window_bytes = 0

    def put(self, proposal: Proposal) -> None:
        """Enqueue a new proposal, or defer it."""
        calls, size_bytes, _, writer = proposal
        pending_bytes = self._bytes_by_writer[writer] = self._bytes_by_writer.get(writer, 0) + size_bytes
        weight_bytes = size_bytes if pending_bytes >= BULK_BYTES else 0  # small writes take no room in the window
        if SMALL_BYTES <= size_bytes < BULK_BYTES and sum(map(_items, calls)) >= BULK_ITEMS:
            weight_bytes = BULK_BYTES
        may_have_to_wait = self._deferred or (weight_bytes and not self._has_room(weight_bytes))
        if not may_have_to_wait or not self._defer(proposal, weight_bytes):
            if weight_bytes:
                self._enter(proposal, weight_bytes)
            self._enqueue(proposal)

    def _defer(self, proposal: Proposal, weight_bytes: int) -> bool:
        """Defer a bulk write, or a small one that depends on a deferred write. Returns False for any other."""
        names: list[_Name] = [proposal.writer]
        for call in proposal.calls:
            if (keys := named_keys(unwrap_once(call))) is None:
                self.release(everything=True)  # it may affect any key, like prune
                return False
            names += keys
        if weight_bytes:
            self._deferred.append(place := _Deferred(next(self._numbers), weight_bytes))
        elif earlier := [self._last_use[name] for name in names if name in self._last_use]:
            place = max(earlier, key=lambda deferred: deferred.number)
        else:
            return False
        place.proposals.append(proposal)
        place.names += names
        self._last_use.update(dict.fromkeys(names, place))
        self.deferred_bytes += proposal.size_bytes
        return True

    def release(self, *, everything: bool = False) -> None:
        """Enqueue the deferred proposals that the window has room for, oldest first."""
        while self._deferred and (everything or self._has_room(self._deferred[0].weight_bytes)):
            oldest = self._deferred.popleft()
            for name in oldest.names:
                if self._last_use.get(name) is oldest:
                    del self._last_use[name]
            self._enter(oldest.proposals[0], oldest.weight_bytes)
            for proposal in oldest.proposals:
                self.deferred_bytes -= proposal.size_bytes
                self._enqueue(proposal)

    def _has_room(self, weight_bytes: int) -> bool:
        window_bytes = max(self._window_bytes, BULK_BYTES)
        return len(self._released) < RELEASED_MIN or self._released_bytes + weight_bytes <= window_bytes

    def _enter(self, proposal: Proposal, weight_bytes: int) -> None:
        self._released_bytes += weight_bytes
        self._released[id(proposal)] = weight_bytes, self._now_ms(), self._released_bytes

    def finished(self, proposal: Proposal) -> None:
        """Note that a proposal was answered, and adapt the window to the time that it took."""
        _, size_bytes, _, writer = proposal
        if (pending_bytes := self._bytes_by_writer.pop(writer, 0) - size_bytes) > 0:
            self._bytes_by_writer[writer] = pending_bytes
        if self._released and id(proposal) in self._released:
            weight_bytes, released_ms, fill_bytes = self._released.pop(id(proposal))
            self._released_bytes -= weight_bytes
            took_ms = max(self._now_ms() - released_ms, TARGET_MS / 2)  # so the window at most doubles
            self._window_bytes = int(fill_bytes * TARGET_MS / took_ms)


def _items(call: Call) -> int:
    """Return the number of keys in a call, or of words in a command on a collection."""
    call = unwrap_once(call)
    name = call[0]
    if name in BLOCKS:
        return sum(map(_items, call[-1]))
    if name in collections.OPERATIONS:
        _, _, _, words, *_ = call
        return len(words)
    return len(named_keys(call) or ())
