"""Decides when to make a snapshot and compact the log, and sends snapshots to peers that are far behind.

All access to snapshot files runs on one background thread. A transfer carries the core's request along, and the
receiver steps it once the whole file is durable (step 13 of the driver's contract in ``raft/__init__.py``).
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from django_keyspace.exceptions import DiskFailed, KeyspaceError, StorageError
from django_keyspace.node.io.interfaces import Handle
from django_keyspace.node.raft import BadMessage, Refused, SnapshotRequest, from_wire, to_wire
from django_keyspace.node.replication.disk_space import DiskSpace, Room
from django_keyspace.node.replication.member_room import ROOM, MemberRoom, Report
from django_keyspace.node.replication.parts import Parts
from django_keyspace.node.state.snapshot_files import Snapshot
from django_keyspace.node.state.snapshot_transfer import (
    DONE,
    MORE,
    REFUSED,
    SnapshotAck,
    SnapshotBegin,
    SnapshotChunk,
    SnapshotReceiver,
    SnapshotSender,
)

if TYPE_CHECKING:
    from django_keyspace.node.replication.driver import RaftDriver

logger = logging.getLogger("django_keyspace.node")

THREAD: Final = "snapshot"
JITTER: Final = 0.25
"""The fraction by which the snapshot interval varies between nodes."""
BEGIN: Final = "begin"
CHUNK: Final = "chunk"
ACK: Final = "ack"
KINDS: Final = frozenset({BEGIN, CHUNK, ACK, ROOM})
"""The tags of the frames that keepers exchange."""


class _Sending:
    """One transfer to a peer."""

    def __init__(self, request: SnapshotRequest, number: int) -> None:
        self.request = request
        self.number = number
        self.sender: SnapshotSender | None = None
        self.acknowledged = 0
        self.is_heard = False


class SnapshotKeeper:
    """Creates, sends and receives snapshots, and compacts the journal.

    Arguments:
        cluster: the cluster's id.
        core: the runtime.
        parts: the node's components.
        members: the disk space of the other members.

    Attributes:
        is_installing: whether the store is being replaced. No snapshot is made or received meanwhile.
        applied_bytes: bytes applied since the last snapshot.
    """

    def __init__(
        self,
        cluster: str,
        core: RaftDriver,
        parts: Parts,
        members: MemberRoom,
    ) -> None:
        settings = parts.settings
        # Add jitter, so that nodes do not all slow down for a snapshot at the same entry.
        share = 1 + JITTER * parts.random.random()
        self._entries_max = int(settings.snapshot_entries * share)
        self._space = DiskSpace(parts)
        self._room = self._space.first_room
        self._members = members
        # The largest size that the store may reach during replay. After a start, file sizes are the only hint.
        self._peak_bytes = parts.snapshots.size_of(parts.snapshots.kept) + sum(parts.journal.file_sizes)
        self._bytes_max = int(self._space.snapshot_bytes * share)
        self._cluster = cluster
        self._core = core
        self._machine = parts.machine
        self._snapshots = parts.snapshots
        self._journal = parts.journal
        self._writer = parts.writer
        self._scheduler = parts.scheduler
        self._links = parts.links
        self._settings = settings
        self._receiver = SnapshotReceiver(parts.snapshots, cluster)
        self._requests: dict[int, SnapshotRequest] = {}
        self._sendings: dict[str, _Sending] = {}
        self._counter = 0
        self._timer: Handle | None = None
        self._is_making = self._is_measuring = self._drops_history = False
        self._was_short = False
        self._has_received = False  # limits a member with a full disk to one installation per check
        self.is_installing = False
        self.applied_bytes = 0

    @property
    def is_short_of_room(self) -> bool:
        """Return whether this node waits for a snapshot for which its disk has no room."""
        return self._receiver.short_at is not None and self._receiver.short_at == self._machine.applied_index

    # --- Making -------------------------------------------------------------------------------------------------------

    def snapshot_if_due(self) -> None:
        """Make a snapshot if enough has happened since the last one."""
        latest, self._has_received = self._snapshots.latest, False
        entries = self._machine.applied_index - (latest.last_index if latest is not None else 0)
        store_bytes = self._room.store_bytes
        if (
            4 * store_bytes < 3 * self._peak_bytes
            and not self._is_making
            and self._members.awaits_snapshot(store_bytes)
        ):
            # The store has shrunk, for example by clear(). The member has no room to replay the entries in between.
            self._peak_bytes, self._drops_history = store_bytes, True
            self.make()
        elif entries >= self._entries_max or (entries and self.applied_bytes >= self._bytes_max):
            self.make()
        elif entries and self._room.is_short and self._space.is_journal_long:
            if self._core.is_full or self.applied_bytes >= self._journal.segment_bytes:
                self.make()
        if not self._is_making and not self._is_measuring and not self.is_installing:
            self._is_measuring = True
            self._scheduler.in_thread(THREAD, self._space.measure, self._measured)

    def hurry(self) -> None:
        """Make a snapshot before the next :meth:`snapshot_if_due` if the journal is growing too long."""
        if self.applied_bytes >= self._bytes_max and not self._is_making:
            self.make()

    def _measured(self, room: Room | Exception) -> None:
        self._is_measuring = False
        if isinstance(room, Exception):
            self._not_possible("Could not check the free disk space", room)
            return
        self._room, self._peak_bytes = room, max(self._peak_bytes, room.store_bytes)
        self._journal.keep_free_bytes = room.keep_free_bytes
        self._space.warn_if_small(room)
        self.report_room()
        if self._is_making or room.is_short or self._drops_history:
            self._compact()

    def report_room(self) -> None:
        """Tell the voters how much room this member has, and limit the store to the room of the cluster."""
        self._members.send(self._report(self._room.steady_bytes_max))
        self._limit_store()

    def _report(self, store_bytes_max: int) -> Report:
        return Report(store_bytes_max, self._core.is_full or self.is_short_of_room, self._room.is_crowded)

    def _limit_store(self) -> None:
        if not self.is_installing:
            own = self._report(self._room.store_bytes_max)
            self._machine.store.limit_to(*self._members.limits(own, self._room.store_bytes))

    @property
    def is_behind(self) -> bool:
        """Whether writes must wait for the snapshot in progress, because the journal has outgrown its share."""
        return self._is_making and self._space.is_journal_full

    def holds_back_entries(self, is_applying: bool) -> bool:
        """Return whether a follower with a small disk has to catch up with its snapshots before it takes more entries."""
        room = self._room
        if not (self._is_making or is_applying) or room.store_bytes_max >= self._machine.store.options.max_bytes:
            return False
        return room.is_short or self._space.is_journal_full

    def make(self) -> None:
        """Start a snapshot unless one is in progress."""
        if self._is_making or self.is_installing:
            return
        self._is_making = True
        self._scheduler.in_thread(THREAD, lambda: self._space.measure(makes_snapshot=True), self._prepared)

    def _prepared(self, room: Room | Exception) -> None:
        self._measured(room)
        # On a full member, a hopeless attempt would take the space that a snapshot from the leader needs.
        may_copy = not isinstance(room, Exception) and not (
            self._core.is_full and room.keep_free_bytes < room.store_bytes
        )
        self._is_making = may_copy and not self.is_installing and self._copy()

    def _copy(self) -> bool:
        """Start copying the store into a file. Returns False if that is not possible at the moment."""
        copy = self._machine.copy()
        try:
            copy.__enter__()
        except KeyspaceError as error:
            logger.warning("Could not create a snapshot: %s", error)
            return False
        try:
            index = copy.index
            membership = self._core.membership_at(index)
            snapshot = Snapshot(index, self._journal.term(index), membership, copy.log_ms, self._cluster)
        except Refused as error:
            copy.__exit__(None, None, None)
            logger.info("Could not create a snapshot: %s", error)
            return False
        self.applied_bytes = 0
        drops_history = self._drops_history

        def write() -> Room:
            try:
                self._snapshots.build(snapshot, self._space.pieces_of(copy))
            finally:
                copy.__exit__(None, None, None)
            if drops_history:
                self._snapshots.keep_newest()
            return self._space.measure()

        self._scheduler.in_thread(THREAD, write, lambda result: self._made(snapshot, result))
        return True

    def _made(self, snapshot: Snapshot, room: Room | Exception) -> None:
        self._is_making = False
        if isinstance(room, Exception):
            self._not_possible("Could not create a snapshot", room)
            return
        self._measured(room)
        if self._drops_history and self._core.may_log:
            # Compaction needs a durable commit index, and only an entry makes it durable.
            self._core.propose_held([("sweep", 0)], 0, lambda results: None)
        journal, meta = self._journal, snapshot.meta

        def note() -> None:
            # A snapshot from the leader may have replaced the whole log meanwhile.
            if journal.first_index() - 1 <= meta.index and journal.snapshot().index < meta.index:
                journal.note_snapshot(meta)

        self._write(note, self._compact)

    def _compact(self) -> None:
        """Compact the log up to the older of the two snapshots, keeping a tail for slow followers."""
        if self.is_installing:
            return
        journal, index = self._journal, self._snapshots.compactable_index
        if not self._room.is_short and not self._drops_history:
            tail = self._machine.applied_index - self._settings.tail_entries
            index = min(index, max(tail, journal.tail_index(self._space.snapshot_bytes)))
        if index >= journal.first_index() and index <= min(journal.hard_state().commit, journal.snapshot().index):
            journal.forget(index)
            self._write(journal.compact, lambda: None)
        if not self._is_making and index < journal.first_index():
            self._drops_history = False

    def _write(self, work: Callable[[], None], then: Callable[[], None]) -> None:
        """Run `work` on the disk thread, and afterwards `then` on the loop."""

        def done(error: KeyspaceError | None) -> None:
            self._scheduler.call_threadsafe(written, error)

        def written(error: KeyspaceError | None) -> None:
            if error is None:
                then()
            else:
                self._not_possible("The journal could not be compacted", error)

        self._writer.call(work, done)

    def _not_possible(self, what: str, error: Exception) -> None:
        """Log a temporary error, such as a full disk or a cancelled copy. Stop the node on any other."""
        if isinstance(error, KeyspaceError) and not isinstance(error, DiskFailed):
            logger.warning("%s: %s Retrying.", what, error)
        else:
            self._core.fail(error)

    # --- Sending ------------------------------------------------------------------------------------------------------

    def send(self, request: SnapshotRequest) -> None:
        """Send a snapshot together with the request, unless a transfer is already in progress."""
        in_flight = self._sendings.get(request.to)
        if in_flight is not None and in_flight.request.term == request.term:
            return
        if in_flight is not None:
            self._end(request.to, arrived=None)
        snapshot = self._snapshots.latest
        if snapshot is None or snapshot.last_index < request.snapshot.index:
            self._core.report_snapshot(request.to, arrived=False)
            return
        self._counter += 1
        request = request._replace(snapshot=snapshot.meta)
        sending = _Sending(request, request.term << 32 | self._counter & 0xFFFFFFFF)
        self._sendings[request.to] = sending
        logger.info("Sending the snapshot of entry %d to %s", snapshot.last_index, request.to)

        def begin() -> list[SnapshotBegin | SnapshotChunk]:
            if snapshot not in self._snapshots.kept:
                raise StorageError(f"The snapshot of entry {snapshot.last_index} was replaced by a newer one.")
            sending.sender = SnapshotSender(self._snapshots, snapshot, sending.number)
            return sending.sender.messages()

        self._scheduler.in_thread(THREAD, begin, lambda found: self._send_messages(sending, found))
        if self._timer is None:
            self._timer = self._scheduler.call_later(self._settings.transfer_retry_ms, self._check_transfers)

    def _send_messages(self, sending: _Sending, found: list[SnapshotBegin | SnapshotChunk] | Exception) -> None:
        peer = sending.request.to
        if isinstance(found, Exception):
            self._end(peer, arrived=False)
            self._not_possible(f"Could not send a snapshot to {peer}", found)
            return
        if self._sendings.get(peer) is not sending or sending.sender is None:
            return
        for message in found:
            if isinstance(message, SnapshotBegin):
                self._links.send(peer, (BEGIN, to_wire(sending.request), *message))
            else:
                self._links.send(peer, (CHUNK, *message))
        sender = sending.sender
        if sender.state == DONE:
            self._end(peer, arrived=True)
        elif sender.state == MORE and sender.acknowledged > sending.acknowledged:
            sending.acknowledged = sender.acknowledged
            self._core.report_snapshot(peer, arrived=None)

    def _on_ack(self, peer: str, ack: SnapshotAck) -> None:
        sending = self._sendings.get(peer)
        if sending is None or sending.sender is None or ack.transfer != sending.number:
            return
        sending.is_heard = True
        self._next(sending, lambda sender: sender.step(ack))

    def _next(self, sending: _Sending, change: Callable[[SnapshotSender], None]) -> None:
        def work() -> list[SnapshotBegin | SnapshotChunk]:
            if sending.sender is None:
                return []
            change(sending.sender)
            return sending.sender.messages()

        self._scheduler.in_thread(THREAD, work, lambda found: self._send_messages(sending, found))

    def _check_transfers(self) -> None:
        for peer, sending in list(self._sendings.items()):
            sender = sending.sender
            if sender is not None and sender.state == REFUSED:
                # Report the refusal only now, or a peer without room would get the start of a snapshot again and again.
                logger.warning("The snapshot for %s did not arrive: %s", peer, sender.reason)
                self._end(peer, arrived=False)
            elif sender is not None and not sending.is_heard:
                self._next(sending, SnapshotSender.retry)
            sending.is_heard = False
        self._timer = None
        if self._sendings:
            self._timer = self._scheduler.call_later(self._settings.transfer_retry_ms, self._check_transfers)

    def stop_sending(self) -> None:
        """Cancel all transfers, because this node no longer leads."""
        for peer in list(self._sendings):
            self._end(peer, arrived=None)

    def _end(self, peer: str, *, arrived: bool | None) -> None:
        """End a transfer, and report it to the core unless `arrived` is None."""
        sending = self._sendings.pop(peer, None)
        if sending is None:
            return
        sender = sending.sender
        if sender is not None:
            self._scheduler.in_thread(THREAD, sender.cancel, lambda result: None)
        if arrived is not None:
            self._core.report_snapshot(peer, arrived=arrived)

    # --- Receiving ----------------------------------------------------------------------------------------------------

    def receive(self, peer: str, frame: tuple[Any, ...]) -> None:
        """Process a frame from another node's keeper. Raises :class:`BadMessage` if it is invalid."""
        kind, fields = frame[0], frame[1:]
        if kind == ACK:
            self._on_ack(peer, SnapshotAck(*_checked(fields, (int, int, str, str))))
            return
        if kind == ROOM:
            self._members.receive(peer, Report(*_checked(fields, (int, bool, bool)[: max(len(fields), 2)])))
            self._limit_store()
            return
        message: SnapshotBegin | SnapshotChunk
        if kind == BEGIN:
            request = from_wire(fields[0]) if fields else None
            if not isinstance(request, SnapshotRequest) or request.sender != peer:
                raise BadMessage(f"A snapshot from {peer} arrived without its request.")
            message = SnapshotBegin(*_checked(fields[1:], (int, int, int, str, int)))
            if (message.last_index, message.term) != (request.snapshot.index, request.snapshot.term):
                raise BadMessage(f"A snapshot from {peer} does not match its request.")
            self._requests = {message.transfer: request}
        else:
            message = SnapshotChunk(*_checked(fields, (int, int, bytes, int)))
        if self.is_installing or (self._core.is_full and self._has_received):
            return  # drop it; the sender retries
        receiver, applied = self._receiver, self._machine.applied_index

        def done(ack: SnapshotAck | Exception | None) -> None:
            if isinstance(ack, Exception):
                self._core.fail(ack)
            elif ack is not None:
                self._received(peer, ack)

        self._scheduler.in_thread(THREAD, lambda: receiver.step(message, applied), done)

    def _received(self, peer: str, ack: SnapshotAck) -> None:
        was_short, self._was_short = self._was_short, self.is_short_of_room
        if self._was_short and not was_short:
            logger.error("%s This node refuses entries until disk space is available.", ack.reason)
        request = self._requests.get(ack.transfer)
        if ack.state == DONE and request is not None and not self.is_installing:
            del self._requests[ack.transfer]
            latest = self._snapshots.latest
            if latest is not None and latest.last_index > request.snapshot.index:
                request = request._replace(snapshot=latest.meta)
            self._has_received = True
            self._core.step(request)
        self._links.send(peer, (ACK, *ack))


def _checked(fields: tuple[Any, ...], types: tuple[type, ...]) -> tuple[Any, ...]:
    if len(fields) != len(types) or any(type(field) is not kind for field, kind in zip(fields, types, strict=True)):
        raise BadMessage("A snapshot frame has unexpected fields.")
    return fields
