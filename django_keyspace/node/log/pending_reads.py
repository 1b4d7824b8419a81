"""Holds reads until a majority has confirmed the leader and the store has applied what they must see."""

from collections.abc import Callable
from heapq import heapify, heappop, heappush
from typing import Any, NamedTuple, Protocol

from django_keyspace.exceptions import KeyspaceError
from django_keyspace.node.log.commit_log import Ready
from django_keyspace.operations import Call, safe_read


class Readable(Protocol):
    """The state machine's interface for views."""

    @property
    def applied_index(self) -> int:
        """The last entry applied."""

    @property
    def log_ms(self) -> int:
        """The log clock at that entry."""

    def read(self, now_ms: int, name: str, *arguments: Any) -> Any:
        """Run a read operation at a log time."""


class StoreView:
    """A node's store at one log time: see :class:`~django_keyspace.node.log.commit_log.View`.

    Arguments:
        machine: the state machine.
        now_ms: the log time by which records are expired.
        age_ms: see :attr:`View.age_ms`.
        node: the node's name.
    """

    __slots__ = ("_machine", "age_ms", "index", "node", "now_ms")

    def __init__(self, machine: Readable, now_ms: int, age_ms: int, node: str) -> None:
        self._machine = machine
        self.now_ms = now_ms
        self.index = machine.applied_index
        self.age_ms = age_ms
        self.node = node

    def read(self, name: str, *arguments: Any) -> Any:
        """See :meth:`View.read`."""
        return self._machine.read(self.now_ms, name, *arguments)

    def answer(self, call: Call) -> tuple[Any, int, int, str]:
        """See :meth:`View.answer`. One transaction reads the result and its index, since the applier may commit meanwhile."""
        result, index, _, _ = self._machine.read(self.now_ms, *safe_read(call))
        return result, max(index, self.index), self.age_ms, self.node


class Batch(NamedTuple):
    """Reads that arrived together.

    Attributes:
        came_ms: the log time when they arrived.
        ready: the callbacks that receive their views.
        is_confirmed: whether a majority confirms what they see; otherwise they see this node's copy, however stale.
    """

    came_ms: int
    ready: list[Ready]
    is_confirmed: bool = True


class WaitingReads:
    """The reads of a node that cannot be answered yet.

    Arguments:
        answer: answers reads from the store as it is now.
        refuse: fails reads with an error.
    """

    def __init__(self, answer: Callable[[Batch], None], refuse: Callable[[Batch, KeyspaceError], None]) -> None:
        self._answer = answer
        self._refuse = refuse
        self._unconfirmed: dict[int, Batch] = {}
        # A heap of (awaited index, sequence number, batch). The number keeps batches with one index in order.
        self._unapplied: list[tuple[int, int, Batch]] = []
        self._sequence = 0
        self._cancelled_count = 0

    def __bool__(self) -> bool:
        return bool(self._unapplied or self._unconfirmed)

    def ask(self, read_id: int, batch: Batch) -> None:
        """Hold a batch until a majority confirms the request with this id."""
        self._unconfirmed[read_id] = batch

    def confirmed(self, read_id: int, index: int) -> None:
        """Record a majority's confirmation. The reads then wait until `index` is applied."""
        batch = self._unconfirmed.pop(read_id, None)
        if batch is not None:
            self.wait_for(index, batch)

    def wait_for(self, index: int, batch: Batch) -> None:
        """Hold a batch until `index` is applied."""
        self._sequence += 1
        heappush(self._unapplied, (index, self._sequence, batch))

    def applied(self, index: int) -> None:
        """Answer the reads that were waiting for `index` or an earlier one."""
        while self._unapplied:
            awaited_index, _, batch = self._unapplied[0]
            if awaited_index > index:
                break
            heappop(self._unapplied)
            self._answer(batch)

    def give_up(self, batch: Batch) -> None:
        """Cancel a batch. Cancelled batches are purged once they make up most of the heap."""
        batch.ready.clear()
        self._cancelled_count += 1
        if 2 * self._cancelled_count > len(self._unapplied):
            self._unapplied = [waiting for waiting in self._unapplied if waiting[2].ready]
            heapify(self._unapplied)
            self._cancelled_count = 0

    def refuse(self, read_id: int, error: KeyspaceError) -> None:
        """Refuse a batch whose confirmation failed."""
        batch = self._unconfirmed.pop(read_id, None)
        if batch is not None:
            self._refuse(batch, error)

    def refuse_unconfirmed(self, error: KeyspaceError) -> None:
        """Refuse all reads that await confirmation."""
        waiting, self._unconfirmed = self._unconfirmed, {}
        for batch in waiting.values():
            self._refuse(batch, error)

    def refuse_all(self, error: KeyspaceError) -> None:
        """Refuse all waiting reads, whether confirmed or not."""
        self.refuse_unconfirmed(error)
        waiting, self._unapplied = self._unapplied, []
        for _, _, batch in waiting:
            self._refuse(batch, error)
