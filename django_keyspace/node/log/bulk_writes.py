"""Lets only a few bulk writes into a node's write queue at a time, so that other clients' small writes pass the rest.

The *window* holds the bulk writes that have entered the queue and are not answered yet. A write's *weight* is the room
that it takes there, which is 0 for a small write. A bulk write that does not fit is *deferred*. Deferred writes are
released in order of arrival, and the queue is first in, first out, so none can starve.

No write passes an earlier one that uses the same *resource*: its connection, or one of its keys. The client of a
deferred write may have timed out, and that write must not undo a newer one.

The window's limit follows the measured speed of the log. A fixed one would either cost a fast job its group commits, or
let a slow job block the site.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count
from typing import TYPE_CHECKING, Final

from django_keyspace.operations import BLOCKS, Call, collections, named_keys, unwrap_once

if TYPE_CHECKING:
    from django_keyspace.node.log.write_queue import Proposal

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

type _Resource = bytes | int
"""A key, or the number of a connection."""


@dataclass(slots=True)
class _DeferredGroup:
    """A deferred bulk write, followed by the small writes that must not pass it.

    Attributes:
        number: its position in the order of arrival.
        weight_bytes: the weight of the bulk write.
        proposals: the bulk write, and then the small ones.
        resources: the connections and keys that those writes use.
    """

    number: int
    weight_bytes: int
    proposals: list[Proposal] = field(default_factory=list)
    resources: list[_Resource] = field(default_factory=list)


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
        self._deferred: deque[_DeferredGroup] = deque()
        self._last_group_by_resource: dict[_Resource, _DeferredGroup] = {}
        self._pending_bytes_by_writer: dict[int, int] = {}
        self._in_window: dict[int, tuple[int, float, int]] = {}  # by id(): weight, time, and the window's fill then
        self.deferred_bytes = self._in_window_bytes = self._window_limit_bytes = 0

    def put(self, proposal: Proposal) -> None:
        """Enqueue a new proposal, or defer it."""
        calls, size_bytes, _, writer = proposal
        pending_bytes = self._pending_bytes_by_writer[writer] = (
            self._pending_bytes_by_writer.get(writer, 0) + size_bytes
        )
        # A write is bulk if its connection has much pending, so a long pipeline of small writes counts too.
        weight_bytes = size_bytes if pending_bytes >= BULK_BYTES else 0  # small writes take no room in the window
        # Many keys or members take long to write, even if they have few bytes. Below SMALL_BYTES, they are not counted.
        if SMALL_BYTES <= size_bytes < BULK_BYTES and sum(map(_count_items, calls)) >= BULK_ITEMS:
            weight_bytes = BULK_BYTES
        # While writes are deferred, even a small one may depend on them.
        may_have_to_wait = self._deferred or (weight_bytes and not self._has_room(weight_bytes))
        # The proposal enters the queue now, unless _defer() has taken it.
        if not may_have_to_wait or not self._defer(proposal, weight_bytes):
            if weight_bytes:
                self._add_to_window(proposal, weight_bytes)
            self._enqueue(proposal)

    def _defer(self, proposal: Proposal, weight_bytes: int) -> bool:
        """Defer a proposal if it has to wait, and return whether it was deferred. If not, the caller must enqueue it.

        A bulk write starts a new group. A small write joins the last group that uses one of its resources, if there is
        one.
        """
        resources: list[_Resource] = [proposal.writer]
        for call in proposal.calls:
            if (keys := named_keys(unwrap_once(call))) is None:
                # A call such as prune does not name its keys, so it must come after all earlier writes.
                self.release(everything=True)
                return False
            resources += keys
        if weight_bytes:
            self._deferred.append(group := _DeferredGroup(next(self._numbers), weight_bytes))
        elif blocking_groups := [
            self._last_group_by_resource[resource] for resource in resources if resource in self._last_group_by_resource
        ]:
            group = max(blocking_groups, key=lambda deferred: deferred.number)
        else:
            return False
        group.proposals.append(proposal)
        group.resources += resources
        self._last_group_by_resource.update(dict.fromkeys(resources, group))
        self.deferred_bytes += proposal.size_bytes
        return True

    def release(self, *, everything: bool = False) -> None:
        """Enqueue the deferred proposals that the window has room for, oldest first. ``everything`` ignores its limit."""
        while self._deferred and (everything or self._has_room(self._deferred[0].weight_bytes)):
            oldest = self._deferred.popleft()
            for resource in oldest.resources:
                # If a later group uses the resource too, new writes must still wait for that one.
                if self._last_group_by_resource.get(resource) is oldest:
                    del self._last_group_by_resource[resource]
            self._add_to_window(oldest.proposals[0], oldest.weight_bytes)
            for proposal in oldest.proposals:
                self.deferred_bytes -= proposal.size_bytes
                self._enqueue(proposal)

    def _has_room(self, weight_bytes: int) -> bool:
        window_bytes = max(self._window_limit_bytes, BULK_BYTES)
        return len(self._in_window) < RELEASED_MIN or self._in_window_bytes + weight_bytes <= window_bytes

    def _add_to_window(self, proposal: Proposal, weight_bytes: int) -> None:
        self._in_window_bytes += weight_bytes
        self._in_window[id(proposal)] = weight_bytes, self._now_ms(), self._in_window_bytes

    def finished(self, proposal: Proposal) -> None:
        """Note that a proposal was answered, and adapt the window to the time that it took."""
        _, size_bytes, _, writer = proposal
        if (pending_bytes := self._pending_bytes_by_writer.pop(writer, 0) - size_bytes) > 0:
            self._pending_bytes_by_writer[writer] = pending_bytes
        if self._in_window and id(proposal) in self._in_window:
            weight_bytes, released_ms, fill_bytes = self._in_window.pop(id(proposal))
            self._in_window_bytes -= weight_bytes
            elapsed_ms = max(self._now_ms() - released_ms, TARGET_MS / 2)  # so the window at most doubles
            self._window_limit_bytes = int(fill_bytes * TARGET_MS / elapsed_ms)


def _count_items(call: Call) -> int:
    """Return the number of keys in a call, or of words in a command on a collection."""
    call = unwrap_once(call)
    name = call[0]
    if name in BLOCKS:
        return sum(map(_count_items, call[-1]))
    if name in collections.OPERATIONS:
        _, _, _, words, *_ = call
        return len(words)
    return len(named_keys(call) or ())
