"""A record's header, checksum and compression, and the end of a key prefix."""

import zlib

import pytest

from django_keyspace.exceptions import DamagedStore
from django_keyspace.store.reads.queries import end_of_prefix
from django_keyspace.store.records.record import (
    HEADER_BYTES,
    deadline_of,
    inflate,
    pack_header,
    payload_of,
    revision_of,
    unpack_header,
    with_deadline,
)


def make_record(tag: int, flags: int, payload: bytes, revision: int, deadline_ms: int, bucket: int) -> bytes:
    return pack_header(tag, flags, zlib.crc32(payload), revision, deadline_ms, bucket) + payload


def test_a_record_is_its_header_and_its_payload() -> None:
    record = make_record(2, 5, b"payload", 2**64 - 1, 2**53, 2**32 - 1)
    assert unpack_header(record) == (2, 5, zlib.crc32(b"payload"), 2**64 - 1, 2**53, 2**32 - 1)
    assert (revision_of(record), deadline_of(record)) == ((2**64 - 1,), (2**53,))
    assert payload_of(record) == b"payload" and len(record) == HEADER_BYTES + 7
    other = with_deadline(record, 7, 8, 9)
    assert unpack_header(other) == (2, 5, zlib.crc32(b"payload"), 7, 8, 9)
    assert payload_of(other) == b"payload"


@pytest.mark.parametrize("position", [0, 3, -1])
def test_a_flipped_bit_in_a_payload_is_noticed(position: int) -> None:
    record = bytearray(make_record(1, 0, b"payload", 1, 0, 0))
    record[range(HEADER_BYTES, len(record))[position]] ^= 1
    with pytest.raises(DamagedStore, match="checksum"):
        payload_of(bytes(record))


def test_inflate_makes_no_more_than_it_may() -> None:
    packed = zlib.compress(b"x" * 1000)
    assert inflate(packed, 1000) == b"x" * 1000
    assert inflate(packed, 1001) == b"x" * 1000
    for limit in (1, 500, 999):
        with pytest.raises(DamagedStore):
            inflate(packed, limit)
    for bad in (b"", b"not zlib", packed[:-1], packed[:5]):
        with pytest.raises(DamagedStore):
            inflate(bad, 10_000)


@pytest.mark.parametrize(
    ("prefix", "end"),
    [(b"", None), (b"a", b"b"), (b"a\xff", b"b"), (b"\xff", None), (b"\xff\xff", None), (b"\xfe\xff\xff", b"\xff")],
)
def test_end_of_prefix(prefix: bytes, end: bytes | None) -> None:
    assert end_of_prefix(prefix) == end
