"""The write queue of a replicated node, which also tracks the entries that are logged but not yet applied.

The writes of one loop iteration become one entry. The queue tracks each of this node's entries until it is committed
and applied, or until this node loses leadership.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from django_keyspace.exceptions import KeyspaceError, LeadershipLost
from django_keyspace.node.log.write_queue import Leases, Proposal, WriteQueue, bytes_of
from django_keyspace.node.settings.runtime_settings import RuntimeSettings

PACKING: Final = 0
"""The placeholder index of an entry that another thread is packing. No real entry has it."""


class Group(NamedTuple):
    """Proposals that go into one entry.

    Attributes:
        proposals: the proposals, in order.
        refused: for each operation, the error with which it was refused, or None if it is logged; empty if all are
            logged.
        upkeep: the number of the node's own operations that precede the clients' in the entry.
        began_ms: when the entry was made, by the monotonic clock.
    """

    proposals: Sequence[Proposal]
    refused: Sequence[KeyspaceError | None] = ()
    upkeep: int = 0
    began_ms: int = 0

    def results(self, logged: Sequence[Any]) -> list[Any]:
        """Return the result of each proposed operation, given the results of the entry."""
        if not self.refused:
            return list(logged[self.upkeep :]) if self.upkeep else list(logged)
        logged_results = iter(logged[self.upkeep :])
        return [next(logged_results) if error is None else error for error in self.refused]


class _InFlight(NamedTuple):
    term: int
    group: Group


class Proposals(WriteQueue):
    """The writes that a node has accepted and not answered, and the entries that they are in.

    Arguments:
        settings: the limits.
        now_ms: a monotonic clock.
        leases: see :class:`WriteQueue`.

    Attributes:
        came_together: how many proposals were answered with the last entry.
    """

    def __init__(self, settings: RuntimeSettings, now_ms: Callable[[], float], leases: Leases | None = None) -> None:
        super().__init__(
            settings.calls_max, settings.bytes_max, settings.group_calls_max, settings.group_bytes_max, now_ms, leases
        )
        self._in_flight: dict[int, _InFlight] = {}
        self.came_together = 1

    @property
    def entries(self) -> int:
        """The number of entries in flight."""
        return len(self._in_flight)

    @property
    def last_index(self) -> int:
        """The index of the last entry in flight, or 0."""
        return max(self._in_flight, default=0)

    def add_in_flight(self, index: int, term: int, group: Group) -> None:
        """Record that a group's entry is in the log, with that index and term."""
        self._in_flight[index] = _InFlight(term, group)

    @property
    def is_packing(self) -> bool:
        """Whether another thread is packing an entry. The next entry must wait for it."""
        return PACKING in self._in_flight

    def packed(self, group: Group) -> bool:
        """Record that an entry is packed. Returns False if it was abandoned because leadership has ended meanwhile."""
        packing = self._in_flight.get(PACKING)
        if packing is None or packing.group is not group:
            return False
        del self._in_flight[PACKING]
        return True

    def put_back(self, group: Group) -> None:
        """Return a group to the front of the queue."""
        self._waiting.extendleft(reversed(group.proposals))
        self.waiting_bytes += bytes_of(group.proposals)

    def applied(self, index: int, term: int, results: Sequence[Any]) -> Group | None:
        """Answer the proposals of an applied entry, if this node proposed an entry at that index.

        Returns:
            Their group, or None if no entry of this node was in flight at that index.
        """
        in_flight = self._in_flight.pop(index, None)
        if in_flight is None:
            return None
        self.came_together = len(in_flight.group.proposals)
        if in_flight.term == term:
            self.answer(in_flight.group, results)
        else:
            # Another leader's entry has replaced this node's.
            self.fail(in_flight.group, _leadership_lost_error())
        return in_flight.group

    def reject(self, index: int, error: KeyspaceError) -> None:
        """Fail the writes of an entry that is known not to be in the log."""
        self.fail(self._in_flight.pop(index).group, error)

    def answer(self, group: Group, results: Sequence[Any]) -> None:
        """Give each proposal of a group the results of its part of the entry."""
        self.deliver(group.proposals, group.results(results))

    def fail(self, group: Group, error: KeyspaceError) -> None:
        """Answer all writes of a group with an error: none was logged, or it is unknown whether they were."""
        self.deliver(group.proposals, [error] * sum(len(proposal.calls) for proposal in group.proposals))

    def leadership_ended(self, refusal: KeyspaceError) -> None:
        """Fail all pending writes after losing leadership.

        Writes that are in the log get :class:`LeadershipLost`, since the next leader may still commit them. Those that
        were never logged get ``refusal``.
        """
        packing = self._in_flight.pop(PACKING, None)
        if packing is not None:
            # An entry that another thread is still packing is not in the log.
            self.put_back(packing.group)
        in_flight, self._in_flight = list(self._in_flight.values()), {}
        # Bulk writes wait outside the queue for their turn. Move them into it, so that they are refused too.
        self._bulk.release(everything=True)
        waiting, self._waiting = list(self._waiting), deque()
        if self._leases:
            waiting += self._leases.waiting.take_all()
        self.waiting_bytes = 0
        self.came_together = 1
        lost_error = _leadership_lost_error()
        for entry in in_flight:
            self.fail(entry.group, lost_error)
        self.fail(Group(waiting), refusal)


def _leadership_lost_error() -> LeadershipLost:
    return LeadershipLost(
        "The node lost its leadership before the write was confirmed. The write may or may not be applied; a retry in the "
        "same session is safe."
    )
