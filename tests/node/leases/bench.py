"""A grantor with a write queue, on a clock that the test moves."""

from collections.abc import Callable
from random import Random
from typing import Any

from django_keyspace.node.leases.grantor import Grantor
from django_keyspace.node.leases.popularity import FIRST_READS
from django_keyspace.node.log.waiting_writes import WaitingWrites
from django_keyspace.node.log.write_queue import Leases, Proposal, WriteQueue
from django_keyspace.operations import Call
from django_keyspace.store.records.record import Flag, ValueType, pack_header

DATABASE = 3
EVICTABLE = int(Flag.EVICTABLE)
LOG_AHEAD_MS = 1_700_000_000_000


def record(
    payload: bytes = b"v", *, flags: int = EVICTABLE, kind: int = ValueType.BYTES, deadline_ms: int = 0
) -> bytes:
    return pack_header(kind, flags, 0, 7, deadline_ms, 0) + payload


def put(key: bytes, database: int = DATABASE) -> Call:
    return ("set", database, key, (int(ValueType.BYTES), EVICTABLE, b"new"), None, "always")


def question(epoch: int = 0, position: int = 0, *, renews: bool = False, database: int = DATABASE) -> Any:
    return ("lease", database, epoch, position, renews, None)


class Bench:
    """The host of a grantor, and the log behind its queue.

    Attributes:
        logged: the calls that have left the queue, with the time at which each did.
    """

    def __init__(self) -> None:
        self.now_ms = 1_000
        self.limit_bytes = 2**30
        self.grantor = Grantor(self, lambda: self.now_ms, Random(1))
        self._timers: list[tuple[int, Callable[[], None]]] = []
        self.waiting = WaitingWrites(lambda: self.now_ms, self._call_later, self._log_queued)
        self.queue = WriteQueue(leases=Leases(self.grantor, self.waiting))
        self.in_flight: list[Proposal] = []
        self.logged: list[tuple[Call, int]] = []

    def may_grant(self) -> bool:
        return True

    def log_time_ms(self) -> int:
        return LOG_AHEAD_MS + self.now_ms

    def store_limit_bytes(self) -> int:
        return self.limit_bytes

    def _call_later(self, delay_ms: int, function: Callable[[], None]) -> None:
        self._timers.append((self.now_ms + delay_ms // 2, function))  # early, as a real one may be

    def _log_queued(self) -> None:
        for proposal in self.queue.take():
            self.log(proposal)

    def log(self, proposal: Proposal) -> None:
        self.in_flight.append(proposal)
        self.logged += [(call, self.now_ms) for call in proposal.calls]

    def run(self, duration_ms: int) -> None:
        for _ in range(duration_ms):
            self.now_ms += 1
            due = [function for at_ms, function in self._timers if at_ms <= self.now_ms]
            self._timers = [(at_ms, function) for at_ms, function in self._timers if at_ms > self.now_ms]
            for function in due:
                function()

    def read(self, key: bytes, found: bytes | None = record(), asked: Any = None) -> Any:
        """Read a key, and return the grant."""
        asked = asked or question()
        return self.grantor.after_read(asked, ("get", asked[1], key), found)

    def is_handed_out(self, key: bytes, found: bytes | None = record(), reads: int = 1) -> bool:
        """Read a key some times, and return whether the last reply marks it."""
        grants = [self.read(key, found) for _ in range(reads)]
        return grants[-1] is not None and list(grants[-1][4]) == [0]

    def mark(self, *keys: bytes, found: bytes = record()) -> None:
        for key in keys:
            assert self.is_handed_out(key, found, FIRST_READS)

    def renew(self, epoch: int = 0, position: int = 0) -> Any:
        return self.grantor.after_write(question(epoch, position, renews=True))

    def propose(self, call: Call, writer: int = 1) -> None:
        self.queue.put(Proposal([call], 100, lambda results: None, writer))
        self._log_queued()

    def finish_writes(self) -> None:
        in_flight, self.in_flight = self.in_flight, []
        self.queue.deliver(in_flight, [True] * len(in_flight))

    def wait_ms(self, call: Call, writer: int = 1) -> int:
        """Carry out a write, and return how long it has waited."""
        began_ms = self.now_ms
        self.propose(call, writer)
        while self.waiting.count:
            self.run(1)
        self.finish_writes()
        return self.now_ms - began_ms
