"""Reads the journal's files (*segments*) when a node starts, and rebuilds its state by replaying their records.

A *torn tail*, which is an incomplete last write that a crash can explain, is truncated, since it was never
acknowledged. Any other incomplete data is damage, and the node must not start: it would have lost a vote or an entry
that it had acknowledged. ``records.py`` explains how the two are told apart.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from django_keyspace.exceptions import DamagedJournal
from django_keyspace.node.io.disk import DiskFile
from django_keyspace.node.journal.index import LogIndex, RecordPosition
from django_keyspace.node.journal.records import (
    ENTRY_HEAD,
    INDEX,
    PAIR,
    SECTOR_BYTES,
    Kind,
    Record,
    Scan,
    SegmentHead,
    scan,
    unpack_state,
    used_bytes,
)
from django_keyspace.node.journal.segments import Segments
from django_keyspace.node.raft.messages import COMMANDS

REMEDY: Final = "start it with an empty data folder, and with --join and the address of another member."


@dataclass
class Recovered:
    """The journal's state as read from its files.

    Attributes:
        index: the log.
        term, vote, commit: the hard state.
        snapshot: the newest snapshot's description, packed.
        tail: the last file's scan.
        first_indexes: for each file, the index that the next entry would have had when the file was created.
        closed: whether the journal was closed cleanly.
        entry_version: see :class:`Journal`.
    """

    index: LogIndex
    term: int = 0
    vote: str = ""
    commit: int = 0
    snapshot: bytes = b""
    tail: Scan = field(default_factory=lambda: Scan([]))
    first_indexes: dict[int, int] = field(default_factory=dict)
    closed: bool = False
    entry_version: int = 0


class Recovery:
    """Reads a journal.

    Arguments:
        segments: its files.
        remedy: the command that makes a node join again, for the message.
    """

    def __init__(self, segments: Segments, remedy: str) -> None:
        self._segments = segments
        self._remedy = remedy
        self._state = Recovered(LogIndex())
        self._where = "In its data folder"  # for error messages; run() names the file that it is reading

    def run(self, check_version: Callable[[int], None] | None = None) -> Recovered:
        """Read all segments, truncate a torn tail, and make the result durable. At least one segment must exist.

        Arguments:
            check_version: receives the highest version among the entries before any file is changed, and may raise an
                error.
        Raises:
            DamagedJournal: data that this node has acknowledged is missing or corrupt.
            DiskFailed: a file cannot be read.
        """
        numbers = self._current_segment_numbers()
        previous_crc = previous_batch = None
        for number in numbers:
            self._where = f"In {self._segments.name(number)}"
            file = self._segments.open(number)
            data = file.read_at(0, file.size)
            segment_scan = scan(data, number, previous_crc, previous_batch)
            self._require_intact_segment(segment_scan, len(data), is_last=number == numbers[-1])
            for records in segment_scan.batches:
                for offset, record in records:
                    self._replay(number, offset, record)
                # The journal was closed cleanly if the very last batch says so.
                self._state.closed = _first_record(records).kind == Kind.CLOSED
            # The next segment must continue from this one's last record.
            previous_crc = segment_scan.previous
            previous_batch = segment_scan.batch
            self._state.tail = segment_scan
        self._where = "In the journal as a whole"
        self._require_complete()
        if check_version is not None:
            check_version(self._state.entry_version)
        # The loop has left the last segment in these variables.
        self._repair_tail(file, data)
        segment_scan.batches.clear()  # a segment's records can take more memory than the rest of the node
        return self._state

    def _current_segment_numbers(self) -> list[int]:
        """Return the consecutive segments up to the newest. Others remain from a removal that a crash undid."""
        numbers = self._segments.found()
        for position in reversed(range(1, len(numbers))):
            follows_gap = numbers[position] != numbers[position - 1] + 1
            if follows_gap:
                return numbers[position:]
        return numbers

    def damaged(self, reason: str) -> DamagedJournal:
        """Return the error for a damaged journal."""
        return DamagedJournal(
            f"The journal of this node is damaged. {self._where}: {reason}. Votes or entries that it has acknowledged "
            "may be missing, so the node cannot start. Nothing was changed. To let it join again as a fresh learner: "
            f"{self._remedy}"
        )

    def _require_intact_segment(self, segment_scan: Scan, size_bytes: int, *, is_last: bool) -> None:
        """Raise :class:`DamagedJournal` unless a scanned segment is intact. Only the last one may have a torn tail."""
        if segment_scan.damage is not None:
            raise self.damaged(segment_scan.damage)
        head = _first_record(segment_scan.batches[0]) if segment_scan.batches else None
        if head is None or head.kind != Kind.SEGMENT:
            raise self.damaged("the file has no segment header")
        if segment_scan.torn and not is_last:
            raise self.damaged(f"the data after byte {segment_scan.end:,} is incomplete, though a later file exists")
        expected_bytes = SegmentHead.unpack(head.body).size_bytes
        if size_bytes < expected_bytes:
            raise self.damaged(f"the file has {size_bytes:,} bytes instead of {expected_bytes:,}")

    def _replay(self, segment_number: int, offset: int, record: Record) -> None:
        """Apply the record at an offset of a segment to the recovered state. :class:`Kind` describes each kind.

        Raises :class:`DamagedJournal` if the record contradicts the earlier ones, or is of an unknown kind.
        """
        state = self._state
        body = record.body
        kind = record.kind
        if kind == Kind.ENTRY:
            self._replay_entry(RecordPosition(segment_number, offset, len(body)), body)
        elif kind == Kind.COMMIT:
            (commit,) = INDEX.unpack(body)
            if commit < state.commit:
                raise self.damaged(f"the commit index decreases from {state.commit} to {commit}")
            state.commit = commit
        elif kind == Kind.STATE:
            term, vote = unpack_state(body)
            if term < state.term:
                raise self.damaged(f"the term decreases from {state.term} to {term}")
            state.term, state.vote = term, vote
        elif kind == Kind.SEGMENT:
            self._replay_head(segment_number, SegmentHead.unpack(body))
        elif kind == Kind.BASE:
            self._replay_base(*PAIR.unpack(body))
        elif kind in (Kind.SNAPSHOT, Kind.RESET):
            state.snapshot = body
            if kind == Kind.RESET:
                index, term = PAIR.unpack_from(body)
                state.index.reset(index, term)
        elif kind != Kind.CLOSED:
            raise self.damaged(f"there is a record of kind {kind}, which this release does not know")

    def _replay_entry(self, position: RecordPosition, body: bytes) -> None:
        """Add an entry to the log's index. It may replace uncommitted entries, but must leave no gap."""
        index, term, kind = ENTRY_HEAD.unpack_from(body)
        log = self._state.index
        if index > log.last + 1:
            raise self.damaged(f"entry {index} follows entry {log.last}")
        if index <= self._state.commit:
            raise self.damaged(f"entry {index} was written again after it was committed")
        log.put(index, term, kind, position)
        # The first byte of the entry's data is its version.
        if kind == COMMANDS and len(body) > ENTRY_HEAD.size:
            self._state.entry_version = max(self._state.entry_version, body[ENTRY_HEAD.size])

    def _replay_head(self, number: int, head: SegmentHead) -> None:
        """Take the initial state from the first segment's head, or check that a later head continues that state."""
        state = self._state
        if not state.first_indexes:
            state.term = head.term
            state.vote = head.vote
            state.commit = head.commit
            state.snapshot = head.snapshot
            state.index = LogIndex(head.base_index, head.base_term, head.next_index)
        elif (head.term, head.vote, head.next_index) != (state.term, state.vote, state.index.last + 1):
            raise self.damaged("the file does not continue the one before it")
        state.commit = max(state.commit, head.commit)  # the commit index can advance without being written
        state.first_indexes[number] = head.next_index

    def _replay_base(self, index: int, term: int) -> None:
        """Drop the entries up to ``index``, which were compacted. ``term`` is that of the last one."""
        log = self._state.index
        if log.start <= index <= log.last and log.term(index) != term:
            raise self.damaged(f"entry {index} has term {log.term(index)}, but was compacted with term {term}")
        log.forget(index, term)

    def _require_complete(self) -> None:
        """Check that the base, the stored entries and the commit index are consistent."""
        state = self._state
        log = self._state.index
        if log.base_index < log.start - 1:
            raise self.damaged(
                f"entries {log.base_index + 1} to {log.start - 1} are missing, together with their files"
            )
        if state.commit > log.last:
            raise self.damaged(f"entries up to {state.commit} were committed, but the journal ends at entry {log.last}")

    def _repair_tail(self, file: DiskFile, data: bytes) -> None:
        """Overwrite a torn tail with zeros, and write the last complete batch once more.

        ``file`` is the last segment, and ``data`` its content.

        The last process may have died between writing and syncing that batch. Then the batch exists only in the page cache,
        where after a failed sync no later sync would write it. Its content is valid, so it counts once it is durable.

        The zeros that erased a refused batch may also exist only in the page cache. So the rest of the sector in which the
        next batch begins is zeroed too. That erases the refused batch's first header, and a power cut cannot bring it back.
        """
        tail = self._state.tail
        used_end = used_bytes(data)
        if used_end > tail.end:
            file.write_at(tail.end, bytes(used_end - tail.end))
        last_batch = tail.batches[-1]
        batch_offset, _ = last_batch[0]
        rest_of_sector_bytes = SECTOR_BYTES - tail.end % SECTOR_BYTES  # a whole sector if the next batch begins one
        rest_of_file_bytes = len(data) - tail.end
        zero_bytes = min(rest_of_sector_bytes, rest_of_file_bytes)
        file.write_at(batch_offset, data[batch_offset : tail.end] + bytes(zero_bytes))
        file.sync()
        self._segments.sync()


def _first_record(batch: list[tuple[int, Record]]) -> Record:
    _, record = batch[0]
    return record
