"""Refuses a write before it reaches the log if it needs too much memory or time: see ``store/writes/costs.py``.

The estimate also counts towards the limits on pending writes, so expensive writes get log entries of their own and slow
their client down.

An estimate is based on the store and on the large writes that are pending. If other writes make it wrong,
``store/replies.py`` still bounds the reply, and ``store/writes/large_entries.py`` the memory of a member.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from django_keyspace.exceptions import StorageError, UnknownOutcome
from django_keyspace.node.log.write_queue import Done
from django_keyspace.node.server.id_ranges import IdRanges, Propose
from django_keyspace.node.server.output_memory import OUTPUT_BYTES_HIGH
from django_keyspace.node.server.retried_writes import RetriedWrites
from django_keyspace.operations import BY_KEY, OPERATIONS, WRITES, Call, changes_data, expands, is_retry
from django_keyspace.store.environment.environment import Environment
from django_keyspace.store.space.eviction import Address
from django_keyspace.store.tables import deduplication
from django_keyspace.store.tables.write_transaction import WriteContext
from django_keyspace.store.writes.costs import Estimate

if TYPE_CHECKING:
    from django_keyspace.node.server.interfaces import Service

CHEAP_WRITES: Final = frozenset(
    name
    for name, row in OPERATIONS.items()
    if name in BY_KEY & WRITES and row.bounds.stores in ("nothing", "value") and row.bounds.returns == "summary"
)
"""Writes that neither return nor copy stored records."""
LARGE_REQUEST_BYTES: Final = 16 * 1024
"""A cheap write of this size is estimated too, so that later writes know about its values."""


class WriteAdmission:
    """Admits the writes of a node's clients to its log.

    Attributes:
        propose_cheap: proposes a write that needs no estimate: see :meth:`RetriedWrites.propose`.
        propose_incr: the same for an ``incr``, which may draw an automatic id: see :class:`IdRanges`.
    """

    def __init__(self, service: Service) -> None:
        self._service = service
        self._writes = RetriedWrites(service.log, service.store.read_transaction)
        self.propose_cheap = self._writes.propose
        self.propose_incr: Propose = self.propose_cheap
        reads = service.log.reads
        # A single node draws ids without a sync. With a log in etcd, a read costs about as much as a write.
        if reads is not None and reads.gives_claims:
            self.propose_incr = IdRanges(service.log, reads, service.store.read, self.propose_cheap).propose
        self._estimates_by_record: dict[Address, Estimate] = {}
        self._estimates_by_write_id: dict[
            tuple[bytes, int], Estimate
        ] = {}  # the pending writes, by session and sequence number

    def estimate(self, call: Call, *, decompresses: bool = False) -> Estimate:
        """Estimate the memory and time that a call needs, from this node's copy of the store.

        Arguments:
            decompresses: whether the reply will hold decompressed values.
        """
        if is_retry(call):
            first_estimate = self._estimates_by_write_id.get(_session_and_sequence(call))
            if first_estimate is not None:
                return first_estimate  # a new estimate would count the first attempt too
        estimate = Estimate(self._service.hello.frame_bytes_max, self._estimates_by_record, decompresses=decompresses)

        def add_costs(txn: Any, store: Environment) -> None:
            # The retry of an applied write costs nothing, since the store only returns the recorded result.
            if not (is_retry(call) and deduplication.has_saved_result(WriteContext(txn, store, 0, 0), call)):
                estimate.add(call, txn, store)

        with suppress(StorageError):  # the store is being replaced or is damaged, which the call itself will report
            # The work of such a call depends on which stored keys have expired by now.
            if expands(call):
                estimate.now_ms = self._service.store.log_time_ms()
            self._service.store.read_transaction("estimate", add_costs)
        return estimate

    def propose(self, call: Call, size_bytes: int, estimate: Estimate, done: Done, writer: int = 0) -> None:
        """Propose a write to the log, unless it needs too much memory or time.

        Arguments:
            size_bytes: the size of the request.
            writer: identifies the connection.
        Raises:
            KeyspaceError: the write was refused, and ``done`` will not be called.
        """
        log = self._service.log
        refusal = estimate.refusal()
        if refusal is not None:
            # A follower's copy may be out of date, so it raises NotLeader and lets the leader decide. The exception is
            # an estimate that counts decompression, which the leader would not do for a forwarded call.
            if not estimate.has_decompressed:
                log.require_leader()
            # A plain refusal would tell the client that nothing was changed, which is not certain for a retry.
            if is_retry(call) and changes_data(call):
                raise UnknownOutcome(
                    "The retry of a write needs too much memory or time, and an earlier attempt may still be applied. Read "
                    "the keys to see the result, and split the call."
                )
            raise refusal
        if estimate.reply_bytes > OUTPUT_BYTES_HIGH:
            self._service.output_budget.require_room(estimate.reply_bytes + log.pending_bytes)
        on_done = partial(self._on_write_done, call, estimate, done)
        self._writes.propose(call, size_bytes + estimate.total_bytes, on_done, writer)
        # Until the write is applied, later estimates take the sizes of its records from here.
        self._estimates_by_record.update(dict.fromkeys(estimate.written, estimate))
        # A write in "once" may be retried, and the retry then reuses this estimate.
        if call[0] == "once":
            self._estimates_by_write_id[_session_and_sequence(call)] = estimate

    def _on_write_done(self, call: Call, estimate: Estimate, done: Done, results: list[Any]) -> None:
        """Forget the estimate of a write that is no longer pending, and pass its results on."""
        if call[0] == "once":
            self._estimates_by_write_id.pop(_session_and_sequence(call), None)
        for address in estimate.written:
            # A later write to the record may have replaced the entry.
            if self._estimates_by_record.get(address) is estimate:
                del self._estimates_by_record[address]
        done(results)


def _session_and_sequence(once: Call) -> tuple[bytes, int]:
    _, session, sequence, _, _, _, _ = once
    return session, sequence
