"""An in-memory index of the log: the position of each entry on disk, in twenty bytes per entry."""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import NamedTuple

from django_keyspace.node.journal.records import ENTRY_HEAD
from django_keyspace.node.raft.errors import require
from django_keyspace.node.raft.messages import CHANGE, Entry

_OFFSET_BITS = 32


class RecordPosition(NamedTuple):
    """The position of an entry's record: its segment, its offset in that segment, and the size of its body."""

    segment: int
    offset: int
    body_bytes: int

    @property
    def data_bytes(self) -> int:
        """Bytes of the entry's data."""
        return self.body_bytes - ENTRY_HEAD.size


class LogIndex:
    """The terms and positions of the log's entries, without their data.

    They are kept in three parallel arrays, whose first items belong to the entry at index ``start``. A position is one
    integer, with the segment's number above the offset's bits.

    Attributes:
        base_index: entries up to this index have been compacted into a snapshot.
        base_term: its term.
        start: index of the first entry. One more than ``base_index``, except while a journal is being read.
        changes: the indexes of entries that change the membership, in order.
    """

    def __init__(self, base_index: int = 0, base_term: int = 0, start: int | None = None) -> None:
        self.base_index = base_index
        self.base_term = base_term
        self.start = base_index + 1 if start is None else start
        self.changes: list[int] = []
        self._terms = array("Q")
        self._positions = array("Q")
        self._body_bytes = array("I")

    @property
    def last(self) -> int:
        """Index of the last entry; one less than :attr:`start` if there is none."""
        return self.start + len(self._terms) - 1

    def term(self, index: int) -> int:
        """The term of an entry, or of the base."""
        if index == self.base_index:
            return self.base_term
        slot = index - self.start
        if not 0 <= slot < len(self._terms):
            require(False, f"Entry {index} was requested, but the journal holds {self.start} to {self.last}.")
        return self._terms[slot]

    def position(self, index: int) -> RecordPosition:
        """Return the position of an entry."""
        slot = index - self.start
        position = self._positions[slot]
        return RecordPosition(position >> _OFFSET_BITS, position & (1 << _OFFSET_BITS) - 1, self._body_bytes[slot])

    def bytes_between(self, low: int, high: int) -> int:
        """Return the size of the entries that are kept after index ``low``, up to and including ``high``."""
        # An index before the first entry would give a negative position, which counts from the end.
        begin = max(low + 1 - self.start, 0)
        end = max(high + 1 - self.start, 0)
        return sum(self._body_bytes[begin:end])

    def put(self, index: int, term: int, kind: int, position: RecordPosition) -> None:
        """Add an entry, replacing the log from its index on."""
        if index <= self.last:
            self._truncate_from(index)
        self._terms.append(term)
        self._positions.append(position.segment << _OFFSET_BITS | position.offset)
        self._body_bytes.append(position.body_bytes)
        if kind == CHANGE:
            self.changes.append(index)

    def put_run(self, entries: Sequence[Entry], segment: int, offsets: Sequence[int]) -> None:
        """Like :meth:`put`, for consecutive entries in one segment. ``offsets`` has the offset of each one's record."""
        first_index = entries[0].index
        if first_index <= self.last:
            self._truncate_from(first_index)
        for (index, term, kind, data), offset in zip(entries, offsets, strict=True):
            self._terms.append(term)
            self._positions.append(segment << _OFFSET_BITS | offset)
            self._body_bytes.append(len(data) + ENTRY_HEAD.size)
            if kind == CHANGE:
                self.changes.append(index)

    def forget(self, index: int, term: int) -> None:
        """Drop the entries up to ``index``, and make (index, term) the base."""
        dropped_count = max(index + 1 - self.start, 0)
        for column in (self._terms, self._positions, self._body_bytes):
            del column[:dropped_count]
        del self.changes[: bisect_right(self.changes, index)]
        self.start += dropped_count
        self.base_index, self.base_term = index, term

    def reset(self, index: int, term: int) -> None:
        """Drop all entries. The log restarts after (index, term)."""
        self._truncate_from(self.start)
        self.start = index + 1
        self.base_index, self.base_term = index, term

    def _truncate_from(self, index: int) -> None:
        """Drop the entries from ``index`` on."""
        slot = max(index - self.start, 0)
        for column in (self._terms, self._positions, self._body_bytes):
            del column[slot:]
        del self.changes[bisect_left(self.changes, index) :]
        self.start = min(self.start, index)  # only while reading a journal whose first files were removed
