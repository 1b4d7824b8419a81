"""Lets a cluster's leader hand out the automatic ids of a busy model without a log entry for each.

A client draws an id by incrementing the model's sequence. Once a sequence is busy, the leader increments it by a whole *range*
of ids, and hands those out from its memory. Before each one, a safe read confirms that this node still leads, and that the
sequence is as the reservation has left it. So any other write of the sequence ends the range, and ids keep their order.

The rest of an ended range is never used. Neither is the id of a lost reply, because the retry gets another one.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from time import monotonic
from typing import Any, Final

from django_keyspace.exceptions import KeyspaceError
from django_keyspace.node.log.commit_log import Reads, ReplicatedLog, View
from django_keyspace.node.log.write_queue import Done
from django_keyspace.operations import MODELS_BASE, Call, unwrap_once
from django_keyspace.store.records.record import payload_of
from django_keyspace.store.tables.sequences import RANGE_IDS, is_sequence

_BUSY_S: Final = 5.0
"""A sequence is busy once it has issued a range's worth of ids within this time. Quiet ones get no gaps."""
_RESERVATIONS_MAX: Final = 3
"""How many reservations a request waits for, before it gets a log entry of its own."""

type Propose = Callable[[Call, int, Done, int], None]


@dataclass(slots=True)
class _Request:
    """A client's increment of a sequence, with the arguments of :meth:`IdRanges.propose`."""

    call: Call
    size_bytes: int
    done: Done
    writer: int
    reservations: int = 0


@dataclass(slots=True)
class _Sequence:
    """What the leader knows of one sequence.

    Attributes:
        ids: the rest of its range.
        record: its record after the reservation.
        waiting: the requests that wait for a reservation. It is empty unless one is pending.
        is_overtaken: whether a client has proposed another increment since that reservation.
        recent_requests: the number of requests since ``counted_since_s``.
    """

    database: int
    key: bytes
    ids: range = range(0)
    record: bytes | None = None
    waiting: list[_Request] = field(default_factory=list)
    is_overtaken: bool = False
    recent_requests: int = 0
    counted_since_s: float = 0.0

    def count_request(self) -> bool:
        """Count a request for one id, and return whether the sequence is busy."""
        now_s = monotonic()
        if now_s - self.counted_since_s > _BUSY_S:
            self.counted_since_s = now_s
            self.recent_requests = 0
        self.recent_requests += 1
        return self.recent_requests > RANGE_IDS


class IdRanges:
    """Stands between a leader's clients and its log, for their increments.

    Arguments:
        read_store: runs a read operation on this node's store.
        propose: proposes a client's write as it is.
    """

    def __init__(self, log: ReplicatedLog, reads: Reads, read_store: Callable[..., Any], propose: Propose) -> None:
        self._log = log
        self._reads = reads
        self._read_store = read_store
        self._propose = propose
        self._sequences: dict[tuple[int, bytes], _Sequence] = {}

    def propose(self, call: Call, size_bytes: int, done: Done, writer: int) -> None:
        """Answer an ``incr`` from a range, or propose it. The arguments and errors are those of ``ReplicatedLog.propose``."""
        _, database, key, *arguments = unwrap_once(call)
        if database < MODELS_BASE or not is_sequence(key):
            self._propose(call, size_bytes, done, writer)
            return
        self._log.require_leader()
        sequence = self._sequences.get((database, key))
        if sequence is None:
            sequence = self._sequences[database, key] = _Sequence(database, key)
        draws_one_id = arguments == [1, 0, None, 0]
        is_busy = draws_one_id and sequence.count_request()
        if is_busy or (draws_one_id and (sequence.ids or sequence.waiting)):
            self._serve(sequence, _Request(call, size_bytes, done, writer))
            return
        # Its record alone would not show this write if it shared a log entry with the reservation.
        sequence.is_overtaken = True
        self._propose(call, size_bytes, done, writer)

    def _serve(self, sequence: _Sequence, request: _Request) -> None:
        if sequence.ids:
            read = ("get", sequence.database, sequence.key)
            self._reads.read("safe", partial(self._hand_out, sequence, request), call=read)
        elif request.reservations < _RESERVATIONS_MAX:
            self._wait_for_reservation(sequence, request)
        else:
            self._propose_alone(request)

    def _hand_out(self, sequence: _Sequence, request: _Request, view: View | KeyspaceError) -> None:
        """Answer a request whose safe read may run now."""
        if isinstance(view, KeyspaceError):
            self._propose_alone(request)  # the log knows what to tell a writer
            return
        if sequence.ids and self._stored_record(sequence) != sequence.record:
            sequence.ids = range(0)
        if not sequence.ids:
            self._serve(sequence, request)
            return
        next_id = sequence.ids[0]
        sequence.ids = sequence.ids[1:]
        request.done([next_id])

    def _wait_for_reservation(self, sequence: _Sequence, request: _Request) -> None:
        request.reservations += 1
        sequence.waiting.append(request)
        if len(sequence.waiting) > 1:
            return
        sequence.is_overtaken = False
        # Without the client's "once": a retry would take the saved result for its own id.
        reservation = ("incr", sequence.database, sequence.key, RANGE_IDS, 0, None, 0)
        on_done = partial(self._on_reserved, sequence)
        try:
            self._log.propose((reservation,), request.size_bytes, on_done, request.writer)
        except KeyspaceError as error:
            on_done([error])

    def _on_reserved(self, sequence: _Sequence, results: list[Any]) -> None:
        (last_id,) = results
        requests, sequence.waiting = sequence.waiting, []
        if isinstance(last_id, Exception):
            for request in requests:
                self._propose_alone(request)
            return
        record = self._stored_record(sequence)
        if record is not None and payload_of(record) == b"%d" % last_id and not sequence.is_overtaken:
            sequence.record = record
            sequence.ids = range(last_id - RANGE_IDS + 1, last_id + 1)
        for request in requests:
            self._serve(sequence, request)

    def _propose_alone(self, request: _Request) -> None:
        try:
            self._propose(request.call, request.size_bytes, request.done, request.writer)
        except KeyspaceError as error:
            request.done([error])

    def _stored_record(self, sequence: _Sequence) -> bytes | None:
        """Return a sequence's record, or None if it is missing or cannot be read."""
        try:
            record: bytes | None = self._read_store("get", sequence.database, sequence.key)
        except KeyspaceError:
            return None
        return record
