"""The tail file, in which a voter holds the entries that its journal does not have yet.

The file is never synced while it is in use. So it outlives a killed process, but means nothing after a reboot. It is
preallocated, and has two halves that are written in turn, each from its beginning. A record is::

    checksum (4 bytes)   length of the data (4)   index (8)   term (8)   kind (1)   data

The checksum starts from a random *seed*, so that bytes inside an old value cannot pass for a record.
"""

from collections.abc import Iterator, Sequence
from struct import Struct
from typing import Final
from zlib import crc32

from django_keyspace.node.io.disk import DiskFile
from django_keyspace.node.raft.messages import Entry

SEED_BITS: Final = 32
_CHECKSUM: Final = Struct("<I")
_HEAD: Final = Struct("<IQQB")
_FRAMING_BYTES: Final = _CHECKSUM.size + _HEAD.size


class Tail:
    """Writes a new tail file.

    Arguments:
        file: the open file.
        size_bytes: its size.
        seed: the start of each checksum.

    Attributes:
        last_term, last_index: the last entry that was written; 0 if there is none.
    """

    def __init__(self, file: DiskFile, size_bytes: int, seed: int) -> None:
        self._file = file
        self._half_bytes = size_bytes // 2
        self._seed = seed
        self._offset = 0
        self._half_end_offset = self._half_bytes
        # The term and index of the last entry in the half that is not being written.
        self._other_half_end = (0, 0)
        self.last_term = 0
        self.last_index = 0

    def append(self, entries: Sequence[Entry], synced_index: int) -> bool:
        """Write consecutive entries with one system call. Returns False, and writes nothing, if they find no room.

        Arguments:
            entries: entries of one term.
            synced_index: the end of the synced journal, which is in that term too.
        Raises:
            NoSpace, DiskFailed: the write failed. The earlier records are intact.
        """
        last = entries[-1]
        size_bytes = 0
        for entry in entries:
            size_bytes += _FRAMING_BYTES + len(entry.data)
        if self._offset + size_bytes > self._half_end_offset:
            if size_bytes > self._half_bytes or self._other_half_end > (last.term, synced_index):
                return False
            self._turn_to_other_half()
        parts: list[bytes] = []
        for index, term, kind, data in entries:
            record = _HEAD.pack(len(data), index, term, kind) + data
            parts += (_CHECKSUM.pack(crc32(record, self._seed)), record)
        self._file.write_unsynced(self._offset, b"".join(parts))
        self._offset += size_bytes
        self.last_term = last.term
        self.last_index = last.index
        return True

    def _turn_to_other_half(self) -> None:
        self._other_half_end = (self.last_term, self.last_index)
        self._offset = self._half_end_offset % (2 * self._half_bytes)
        self._half_end_offset = self._offset + self._half_bytes

    def close(self) -> None:
        """Close the file."""
        self._file.close()


def entries_after(content: bytes, seed: int, last_index: int, last_term: int) -> list[Entry]:
    """Return the entries in a tail file's content that continue a log, within the term of that log's last entry."""
    half_bytes = len(content) // 2
    by_index = {
        entry.index: entry
        for half in (content[:half_bytes], content[half_bytes:])
        for entry in _entries_in(half, seed)
        if entry.term == last_term
    }
    entries: list[Entry] = []
    while (entry := by_index.get(last_index + len(entries) + 1)) is not None:
        entries.append(entry)
    return entries


def _entries_in(half: bytes, seed: int) -> Iterator[Entry]:
    """Yield the entries of a half, up to the first invalid record."""
    offset = 0
    while (data_offset := offset + _FRAMING_BYTES) <= len(half):
        (checksum,) = _CHECKSUM.unpack_from(half, offset)
        head_offset = offset + _CHECKSUM.size
        data_bytes, index, term, kind = _HEAD.unpack_from(half, head_offset)
        offset = data_offset + data_bytes
        if crc32(half[head_offset:offset], seed) != checksum:
            return
        yield Entry(index, term, kind, half[data_offset:offset])
