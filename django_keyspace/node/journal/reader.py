"""The durable part of the log, read on the loop's thread while the disk thread writes."""

from __future__ import annotations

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
FEW_TIMES: Final = 8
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

    def changes_behind(self, index: int) -> list[int]:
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
        """See :meth:`Journal.entries`."""
        found: list[Entry] = []
        with self._lock:
            if not self.index.start <= low <= high <= self.index.last:
                here = f"{self.index.start} to {self.index.last}"
                require(False, f"Entries {low} to {high} were requested, but the journal holds {here}.")
            at = low
            room = bytes_max
            while at <= high:
                entry = self._cache.get(at)
                run = [entry] if entry is not None else self._read_run(at, high, room)
                for entry in run:
                    room -= entry.size_bytes
                    if room < 0 and found:
                        return found
                    found.append(entry)
                at += len(run)
        return found

    def show(self, entries: Sequence[Entry], segment: int, offsets: Sequence[int]) -> None:
        """Publish consecutive entries that have become durable. They replace the log from the first one's index on.

        Arguments:
            entries: at least one entry.
            segment: the number of their file.
            offsets: the offset of each in that file.
        """
        index = self.index
        cache = self._cache
        first = entries[0].index
        with self._lock:
            for gone in range(first, index.last + 1):
                self._uncache(gone)
            index.put_run(entries, segment, offsets)
            for entry in entries:
                cache[entry.index] = entry
            self._cache_bytes += size_of(entries)
            while len(cache) > 1 and self._cache_bytes > self._cache_bytes_max * self._patience():
                self._uncache(next(iter(cache)))

    def forget(self, index: int) -> None:
        """Drop the entries up to ``index``."""
        with self._lock:
            if index > self.index.base_index:
                for gone in range(self.index.start, index + 1):
                    self._uncache(gone)
                self.index.forget(index, self.index.term(index))

    def reset(self, index: int, term: int) -> None:
        """Drop all entries. The log restarts after (index, term)."""
        with self._lock:
            self._cache.clear()
            self._cache_bytes = 0
            self.index.reset(index, term)

    def _patience(self) -> int:
        return FEW_TIMES if len(self._cache) <= FEW_ENTRIES else 1

    def _uncache(self, index: int) -> None:
        entry = self._cache.pop(index, None)
        if entry is not None:
            self._cache_bytes -= entry.size_bytes

    def _read_run(self, low: int, high: int, room: int) -> list[Entry]:
        """Read consecutive entries from one file: at least one, and about ``room`` bytes at most."""
        first = position = self.index.position(low)
        at = low
        while True:
            room -= position.data_bytes + ENTRY_OVERHEAD_BYTES
            last = position
            if room <= 0 or at == high or at + 1 in self._cache:
                break
            position = self.index.position(at + 1)
            if position.segment != first.segment:
                break
            at += 1
        size = last.offset + record_size(last.body_bytes) - first.offset
        data = self._segments.file(first.segment).read_at(first.offset, size)
        return [self._decode(data, index, first) for index in range(low, at + 1)]

    def _decode(self, data: bytes, index: int, first: RecordPosition) -> Entry:
        position = self.index.position(index)
        try:
            body = record_at(data, position.offset - first.offset, Kind.ENTRY).body
            at, term, kind = ENTRY_HEAD.unpack_from(body)
            if (at, term) != (index, self.index.term(index)):
                raise BrokenRecord("the record holds another entry", may_be_torn=False)
        except BrokenRecord as broken:
            raise DamagedJournal(
                f"Entry {index} at byte {position.offset:,} of {self._segments.name(position.segment)} cannot be read: "
                f"{broken.reason}. The data on disk is corrupt, so the node stops. Restart it to see how it can "
                "rejoin."
            ) from broken
        return Entry(at, term, kind, body[ENTRY_HEAD.size :])
