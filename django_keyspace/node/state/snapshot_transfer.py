"""Sends a snapshot to a peer in chunks, with a window. Sans-IO.

The file is sent unchanged. The receiver asks for the next offset, which acknowledges everything before it. The sender keeps a
window of bytes in flight, and resends from that offset after a silence. The receiver syncs and verifies the whole file before
it reports success.

Messages are named tuples of plain values; the links between nodes carry them.
"""

from contextlib import suppress
from typing import Final, NamedTuple

from django_keyspace._utils.checksum import crc32
from django_keyspace.exceptions import DamagedSnapshot, NoSpace
from django_keyspace.node.io.disk import NEW_SUFFIX, DiskFile
from django_keyspace.node.state.snapshot_files import Snapshot, SnapshotReader, SnapshotStore

CHUNK_BYTES: Final = 256 * 1024
WINDOW_BYTES: Final = 2 * 1024 * 1024
RETRIES_MAX: Final = 20
"""A transfer fails after this many retries without progress."""
SIZE_BYTES_MAX: Final = 2**50

MORE: Final = "more"
DONE: Final = "done"
REFUSED: Final = "refused"


class SnapshotBegin(NamedTuple):
    """Leader to follower, before the first chunk: which snapshot, and how large its file is."""

    transfer: int
    last_index: int
    term: int
    cluster: str
    size_bytes: int


class SnapshotChunk(NamedTuple):
    """Leader to follower: bytes of the file, and their CRC-32."""

    transfer: int
    offset: int
    data: bytes
    crc: int


class SnapshotAck(NamedTuple):
    """Follower to leader.

    Attributes:
        transfer: the transfer's number.
        offset: the next byte that is needed; everything before it has arrived.
        state: :data:`MORE`, :data:`DONE` once the file is complete and durable, or :data:`REFUSED`.
        reason: why it was refused.
    """

    transfer: int
    offset: int
    state: str
    reason: str = ""


class SnapshotSender:
    """One transfer, on the leader's side.

    Arguments:
        snapshots: the leader's snapshots.
        snapshot: the one to be sent.
        transfer: a number that grows with each transfer to this peer, even across leaders, since its upper half is the
            term.
        chunk_bytes: bytes in one message.
        window_bytes: bytes that may be in flight.
        retries_max: how often :meth:`retry` may be called without progress.
    Raises:
        DiskFailed: the file cannot be read, here or in :meth:`messages`.

    Attributes:
        state: :data:`MORE` during the transfer, then :data:`DONE` or :data:`REFUSED`.
        reason: why it was refused.
        acknowledged: bytes that the peer has.
    """

    def __init__(
        self,
        snapshots: SnapshotStore,
        snapshot: Snapshot,
        transfer: int,
        *,
        chunk_bytes: int = CHUNK_BYTES,
        window_bytes: int = WINDOW_BYTES,
        retries_max: int = RETRIES_MAX,
    ) -> None:
        self.snapshot = snapshot
        self.transfer = transfer
        self.state = MORE
        self.reason = ""
        self.acknowledged = 0
        self._file: DiskFile = snapshots.open_file(snapshot)
        self._size = self._file.size
        self._chunk_bytes = chunk_bytes
        self._window_bytes = max(window_bytes, chunk_bytes)
        self._retries_max = retries_max
        self._retries = 0
        self._sent_bytes = -1  # bytes sent; -1 until SnapshotBegin is sent

    def messages(self) -> list[SnapshotBegin | SnapshotChunk]:
        """Return the messages that may be sent now, reading at most one window from the file.

        The first call, and the first after :meth:`retry`, announces the snapshot and starts at the acknowledged offset.
        """
        messages: list[SnapshotBegin | SnapshotChunk] = []
        if self.state != MORE:
            return messages
        if self._sent_bytes < 0:
            last_index, term = self.snapshot.last_index, self.snapshot.term
            messages.append(SnapshotBegin(self.transfer, last_index, term, self.snapshot.cluster, self._size))
            self._sent_bytes = self.acknowledged
        while (
            self._sent_bytes < self._size
            and self._sent_bytes + self._chunk_bytes <= self.acknowledged + self._window_bytes
        ):
            data = self._file.read_at(self._sent_bytes, min(self._chunk_bytes, self._size - self._sent_bytes))
            messages.append(SnapshotChunk(self.transfer, self._sent_bytes, data, crc32(data)))
            self._sent_bytes += len(data)
        return messages

    def step(self, ack: SnapshotAck) -> None:
        """Process an acknowledgement: move the window on, or end the transfer. Those of other transfers are ignored."""
        if ack.transfer != self.transfer or self.state != MORE:
            return
        if ack.state == MORE:
            if self.acknowledged < ack.offset <= self._size:
                self.acknowledged = ack.offset
                self._sent_bytes = max(self._sent_bytes, ack.offset)
                self._retries = 0
            elif self._retries and self.acknowledged and not ack.offset:  # the peer has restarted, and lost its part
                self.acknowledged = self._sent_bytes = 0
            return
        self._end(DONE if ack.state == DONE else REFUSED, ack.reason)

    def retry(self, *, is_busy: bool = False) -> None:
        """Resend the unacknowledged data after a silence. If the peer is known to be busy, the attempt does not count."""
        if not is_busy:
            self._retries += 1
        if self._retries > self._retries_max:
            self._end(REFUSED, f"the peer accepted no data in {self._retries_max} attempts")
        # The next call of messages() starts again with SnapshotBegin.
        self._sent_bytes = -1

    def cancel(self) -> None:
        """Cancel the transfer, because the peer is gone or this node is no longer the leader."""
        self._end(REFUSED, "the transfer was cancelled")

    def _end(self, state: str, reason: str) -> None:
        if self.state == MORE:
            self.state = state
            self.reason = reason
            self._file.close()


class SnapshotReceiver:
    """The follower's side: at most one transfer at a time.

    Arguments:
        snapshots: the follower's snapshots; a completed transfer becomes the newest.
        cluster: this node's cluster.

    A completed transfer refers to the newest kept snapshot, which may be later than the one announced. If the node has already
    applied the announced one, there may be no file.

    Attributes:
        short_at: the applied index at which a snapshot was refused for lack of room; None if the last one had room.
    """

    def __init__(self, snapshots: SnapshotStore, cluster: str = "") -> None:
        self._snapshots = snapshots
        self._cluster = cluster
        # The announcement of the transfer in progress.
        self._begin: SnapshotBegin | None = None
        self._file_name = ""
        self._file: DiskFile | None = None
        self._offset = 0
        self._newest_transfer = 0
        # The reply that ended the last transfer, kept in case the sender asks again.
        self._final_ack: SnapshotAck | None = None
        self.short_at: int | None = None

    def step(self, message: SnapshotBegin | SnapshotChunk, applied_index: int) -> SnapshotAck | None:
        """Process a message from the sender.

        Arguments:
            message: the received message.
            applied_index: this node's applied index. A snapshot that is not newer counts as received, without its file.
        Returns:
            The reply, or None if the message is ignored.
        Raises:
            DiskFailed: the process must exit.
        """
        if self._final_ack is not None and message.transfer == self._final_ack.transfer:
            return self._final_ack  # the transfer has ended, but the final reply was lost
        try:
            if isinstance(message, SnapshotBegin):
                return self._on_begin(message, applied_index)
            return self._on_chunk(message)
        except NoSpace as error:
            self.short_at = applied_index
            return self._refuse(message.transfer, str(error))

    def cancel(self) -> None:
        """Cancel the current transfer, and remove its partial file."""
        if self._file is not None:
            self._file.close()
            # A copy-on-write disk may have no room even for this. The next transfer or start removes the file then.
            with suppress(NoSpace):
                self._snapshots.disk.remove(self._file_name)
        self._begin = self._file = None

    def _on_begin(self, begin: SnapshotBegin, applied_index: int) -> SnapshotAck | None:
        """Handle the announcement of a snapshot, and return the reply, or None to ignore it.

        The transfer is refused, is reported as done at once if this node does not need the file, or starts at offset 0
        in place of any earlier one. Raises :class:`NoSpace` if the snapshot could not be installed for lack of room.
        """
        # The sender repeats the announcement when it retries. Tell it where to continue.
        if begin == self._begin:
            return self._ask_for_more()
        if begin.transfer < self._newest_transfer:
            return None  # a delayed message of a superseded transfer
        self._newest_transfer = begin.transfer
        if self._cluster and begin.cluster != self._cluster:
            return self._refuse(
                begin.transfer, f"it belongs to cluster {begin.cluster!r:.80}, and this node to {self._cluster!r:.80}"
            )
        if begin.last_index <= applied_index:
            # This node has the data, so the leader has missed its answer to an earlier transfer. Report success,
            # because only then does the core tell the leader again how far this node's log reaches.
            self._final_ack = SnapshotAck(begin.transfer, begin.size_bytes, DONE)
            return self._final_ack
        if self._has_snapshot_up_to(begin.last_index):
            # An earlier leader sent a snapshot that was never installed. It covers the offered one.
            self.cancel()
            # The store still has to be built from that file.
            self._require_room(begin.size_bytes)
            self._final_ack = SnapshotAck(begin.transfer, begin.size_bytes, DONE)
            return self._final_ack
        if not 0 < begin.size_bytes <= SIZE_BYTES_MAX:
            return self._refuse(begin.transfer, f"its size of {begin.size_bytes} bytes is invalid")
        disk = self._snapshots.disk
        self.cancel()
        self._file_name = self._snapshots.path(f"received{NEW_SUFFIX}")
        disk.remove(self._file_name)  # first, since a file that an earlier transfer left may take the room for this one
        self._require_room_to_install(begin.size_bytes)
        self._file = disk.create(self._file_name)
        self._begin = begin
        self._offset = 0
        return self._ask_for_more()

    def _has_snapshot_up_to(self, index: int) -> bool:
        """Return whether an intact snapshot on this node includes an entry."""
        latest = self._snapshots.latest
        if latest is None or latest.last_index < index:
            return False  # this saves reading the whole file
        intact = self._snapshots.newest_sound()
        return intact is not None and intact.last_index >= index

    def _require_room(self, size_bytes: int) -> None:
        """Raise :class:`NoSpace` unless the disk has ``size_bytes`` free for a snapshot's file or its store."""
        if size_bytes > self._snapshots.disk.free_bytes():
            raise NoSpace(f"There is no room for the {size_bytes:,} bytes that a snapshot and its store need.")
        self.short_at = None

    def _require_room_to_install(self, size_bytes: int) -> None:
        """Raise :class:`NoSpace` unless there is room for a snapshot's file and for a store of the same size.

        On a nearly full disk, the older local snapshot is removed now. The newest can go once the file has arrived, so
        its space counts towards the store.
        """
        snapshots = self._snapshots
        if 2 * size_bytes > snapshots.disk.free_bytes():
            snapshots.keep_newest()
            self._require_room(max(size_bytes, 2 * size_bytes - snapshots.size_of(snapshots.kept)))
        self.short_at = None

    def _on_chunk(self, chunk: SnapshotChunk) -> SnapshotAck | None:
        """Write a chunk of the current transfer, and return the reply. Chunks of other transfers are ignored (None).

        A chunk that is out of order or corrupt is dropped, and the reply asks for the missing offset again.
        """
        begin = self._begin
        file = self._file
        if begin is None or file is None or chunk.transfer != begin.transfer:
            return None
        is_next_chunk = chunk.offset == self._offset and 0 < len(chunk.data) <= begin.size_bytes - self._offset
        if not is_next_chunk or crc32(chunk.data) != chunk.crc:
            return self._ask_for_more()
        file.write_at(self._offset, chunk.data)
        self._offset += len(chunk.data)
        return self._ask_for_more() if self._offset < begin.size_bytes else self._finish(begin, file)

    def _finish(self, begin: SnapshotBegin, file: DiskFile) -> SnapshotAck:
        """Sync the received file, verify it by reading it back, and add it to the node's snapshots.

        Returns the final reply, which is a refusal if the file is damaged or is not the announced snapshot.
        """
        file.sync()
        try:
            with SnapshotReader(self._snapshots.disk, self._file_name, self._snapshots.cancelled) as reader:
                # Reading a chunk verifies it.
                for _ in reader:
                    pass
                snapshot = reader.snapshot
            if (snapshot.last_index, snapshot.term, snapshot.cluster) != (begin.last_index, begin.term, begin.cluster):
                raise DamagedSnapshot(
                    f"The snapshot has index {snapshot.last_index} and term {snapshot.term}, not what was announced."
                )
        except DamagedSnapshot as error:
            return self._refuse(begin.transfer, str(error))
        file.close()
        self._begin = self._file = None
        self._snapshots.adopt(self._file_name, snapshot)
        # Make room for the store that will be built from this snapshot.
        if begin.size_bytes > self._snapshots.disk.free_bytes():
            self._snapshots.keep_newest()  # safe: after a crash, the store can be built from the new one
        self._final_ack = SnapshotAck(begin.transfer, self._offset, DONE)
        return self._final_ack

    def _ask_for_more(self) -> SnapshotAck:
        transfer = self._begin.transfer if self._begin is not None else 0
        return SnapshotAck(transfer, self._offset, MORE)

    def _refuse(self, transfer: int, reason: str) -> SnapshotAck:
        if self._begin is not None and self._begin.transfer == transfer:
            self.cancel()
        self._final_ack = SnapshotAck(transfer, 0, REFUSED, reason)
        return self._final_ack
