"""Snapshot files of a node's store: written, verified and made durable before they are used.

A snapshot replaces the log up to an index. It holds the store at that index (data, sessions, applied index, log clock),
and a header for the consensus core::

    file      magic line, a chunk with the header, chunks with the store's bytes, trailer
    chunk     length (u32), digest, data
    trailer   a length of 0, digest, the total of the store's bytes (u64)

Each digest also covers the previous one. So sender and receiver can verify the file without opening the store in it.

**Retention.** A node keeps the last two snapshots, and the journal since the older one. If the newer one is unreadable, the
older one and the journal lead to the same state. See :attr:`SnapshotStore.compactable_index`.
"""

import logging
import re
import struct
from collections.abc import Iterable, Iterator, Sequence
from hashlib import blake2b
from threading import Event
from typing import Final, NamedTuple

import msgpack

from django_keyspace._utils.checksum import crc32
from django_keyspace.exceptions import DamagedSnapshot, StorageError
from django_keyspace.node.io.disk import NEW_SUFFIX, Disk, DiskFile
from django_keyspace.node.raft.errors import BadMessage
from django_keyspace.node.raft.membership import Membership, membership_from_bytes
from django_keyspace.node.raft.messages import SnapshotMeta

logger = logging.getLogger("django_keyspace.node")

FOLDER: Final = "snapshots"
THREAD: Final = "snapshot"
"""The thread on which a running node creates, opens and removes its snapshots."""
KEPT: Final = 2
CHUNK_BYTES: Final = 256 * 1024
DAMAGED_SUFFIX: Final = ".damaged"

_MAGIC: Final = b"keyspace snapshot 1\n"
_LENGTH = struct.Struct("<I")
_TOTAL = struct.Struct("<Q")
_DIGEST_BYTES: Final = 16
_HEAD_BYTES_MAX: Final = 1024 * 1024
FILE_NAME: Final = re.compile(r"(\d{20})-(\d{20})\.snapshot")
"""The names sort by the snapshots' indexes."""


class Snapshot(NamedTuple):
    """The header of a snapshot.

    Attributes:
        last_index: the index of the last entry that it covers.
        term: that entry's term.
        membership: the members at that index.
        log_ms: the log clock at that index.
        cluster: the cluster's id.
    """

    last_index: int
    term: int
    membership: Membership
    log_ms: int = 0
    cluster: str = ""

    @property
    def meta(self) -> SnapshotMeta:
        """The snapshot as the consensus core describes it."""
        return SnapshotMeta(self.last_index, self.term, self.membership)

    @property
    def file_name(self) -> str:
        """The name of its file."""
        return f"{self.last_index:020d}-{self.term:020d}.snapshot"

    def pack(self) -> bytes:
        """Return the encoded header."""
        fields = (self.last_index, self.term, self.membership.to_bytes(), self.log_ms, self.cluster)
        packed: bytes = msgpack.packb(fields)
        return packed


def _unpack(data: bytes) -> Snapshot:
    try:
        last_index, term, membership, log_ms, cluster = msgpack.unpackb(data)
        return Snapshot(last_index, term, membership_from_bytes(membership), log_ms, cluster)
    except (ValueError, TypeError, BadMessage) as error:
        raise DamagedSnapshot(f"The header of a snapshot cannot be read: {error}.") from error


class SnapshotWriter:
    """Writes one snapshot in chunks, under a temporary name.

    Arguments:
        disk: the disk to write to.
        name: the file's final name.
        snapshot: its header.
        cancelled: once it is set, the next chunk raises :class:`StorageError`.
    Raises:
        NoSpace, DiskFailed: from the constructor or any method. After a method fails, call :meth:`abort`.
    """

    def __init__(self, disk: Disk, name: str, snapshot: Snapshot, cancelled: Event | None = None) -> None:
        """Create the temporary file, in place of any earlier one, and write the magic line and the header."""
        self._disk = disk
        self._cancelled = cancelled
        self._temporary = name + NEW_SUFFIX
        disk.remove(self._temporary)
        self._file = disk.create(self._temporary)
        # The length and the CRC-32 of the file so far, and the digest of the last chunk, which the next one covers.
        self._end = self._crc = 0
        self._digest = b""
        self._store_bytes = 0
        try:
            self._append(_MAGIC)
            self._append_chunk(snapshot.pack())
        except BaseException:
            self.abort()
            raise
        self._store_bytes = 0  # count only the store's bytes

    def write(self, data: bytes) -> None:
        """Add a piece of the store, of any size."""
        for begin in range(0, len(data), CHUNK_BYTES):
            _raise_if_cancelled(self._cancelled)
            self._append_chunk(data[begin : begin + CHUNK_BYTES])

    def finish(self) -> str:
        """Write the trailer, sync the file, and verify it by reading it back.

        Returns:
            The name of the file, which still has to be renamed.
        Raises:
            DamagedSnapshot: the file differs from what was written.
        """
        end_of_chunks = _LENGTH.pack(0)
        total = _TOTAL.pack(self._store_bytes)
        self._append(end_of_chunks + _digest(self._digest, total) + total)
        self._file.sync()
        self._file.close()
        with SnapshotReader(self._disk, self._temporary, self._cancelled) as reader:
            reader.require_crc(self._crc)
        return self._temporary

    def abort(self) -> None:
        """Discard the unfinished file."""
        self._file.close()
        self._disk.remove(self._temporary)

    def _append_chunk(self, data: bytes) -> None:
        if data:
            self._digest = _digest(self._digest, data)
            self._append(_LENGTH.pack(len(data)) + self._digest + data)
            self._store_bytes += len(data)

    def _append(self, data: bytes) -> None:
        self._file.write_at(self._end, data)
        self._end += len(data)
        self._crc = crc32(data, self._crc)


class SnapshotReader:
    """Iterates over the pieces of the store in a snapshot, and verifies each one.

    Arguments:
        disk: the disk to read from.
        name: the file.
        cancelled: once it is set, the next chunk raises :class:`StorageError`.
    Raises:
        DamagedSnapshot: the file is corrupt. Raised here or during iteration.
        DiskFailed: it cannot be read.

    Attributes:
        snapshot: the file's header.
    """

    def __init__(self, disk: Disk, name: str, cancelled: Event | None = None) -> None:
        """Open the file, and read and verify its header."""
        self._name = name
        self._cancelled = cancelled
        self._file: DiskFile = disk.open(name)
        self._offset = len(_MAGIC)
        self._digest = b""
        try:
            if self._file.read_at(0, len(_MAGIC)) != _MAGIC:
                raise self._damaged("it is not a snapshot file")
            header = self._read_chunk()
            if header is None:
                raise self._damaged("it has no header")
            self.snapshot = _unpack(header)
        except BaseException:
            self._file.close()
            raise

    def __enter__(self) -> SnapshotReader:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()

    def __iter__(self) -> Iterator[bytes]:
        total = 0
        while (data := self._read_chunk()) is not None:
            _raise_if_cancelled(self._cancelled)
            total += len(data)
            yield data
        # The trailer begins like a chunk, so its digest was already passed. One byte too many is requested, so that
        # data after the trailer fails the comparison.
        digest_offset = self._offset - _DIGEST_BYTES
        trailer = self._file.read_at(digest_offset, _DIGEST_BYTES + _TOTAL.size + 1)
        packed_total = _TOTAL.pack(total)
        if trailer != _digest(self._digest, packed_total) + packed_total:
            raise self._damaged("its end is missing or was changed")

    def require_crc(self, expected: int) -> None:
        """Verify the whole file by the CRC-32 of what was written, which costs far less than its digests."""
        crc = 0
        for offset in range(0, self._file.size, CHUNK_BYTES):
            _raise_if_cancelled(self._cancelled)
            crc = crc32(self._file.read_at(offset, CHUNK_BYTES), crc)
        if crc != expected:
            raise self._damaged("it differs from what was written")

    def _read_chunk(self) -> bytes | None:
        """Read and verify the next chunk, and return its data. Returns None at the trailer."""
        prefix_bytes = _LENGTH.size + _DIGEST_BYTES
        prefix = self._file.read_at(self._offset, prefix_bytes)
        if len(prefix) < prefix_bytes:
            raise self._damaged("it is cut off")
        (length,) = _LENGTH.unpack_from(prefix)
        self._offset += prefix_bytes
        if not length:
            return None
        if length > max(CHUNK_BYTES, _HEAD_BYTES_MAX):
            raise self._damaged(f"a chunk has the invalid size of {length:,} bytes")
        data = self._file.read_at(self._offset, length)
        digest = _digest(self._digest, data)
        if digest != prefix[_LENGTH.size :]:
            raise self._damaged(f"the chunk at byte {self._offset:,} was changed")
        self._digest = digest
        self._offset += length
        return data

    def _damaged(self, reason: str) -> DamagedSnapshot:
        return DamagedSnapshot(f"The snapshot {self._name} is damaged: {reason}. It is not used.")


def write_snapshot(
    disk: Disk, name: str, snapshot: Snapshot, pieces: Iterable[bytes], cancelled: Event | None = None
) -> str:
    """Write a snapshot from its pieces. See :class:`SnapshotWriter` for arguments and errors, and ``finish`` for the result."""
    writer = SnapshotWriter(disk, name, snapshot, cancelled)
    try:
        for piece in pieces:
            writer.write(piece)
        return writer.finish()
    except BaseException:
        writer.abort()
        raise


def _raise_if_cancelled(cancelled: Event | None) -> None:
    if cancelled is not None and cancelled.is_set():
        raise StorageError("The work on a snapshot was cancelled, because the node is stopping.")


def _digest(previous: bytes, data: bytes) -> bytes:
    return blake2b(data, digest_size=_DIGEST_BYTES, key=previous).digest()


class SnapshotStore:
    """The snapshots of a node.

    Arguments:
        disk: the node's disk.
        folder: their folder on it.

    Attributes:
        kept: the existing snapshots, oldest first.
        cancelled: a stopping node sets it to end all passes over snapshots.
    """

    def __init__(self, disk: Disk, folder: str = FOLDER) -> None:
        """Create the folder if necessary, remove unfinished files, and read the header of each snapshot."""
        self.disk = disk
        self.folder = folder
        self.kept: list[Snapshot] = []
        self.cancelled = Event()
        # The index of the snapshot that keep_newest() has last left. The journal is not needed up to there.
        self._superfluous_index = 0
        disk.make_folder(folder)
        disk.sync_folder()
        for name in disk.list(folder):
            if name.endswith(NEW_SUFFIX):
                disk.remove(self.path(name))
            elif FILE_NAME.fullmatch(name):
                self._load_file(name)
        disk.sync_folder(folder)

    def _load_file(self, name: str) -> None:
        """Add a file to :attr:`kept` if its header is intact and matches its name. Otherwise set it aside."""
        try:
            with SnapshotReader(self.disk, self.path(name)) as reader:
                if reader.snapshot.file_name != name:
                    raise DamagedSnapshot(f"The snapshot {name} has the header of {reader.snapshot.file_name}.")
                self.kept.append(reader.snapshot)
        except DamagedSnapshot as error:
            self._set_aside(name, error)

    def path(self, name: str) -> str:
        """Return the name on the disk of a file in the snapshot folder."""
        return f"{self.folder}/{name}"

    @property
    def latest(self) -> Snapshot | None:
        """The newest snapshot, or None."""
        return self.kept[-1] if self.kept else None

    @property
    def compactable_index(self) -> int:
        """The index up to which the journal may be compacted: the older snapshot's, or the one left by :meth:`keep_newest`."""
        return max(self.kept[-KEPT].last_index if len(self.kept) >= KEPT else 0, self._superfluous_index)

    def build(self, snapshot: Snapshot, pieces: Iterable[bytes]) -> None:
        """Make a snapshot. May run on a thread of its own, while the store is used.

        Arguments:
            snapshot: its header.
            pieces: the bytes of the store at that index.
        Raises:
            NoSpace, DiskFailed, DamagedSnapshot: no snapshot was made. Earlier ones are kept.
        """
        self.adopt(write_snapshot(self.disk, self.path(snapshot.file_name), snapshot, pieces, self.cancelled), snapshot)

    def writer(self, snapshot: Snapshot) -> SnapshotWriter:
        """Like :meth:`build`, in steps: call ``write`` and ``finish``, then :meth:`adopt` with the result."""
        return SnapshotWriter(self.disk, self.path(snapshot.file_name), snapshot, self.cancelled)

    def adopt(self, temporary: str, snapshot: Snapshot) -> None:
        """Add a complete, verified and synced file, and remove the snapshots that are no longer kept.

        ``temporary`` is the file's present name. The file is discarded unless it is newer than all kept snapshots.
        """
        if self.kept and snapshot.last_index <= self.kept[-1].last_index:
            self.disk.remove(temporary)
            return
        self.disk.rename(temporary, self.path(snapshot.file_name))
        self.disk.sync_folder(self.folder)
        self.kept.append(snapshot)
        while len(self.kept) > KEPT:
            self.disk.remove(self.path(self.kept.pop(0).file_name))
        self.disk.sync_folder(self.folder)

    def size_of(self, snapshots: Sequence[Snapshot]) -> int:
        """Return the total file size of some kept snapshots."""
        size_bytes = 0
        for snapshot in snapshots:
            file = self.open_file(snapshot)
            size_bytes += file.size
            file.close()
        return size_bytes

    def keep_newest(self) -> None:
        """Remove all but the newest snapshot, to free their space and let the journal be compacted further."""
        if self.kept:
            while len(self.kept) > 1:
                self.disk.remove(self.path(self.kept.pop(0).file_name))
            self.disk.sync_folder(self.folder)
            self._superfluous_index = self.kept[0].last_index

    def reader(self, snapshot: Snapshot) -> SnapshotReader:
        """Return a reader for a snapshot, to be used as a context manager."""
        return SnapshotReader(self.disk, self.path(snapshot.file_name), self.cancelled)

    def open_file(self, snapshot: Snapshot) -> DiskFile:
        """Open a snapshot's file for sending. It stays readable if the snapshot is removed meanwhile."""
        return self.disk.open(self.path(snapshot.file_name))

    def newest_sound(self) -> Snapshot | None:
        """Verify the newest snapshot. If it is damaged, set it aside and try the previous one.

        Returns:
            The newest intact snapshot; None if there is none.
        """
        while self.kept:
            snapshot = self.kept[-1]
            try:
                with self.reader(snapshot) as reader:
                    # Reading a chunk verifies it.
                    for _ in reader:
                        pass
                return snapshot
            except DamagedSnapshot as error:
                self.kept.pop()
                self._set_aside(snapshot.file_name, error)
        return None

    def _set_aside(self, name: str, error: DamagedSnapshot) -> None:
        """Log the error, and rename a damaged file so that it is no longer taken for a snapshot."""
        logger.error("%s The file is kept as %s%s.", error, name, DAMAGED_SUFFIX)
        self.disk.rename(self.path(name), self.path(name + DAMAGED_SUFFIX))
        self.disk.sync_folder(self.folder)
