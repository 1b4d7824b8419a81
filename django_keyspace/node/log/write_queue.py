"""Tracks the writes that a node has accepted but not yet answered: limits them, groups them, and delivers results.

The standalone, Raft and etcd logs all use this queue, so that their limits, refusals and metrics have the same meaning.
"""

from collections import deque
from collections.abc import Callable, Sequence
from time import monotonic
from typing import Any, NamedTuple

from django_keyspace.exceptions import Overloaded
from django_keyspace.node.leases.grantor import Grantor
from django_keyspace.node.log.bulk_writes import BulkWindow
from django_keyspace.node.log.waiting_writes import Enter, WaitingWrites
from django_keyspace.node.settings.runtime_settings import BYTES_MAX, CALLS_MAX, GROUP_BYTES_MAX, GROUP_CALLS_MAX
from django_keyspace.operations import Call

type Done = Callable[[list[Any]], None]
"""Receives one result, or one :class:`KeyspaceError`, for each call."""


class Proposal(NamedTuple):
    """Writes that one caller sent together. ``writer`` identifies its connection."""

    calls: Sequence[Call]
    size_bytes: int
    done: Done
    writer: int = 0


class Leases(NamedTuple):
    """What a queue needs to keep writes from changing the records that clients may still read from memory."""

    grantor: Grantor
    waiting: WaitingWrites


class WriteQueue:
    """The writes that a node has accepted but not yet answered.

    Arguments:
        calls_max: writes that may be pending before more are refused.
        bytes_max: the same in bytes.
        group_calls_max: a group accepts no further proposal once it has this many calls.
        group_bytes_max: bytes of a group, unless a single proposal is larger.
        now_ms: a monotonic clock.
        leases: None on a node that grants no read leases.

    Attributes:
        calls: how many writes are pending: waiting for leases, deferred (``bulk_writes.py``), queued or in flight.
        bytes: their approximate size in memory.
        waiting_bytes: the bytes of those that are still queued.
    """

    def __init__(
        self,
        calls_max: int = CALLS_MAX,
        bytes_max: int = BYTES_MAX,
        group_calls_max: int = GROUP_CALLS_MAX,
        group_bytes_max: int = GROUP_BYTES_MAX,
        now_ms: Callable[[], float] = lambda: 1000 * monotonic(),
        leases: Leases | None = None,
    ) -> None:
        self._leases = leases
        self._calls_max = calls_max
        self._bytes_max = bytes_max
        self._group_calls_max = group_calls_max
        self._group_bytes_max = group_bytes_max
        self._waiting: deque[Proposal] = deque()
        self._bulk = BulkWindow(self._enqueue, now_ms)
        self.calls = self.bytes = self.waiting_bytes = 0

    @property
    def waiting(self) -> int:
        """Return how many proposals are queued."""
        return len(self._waiting)

    @property
    def is_waiting(self) -> bool:
        """Return whether a proposal is queued."""
        return bool(self._waiting)

    @property
    def in_flight_bytes(self) -> int:
        """The size of the writes that have left the queue, but are not answered yet."""
        leased_bytes = self._leases.waiting.size_bytes if self._leases else 0
        return self.bytes - self.waiting_bytes - self._bulk.deferred_bytes - leased_bytes

    def put(self, proposal: Proposal) -> None:
        """Queue a proposal. Raises :class:`Overloaded` if too many writes are pending."""
        calls = self.calls + len(proposal.calls)
        size_bytes = self.bytes + proposal.size_bytes
        # Accept an oversized proposal if nothing else is pending, or it could never be accepted.
        if self.calls and (calls > self._calls_max or size_bytes > self._bytes_max):
            raise Overloaded(
                f"The node has {self.calls:,} writes of {self.bytes:,} bytes waiting. Nothing was done. Try again later."
            )
        self.calls = calls
        self.bytes = size_bytes
        if self._leases:
            grantor, waiting = self._leases
            ready_ms = grantor.accept(id(proposal), proposal.calls, proposal.writer)
            # While other writes wait, even one that revokes nothing may have to stay behind them.
            if (ready_ms or waiting.count) and waiting.hold(proposal, ready_ms, self._bulk.put):
                return
        self._bulk.put(proposal)

    def put_exclusive(self, proposal: Proposal, write: Enter) -> None:
        """Count a proposal that bypasses the queue, and pass it to ``write`` once the leases on its keys have ended."""
        self.account(proposal)
        if self._leases:
            grantor, waiting = self._leases
            if ready_ms := grantor.accept(id(proposal), proposal.calls, proposal.writer):
                waiting.hold_exclusive(proposal, ready_ms, write)
                return
        write(proposal)

    def _enqueue(self, proposal: Proposal) -> None:
        self.waiting_bytes += proposal.size_bytes
        self._waiting.append(proposal)

    def account(self, proposal: Proposal) -> None:
        """Count a proposal that bypasses the queue, and changes no record that a client may hold."""
        self.calls += len(proposal.calls)
        self.bytes += proposal.size_bytes

    def take(self, bytes_max: int = BYTES_MAX) -> list[Proposal]:
        """Remove the next group from the queue and return it. Its writes stay counted until they are answered.

        Arguments:
            bytes_max: a lower limit for this group, unless a single proposal is larger.
        """
        group: list[Proposal] = []
        call_count = size_bytes = 0
        waiting = self._waiting
        bytes_max = min(bytes_max, self._group_bytes_max)
        while waiting and call_count < self._group_calls_max:
            proposal = waiting[0]
            if group and size_bytes + proposal.size_bytes > bytes_max:
                break
            group.append(waiting.popleft())
            call_count += len(proposal.calls)
            size_bytes += proposal.size_bytes
        self.waiting_bytes -= size_bytes
        return group

    def deliver(self, proposals: Sequence[Proposal], results: list[Any]) -> None:
        """Give each proposal of a group its share of the results, which are in the order of the group's calls.

        The proposals are no longer pending afterwards, which may make room for deferred bulk writes.
        """
        begin = 0
        for proposal in proposals:
            calls, size_bytes, done, _ = proposal
            end = begin + len(calls)
            self.calls -= len(calls)
            self.bytes -= size_bytes
            self._bulk.finished(proposal)
            if self._leases:
                self._leases.grantor.finish(id(proposal))
            done(results[begin:end])
            begin = end
        if self.calls:
            self._bulk.release()


def calls_of(group: Sequence[Proposal]) -> Sequence[Call]:
    """Return the calls of a group, in order."""
    return group[0].calls if len(group) == 1 else [call for proposal in group for call in proposal.calls]


def bytes_of(group: Sequence[Proposal]) -> int:
    """Return how many bytes a group has."""
    size_bytes = 0
    for proposal in group:
        size_bytes += proposal.size_bytes
    return size_bytes
