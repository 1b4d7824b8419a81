"""The durable part of the log, read on the loop's thread while the disk thread writes."""

from collections.abc import Sequence
from threading import Lock
from typing import Final

from django_keyspace.exceptions import DamagedJournal
from django_keyspace.node.journal.index import LogIndex, RecordPosition
from django_keyspace.node.journal.records import ENTRY_HEAD, BrokenRecord, Kind, record_at, record_size
from django_keyspace.node.journal.segments import Segments
from django_keyspace.node.raft.errors import require
from django_keyspace.node.raft.messages import ENTRY_OVERHEAD_BYTES, Entry, size_of

CACHE_BYTES: Final = 16 * 1024 * 1024
"""The size of the cache of the newest entries, which are about to be sent and applied."""
FEW_ENTRIES: Final = 4
FEW_ENTRIES_FACTOR: Final = 8
"""The last few entries may use this multiple of the cache size, because rereading a large entry would block the loop."""


class StoredLog:
    """Durable entries: the newest from memory, others from their files.

    No method waits for a write or a sync: the lock is held for work in memory and for reading files.

    Arguments:
        segments: the files.
        index: the positions of the entries.
        cache_bytes_max: how much of the newest entries to keep in memory.

    Attributes:
        index: the same index. From now on, only this class may change it.
    """

    def __init__(self, segments: Segments, index: LogIndex, cache_bytes_max: int = CACHE_BYTES) -> None:
        self.index = index
        self._segments = segments
        self._lock = Lock()
        self._cache: dict[int, Entry] = {}
        self._cache_bytes = 0
        self._cache_bytes_max = cache_bytes_max

    @property
    def first_index(self) -> int:
        """The oldest index that is kept. Needs no lock: only the reading thread and a snapshot's installation change it."""
        return self.index.base_index + 1

    def bounds(self) -> tuple[int, int, int]:
        """Return the base's index and term, and the last index."""
        with self._lock:
            return self.index.base_index, self.index.base_term, self.index.last

    def changes_after(self, index: int) -> list[int]:
        """Return the indexes of the membership entries after ``index``."""
        with self._lock:
            return [change for change in self.index.changes if change > index]

    def bytes_between(self, low: int, high: int) -> int:
        """See :meth:`LogIndex.bytes_between`."""
        with self._lock:
            return self.index.bytes_between(low, high)

    def term(self, index: int) -> int:
        """The term of an entry, or of the base."""
        with self._lock:
            return self.index.term(index)

    def entries(self, low: int, high: int, bytes_max: int) -> list[Entry]:
        """Return the entries from ``low`` to ``high`` inclusive, from the cache or else from their files.

        The result ends before the entry that would exceed ``bytes_max``, but has at least one. See
        :meth:`Journal.entries` for the errors.
        """
        entries: list[Entry] = []
        with self._lock:
            if not self.index.start <= low <= high <= self.index.last:
                held_range = f"{self.index.start} to {self.index.last}"
                require(False, f"Entries {low} to {high} were requested, but the journal holds {held_range}.")
            next_index = low
            room_bytes = bytes_max
            while next_index <= high:
                entry = self._cache.get(next_index)
                run = [entry] if entry is not None else self._read_run(next_index, high, room_bytes)
                for entry in run:
                    room_bytes -= entry.size_bytes
                    if room_bytes < 0 and entries:
                        return entries
                    entries.append(entry)
                next_index += len(run)
        return entries

    def publish(self, entries: Sequence[Entry], segment: int, offsets: Sequence[int]) -> None:
        """Publish consecutive entries that have become durable. They replace the log from the first one's index on.

        Arguments:
            entries: at least one entry.
            segment: the number of their file.
            offsets: the offset of each in that file.
        """
        index = self.index
        cache = self._cache
        first_index = entries[0].index
        with self._lock:
            for replaced_index in range(first_index, index.last + 1):
                self._uncache(replaced_index)
            index.put_run(entries, segment, offsets)
            for entry in entries:
                cache[entry.index] = entry
            self._cache_bytes += size_of(entries)
            # Evict the oldest entries, but never the newest. While the cache has only a few, they may exceed its size.
            while len(cache) > 1 and self._cache_bytes > self._cache_bytes_max * self._cache_limit_factor():
                self._uncache(next(iter(cache)))

    def forget(self, index: int) -> None:
        """Drop the entries up to ``index``."""
        with self._lock:
            if index > self.index.base_index:
                for forgotten_index in range(self.index.start, index + 1):
                    self._uncache(forgotten_index)
                self.index.forget(index, self.index.term(index))

    def reset(self, index: int, term: int) -> None:
        """Drop all entries. The log restarts after (index, term)."""
        with self._lock:
            self._cache.clear()
            self._cache_bytes = 0
            self.index.reset(index, term)

    def _cache_limit_factor(self) -> int:
        """Return the multiple of its size that the cache may use now. A few large entries may exceed the size."""
        return FEW_ENTRIES_FACTOR if len(self._cache) <= FEW_ENTRIES else 1

    def _uncache(self, index: int) -> None:
        entry = self._cache.pop(index, None)
        if entry is not None:
            self._cache_bytes -= entry.size_bytes

    def _read_run(self, low: int, high: int, room_bytes: int) -> list[Entry]:
        """Read consecutive entries from index ``low`` on, with a single read from one segment. Call it under the lock.

        The run has at least one entry. It ends at index ``high``, at the end of the segment, before a cached entry, or
        with the entry that uses up ``room_bytes``.
        """
        first_position = position = self.index.position(low)
        last_index = low
        while True:
            room_bytes -= position.data_bytes + ENTRY_OVERHEAD_BYTES
            last_position = position
            if room_bytes <= 0 or last_index == high or last_index + 1 in self._cache:
                break
            position = self.index.position(last_index + 1)
            if position.segment != first_position.segment:
                break
            last_index += 1
        size_bytes = last_position.offset + record_size(last_position.body_bytes) - first_position.offset
        data = self._segments.file(first_position.segment).read_at(first_position.offset, size_bytes)
        return [self._decode(data, index, first_position) for index in range(low, last_index + 1)]

    def _decode(self, data: bytes, index: int, first_position: RecordPosition) -> Entry:
        """Verify and return the entry with this index. ``data`` is a part of its segment, from ``first_position`` on.

        Raises:
            DamagedJournal: the record is corrupt, or holds another entry than the index expects.
        """
        position = self.index.position(index)
        try:
            body = record_at(data, position.offset - first_position.offset, Kind.ENTRY).body
            stored_index, term, kind = ENTRY_HEAD.unpack_from(body)
            if (stored_index, term) != (index, self.index.term(index)):
                raise BrokenRecord("the record holds another entry", may_be_torn=False)
        except BrokenRecord as broken:
            raise DamagedJournal(
                f"Entry {index} at byte {position.offset:,} of {self._segments.name(position.segment)} cannot be read: "
                f"{broken.reason}. The data on disk is corrupt, so the node stops. Restart it to see how it can "
                "rejoin."
            ) from broken
        return Entry(stored_index, term, kind, body[ENTRY_HEAD.size :])
