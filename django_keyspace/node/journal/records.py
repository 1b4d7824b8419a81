"""The format of the journal's records, and how a torn end is told apart from damage.

A segment file is a run of records, each beginning at a multiple of 32 bytes::

    bytes of the body   u32     CRC-32 of the body      u32     CRC of the record before    u32     kind     u8
    flags               u8      format                  u16     number of the batch         u64     segment  u32
    CRC-32 of the header u32    body                            padding up to the next multiple of 32

The header's CRC covers the fields before it (the *front*), and serves as the CRC of the whole record. The next record
repeats it as ``previous``, which chains the records together.

A *batch* is a group of records that are written and synced together; its last record is marked. The alignment keeps each
header within one sector, so a header is written either completely or not at all.

**Torn or damaged.** A batch is *torn* if a crash interrupted its write. A batch is written only after the previous one
was synced. So a crash can have torn a batch only if no later batch exists. In that case every missing piece is an
unwritten sector, which reads as zeros, because segments are created full of zeros. A crash cannot cause any of these,
so they mean that acknowledged data is corrupt or missing:

- a header that is neither zeros nor valid;

- a wrong CRC in a record whose sectors were all written;

- a gap before a later batch.

A written sector is never all zeros: padding is not zero, and a body with a long run of zeros is *masked*. Masking XORs
each byte with a constant, so masking again restores the body.
"""

import struct
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from enum import IntEnum
from typing import Final, NamedTuple

from django_keyspace._utils.checksum import crc32

ALIGNMENT: Final = 32
SECTOR_BYTES: Final = 512
FORMAT: Final = 1
BATCH_BYTES_MAX: Final = 2**31

LAST_OF_BATCH: Final = 1
MASKED: Final = 2

_HEADER = struct.Struct("<IIIBBHQII")
_FRONT = struct.Struct("<IIIBBHQI")
_CRC = struct.Struct("<I")
_ZERO_HEADER: Final = bytes(_HEADER.size)
_BLOCK_BYTES: Final = 64 * 1024
_ZERO_BLOCK: Final = bytes(_BLOCK_BYTES)
_LONG_ZEROS: Final = bytes(ALIGNMENT)
SEARCHED_BYTES: Final = 1024 * 1024
"""A large body is processed in pieces of this size."""
_MASK: Final = bytes(byte ^ 0xA5 for byte in range(256))
_PADDING: Final = b"\xff" * ALIGNMENT

HEADER_BYTES: Final = _HEADER.size
type Buffer = bytes | memoryview
ENTRY_HEAD = struct.Struct("<QQB")
"""An entry's body begins with index, term and kind."""


class Kind(IntEnum):
    """The type of a record."""

    SEGMENT = 1
    """First in each file: :class:`SegmentHead`."""
    STATE = 2
    """Term and vote."""
    COMMIT = 3
    """The commit index. It may lag behind the real one."""
    ENTRY = 4
    """An entry. It replaces the log from its index on."""
    BASE = 5
    """Entries up to this (index, term) have been compacted into a snapshot."""
    SNAPSHOT = 6
    """The newest snapshot: index, term, membership."""
    RESET = 7
    """Like SNAPSHOT, but also empties the log, which restarts after the snapshot."""
    CLOSED = 8
    """The journal was closed cleanly."""


class Record(NamedTuple):
    """One record, read and verified."""

    kind: int
    flags: int
    batch: int
    segment: int
    previous: int
    crc: int
    body: bytes
    size: int


PAIR = struct.Struct("<QQ")
"""The body of BASE, and the beginning of SNAPSHOT and RESET: index and term."""
INDEX = struct.Struct("<Q")
"""The body of COMMIT."""
_TERM = struct.Struct("<Q")
_SEGMENT_HEAD = struct.Struct("<QQQQQQH")


class SegmentHead(NamedTuple):
    """The journal's state when a segment was created. It makes earlier segments unnecessary for recovery.

    Attributes:
        size_bytes: the file's size.
        next_index: the index of the next entry at that time.
        base_index: entries up to this index were compacted.
        base_term: its term.
        commit: the commit index.
        term: the current term.
        vote: the node that this one voted for in that term, or an empty string.
        snapshot: the newest snapshot: :data:`PAIR`, and the membership.
    """

    size_bytes: int
    next_index: int
    base_index: int
    base_term: int
    commit: int
    term: int
    vote: str
    snapshot: bytes

    @staticmethod
    def size_for(vote: str, snapshot: bytes) -> int:
        """Return the packed size of a head with this vote and snapshot."""
        return _SEGMENT_HEAD.size + len(vote.encode()) + len(snapshot)

    def pack(self) -> bytes:
        """Return the body of a SEGMENT record."""
        vote = self.vote.encode()
        return _SEGMENT_HEAD.pack(*self[:6], len(vote)) + vote + self.snapshot

    @classmethod
    def unpack(cls, body: bytes) -> SegmentHead:
        """Parse the body of a SEGMENT record."""
        size_bytes, next_index, base_index, base_term, commit, term, vote_bytes = _SEGMENT_HEAD.unpack_from(body)
        begin, end = _SEGMENT_HEAD.size, _SEGMENT_HEAD.size + vote_bytes
        vote = body[begin:end].decode()
        return cls(size_bytes, next_index, base_index, base_term, commit, term, vote, body[end:])


def pack_state(term: int, vote: str) -> bytes:
    """Return the body of a STATE record."""
    return _TERM.pack(term) + vote.encode()


def unpack_state(body: bytes) -> tuple[int, str]:
    """Return the term and the vote in the body of a STATE record."""
    return _TERM.unpack_from(body)[0], body[_TERM.size :].decode()


def padded(size: int) -> int:
    """Round a size up to the alignment of records."""
    return -(-size // ALIGNMENT) * ALIGNMENT


class LongBody:
    """The body of a large entry's record. It is processed in short steps, so that other threads can run.

    Arguments:
        head: the start of the body, whose last byte is not zero.
        data: the rest.
        moved: called after each step, to report progress.
    """

    __slots__ = ("_data", "_head", "_moved")

    def __init__(self, head: bytes, data: bytes, moved: Callable[[], None]) -> None:
        self._head = head
        self._data = data
        self._moved = moved

    def __len__(self) -> int:
        return len(self._head) + len(self._data)

    def seal(self) -> tuple[list[Buffer], int, bool]:
        """Return the pieces to write to the file, their CRC, and whether they are masked.

        The body is masked if it has a long run of zeros. The CRC covers the bytes as they are written.
        """
        data = memoryview(self._data)
        step = SEARCHED_BYTES
        is_masked = self._has_long_zeros()
        pieces: list[Buffer] = [self._head, *(data[begin : begin + step] for begin in range(0, len(data), step))]
        crc = 0
        for position, piece in enumerate(pieces):
            if is_masked:
                pieces[position] = piece = bytes(piece).translate(_MASK)
            crc = crc32(piece, crc)
            self._moved()
        return pieces, crc, is_masked

    def _has_long_zeros(self) -> bool:
        data = self._data
        for begin in range(0, len(data), SEARCHED_BYTES):
            # The searched ranges overlap, to find a run that crosses from one into the next.
            if data.find(_LONG_ZEROS, begin, begin + SEARCHED_BYTES + len(_LONG_ZEROS) - 1) >= 0:
                return True
            self._moved()
        return False


class Encoded(NamedTuple):
    """The encoded records of a batch.

    Attributes:
        parts: their bytes, in parts.
        offsets: the offset of each within the batch.
        previous: CRC of the last one.
    """

    parts: list[Buffer]
    offsets: list[int]
    previous: int

    @property
    def data(self) -> bytes:
        """Their bytes."""
        return b"".join(self.parts)


def encode(records: Iterable[tuple[int, bytes | LongBody]], segment: int, batch: int, previous: int) -> Encoded:
    """Encode the records of one batch. Each is chained to the previous one, and the last is marked.

    Arguments:
        records: kind and body of each.
        segment: the number of the file that they are for.
        batch: the number of the batch.
        previous: CRC of the record before the first.
    """
    parts: list[Buffer] = []
    offsets: list[int] = []
    batch_bytes = 0
    records = list(records)
    records_left = len(records)
    for kind, body in records:
        records_left -= 1
        flags = 0 if records_left else LAST_OF_BATCH
        pieces: list[Buffer]
        if isinstance(body, LongBody):
            pieces, crc, is_masked = body.seal()
            flags |= MASKED * is_masked
        else:
            if _LONG_ZEROS in body:
                body = body.translate(_MASK)
                flags |= MASKED
            pieces = [body]
            crc = crc32(body)
        front = _FRONT.pack(len(body), crc, previous, kind, flags, FORMAT, batch, segment)
        # This CRC ends the record's own header, and is repeated in the next one.
        previous = crc32(front)
        unpadded_bytes = HEADER_BYTES + len(body)
        padding_bytes = -unpadded_bytes % ALIGNMENT
        parts += (front, _CRC.pack(previous), *pieces, _PADDING[:padding_bytes])
        offsets.append(batch_bytes)
        batch_bytes += unpadded_bytes + padding_bytes
    return Encoded(parts, offsets, previous)


def cut(parts: Iterable[Buffer], offset: int, part_bytes: int) -> Iterator[bytes]:
    """Regroup bytes into chunks of at most ``part_bytes``, for writing them one after the other.

    Small parts are joined, and large ones are cut. With ``part_bytes=512`` and ``offset=500``, 600 bytes become chunks
    of 12, 512 and 76.

    Arguments:
        parts: the bytes.
        offset: where in the file they begin.
        part_bytes: a multiple of the sector size. Cuts fall on multiples of it in the file, so a crash between two writes
            leaves whole sectors missing, which identifies a torn batch.
    """
    unwritten: list[Buffer] = []
    bytes_to_boundary = part_bytes - offset % part_bytes
    for part in parts:
        rest = memoryview(part)
        while len(rest) >= bytes_to_boundary:
            yield b"".join([*unwritten, rest[:bytes_to_boundary]])
            unwritten = []
            rest = rest[bytes_to_boundary:]
            bytes_to_boundary = part_bytes
        if rest:
            unwritten.append(rest)
            bytes_to_boundary -= len(rest)
    if unwritten:
        yield b"".join(unwritten)


def record_size(body_bytes: int) -> int:
    """Return the size in the file of a record with a body of this size."""
    return padded(HEADER_BYTES + body_bytes)


class BrokenRecord(Exception):
    """There is no intact record at this position. Never raised outside the journal.

    Attributes:
        reason: why, as part of a sentence.
        may_be_torn: whether a crash during the write could explain it.
    """

    def __init__(self, reason: str, may_be_torn: bool) -> None:
        super().__init__(reason)
        self.reason = reason
        self.may_be_torn = may_be_torn


def header_at(data: bytes, offset: int) -> tuple[int, ...] | None:
    """Return the fields of the header at an offset, in the order of the file, or None if it is not valid."""
    if offset + HEADER_BYTES > len(data):
        return None
    fields = _HEADER.unpack_from(data, offset)
    stored_crc = fields[-1]  # it covers the fields before it
    actual_crc = crc32(data[offset : offset + _FRONT.size])
    return fields if actual_crc == stored_crc else None


def record_at(data: bytes, offset: int, required_kind: int | None = None) -> Record:
    """Read and verify one record, and return it with its body unmasked.

    Arguments:
        data: bytes of a segment file, beginning at a multiple of a sector, or at a record when nothing may be torn.
        offset: where the record begins.
        required_kind: the kind that the record must have; None for any.
    Raises:
        BrokenRecord: there is no intact record at that offset. Its ``may_be_torn`` is true only if the header or a
            sector of the record is still zeros, as a crash would leave it.
    """
    fields = header_at(data, offset)
    if fields is None:
        header = data[offset : offset + HEADER_BYTES]
        if header == _ZERO_HEADER[: len(header)]:
            raise BrokenRecord("a record is missing", may_be_torn=True)
        raise BrokenRecord("the header of a record is damaged", may_be_torn=False)
    body_bytes, body_crc, previous, kind, flags, version, batch, segment, crc = fields
    if version != FORMAT:
        raise BrokenRecord(f"a record has format {version}, but this release supports {FORMAT}", may_be_torn=False)
    if required_kind is not None and kind != required_kind:
        raise BrokenRecord("a record has an unexpected kind", may_be_torn=False)
    body_offset = offset + HEADER_BYTES
    body = data[body_offset : body_offset + body_bytes]
    if len(body) < body_bytes:
        raise BrokenRecord("the file ends within a record", may_be_torn=False)
    if crc32(body) != body_crc:
        raise BrokenRecord(
            "a record was changed after it was written",
            may_be_torn=_lacks_a_sector(data, offset, padded(HEADER_BYTES + body_bytes)),
        )
    if flags & MASKED:
        body = body.translate(_MASK)
    return Record(kind, flags, batch, segment, previous, crc, body, padded(HEADER_BYTES + body_bytes))


def _lacks_a_sector(data: bytes, offset: int, size: int) -> bool:
    """Return whether the part of a record that lies in any one sector is all zeros, and so was not written."""
    end = min(offset + size, len(data))
    while offset < end:
        sector_end = min(end, (offset // SECTOR_BYTES + 1) * SECTOR_BYTES)
        if not any(data[offset:sector_end]):
            return True
        offset = sector_end
    return False


def first_used(data: bytes, offset: int) -> int:
    """Return the offset of the first nonzero byte at or after ``offset``, or the length of the data if there is none.

    Compares whole blocks, because most of a file is zeros and comparing is about fifty times faster than stripping.
    """
    for begin in range(offset, len(data), _BLOCK_BYTES):
        block = data[begin : begin + _BLOCK_BYTES]
        if block != _ZERO_BLOCK[: len(block)]:
            return begin + len(block) - len(block.lstrip(b"\0"))
    return len(data)


def used_bytes(data: bytes) -> int:
    """Return how long the data is without the zeros at its end."""
    end = len(data)
    while end > 0:
        begin = max(end - _BLOCK_BYTES, 0)
        block = data[begin:end]
        if block != _ZERO_BLOCK[: len(block)]:
            return begin + len(block.rstrip(b"\0"))
        end = begin
    return 0


def later_batch(data: bytes, offset: int, batch: int) -> int | None:
    """Return the offset of the first record from ``offset`` on whose batch number is above ``batch``, or None.

    The data may have gaps, so this looks for a valid header at every aligned offset that is not zeros.
    """
    while offset < len(data):
        offset = first_used(data, offset) // ALIGNMENT * ALIGNMENT
        # Scan up to the next run of zeros, instead of calling first_used() for each step.
        while offset < len(data) and data[offset : offset + ALIGNMENT] != _LONG_ZEROS:
            fields = header_at(data, offset)
            # Field 6 is the number of the batch.
            if fields is not None and fields[6] > batch:
                return offset
            offset += ALIGNMENT
    return None


@dataclass(slots=True)
class Scan:
    """The result of scanning a segment file.

    Attributes:
        batches: the whole batches, each a list of (offset, record).
        end: where the last whole batch ends.
        previous: CRC of its last record.
        batch: its number.
        damage: why a crash cannot explain the data after ``end``; None if it can, or if there is no such data.
        torn: True if there is data after ``end`` that a crash can explain.
    """

    batches: list[list[tuple[int, Record]]]
    end: int = 0
    previous: int = 0
    batch: int = 0
    damage: str | None = None
    torn: bool = False


def scan(data: bytes, segment: int, previous: int | None, batch: int | None) -> Scan:
    """Read a segment file up to its first broken record, and return its complete batches.

    Each record must belong to this segment, continue the chain of CRCs, and have the expected batch number. The unused
    zeros at the end of a file also count as a broken record. The result says whether the data ended cleanly, is torn,
    or is damaged.

    Arguments:
        data: the whole file.
        segment: the file's number.
        previous: CRC of the last record of the file before; None if that file is not there.
        batch: the number of the previous file's last batch; None if that file is not there.
    """
    result = Scan([], previous=previous or 0, batch=batch or 0)
    open_batch: list[tuple[int, Record]] = []
    offset = 0
    expected_previous = previous
    expected_batch = None if batch is None else batch + 1
    while offset < len(data):
        try:
            record = record_at(data, offset)
            if record.segment != segment:
                raise BrokenRecord(f"a record belongs to segment {record.segment}", may_be_torn=False)
            if expected_previous is not None and record.previous != expected_previous:
                raise BrokenRecord("a record does not follow the one before it", may_be_torn=False)
            if expected_batch is not None and record.batch != expected_batch:
                raise BrokenRecord("a batch is missing", may_be_torn=False)
        except BrokenRecord as broken:
            _classify_broken_record(result, data, offset, broken)
            return result
        open_batch.append((offset, record))
        offset += record.size
        expected_previous = record.crc
        expected_batch = record.batch
        if record.flags & LAST_OF_BATCH:
            result.batches.append(open_batch)
            result.end = offset
            result.previous = record.crc
            result.batch = record.batch
            open_batch = []
            expected_batch = record.batch + 1
    if open_batch:
        result.damage = f"the file ends within a batch, at byte {offset:,}"
    return result


def _classify_broken_record(result: Scan, data: bytes, offset: int, broken: BrokenRecord) -> None:
    """Decide why a scan has stopped at ``offset``, and set ``result.damage`` or ``result.torn``.

    Neither is set if only zeros follow the last complete batch, which is the normal end of the data.
    """
    if not broken.may_be_torn:
        result.damage = f"{broken.reason}, at byte {offset:,}"
        return
    # The broken record belongs to the batch after the last complete one. Only that batch can be torn.
    later_offset = later_batch(data, offset, result.batch + 1)
    if later_offset is not None:
        result.damage = (
            f"{broken.reason}, at byte {offset:,}, though a later batch at byte {later_offset:,} was written"
        )
    elif first_used(data, result.end) < len(data):
        result.torn = True
