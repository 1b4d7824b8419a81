"""Large frames are decoded as they arrive: the message is the same, and each step handles only the new piece."""

import os
import tracemalloc
from typing import Any

import pytest

from django_keyspace.exceptions import ProtocolError
from django_keyspace.protocol.arriving import LONG_BYTES, ArrivingBody
from django_keyspace.protocol.frames import HEADER_BYTES, Decoder, Encoder, FrameReader

LARGE = os.urandom(LONG_BYTES + 5)
MESSAGES = [
    (1, "set", 0, b"key", (1, 0, LARGE), None, "always"),
    (2**40, "ok", (LARGE, b"small" * 9_000, LARGE), {"a": LARGE, "b": -7.5}, "é" * 400_000, None, True),
    (3, "ok", tuple((number, b"x" * 90) for number in range(15_000)), LARGE),
    (4, "ok", b"x" * (LONG_BYTES - 1), b"x" * LONG_BYTES),
    (5, "ok", "no large value", b"y" * 100_000, (), [b"z"] * 40_000, b"y" * 900_000),
]


@pytest.mark.parametrize("message", MESSAGES, ids=range(len(MESSAGES)))
@pytest.mark.parametrize("piece_bytes", [1_009, 65_536, 2**20 + 7])
def test_message_split_into_pieces_decodes_the_same(message: Any, piece_bytes: int) -> None:
    encode = Encoder(2**30).encode
    stream = b"".join(map(encode, ((0, "before"), message, (9, "after"))))
    reader, decode = FrameReader(2**30), Decoder().decode
    bodies = [body for at in range(0, len(stream), piece_bytes) for body in reader.feed(stream[at : at + piece_bytes])]
    assert [decode(body) for body in bodies] == [_plain(one) for one in ((0, "before"), message, (9, "after"))]
    assert reader.pending_bytes == 0


def _plain(message: Any) -> Any:
    return Decoder().decode(Encoder(2**30).encode(message)[HEADER_BYTES:])


def test_large_frame_header_arrives_bytewise() -> None:
    frame, reader = Encoder(2**30).encode((1, "ok", b"small", LARGE, 3)), FrameReader(2**30)
    for at in range(40):
        assert reader.feed(frame[at : at + 1]) == []
    (body,) = reader.feed(frame[40:])
    assert Decoder().decode(body) == (1, "ok", b"small", LARGE, 3)


def test_large_value_is_not_copied() -> None:
    """Neither a new piece nor the final decoding copies the earlier data."""
    frame, reader, decode = Encoder(2**30).encode((1, "ok", LARGE * 9)), FrameReader(2**30), Decoder().decode
    tracemalloc.start()
    try:
        found = [decode(body) for at in range(0, len(frame), 65_536) for body in reader.feed(frame[at : at + 65_536])]
        most_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert found == [(1, "ok", LARGE * 9)]
    assert most_bytes < len(frame) * 5 // 4


def test_announced_value_is_not_allocated_before_data_arrives() -> None:
    tracemalloc.start()
    try:
        body = ArrivingBody()
        body.feed(b"\x91\xc6" + (2**31).to_bytes(4, "big") + LARGE)
        assert tracemalloc.get_traced_memory()[1] < 3 * len(LARGE)
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("extension", [b"\xd4\x00\x00", b"\xc7\x00\x05", b"\xd6\x00abcd"])
def test_extension_types_are_refused_beside_large_values(extension: bytes) -> None:
    large = Encoder(2**30).encode(LARGE)[HEADER_BYTES:]
    for parts in ((extension, large), (large, extension)):
        body = ArrivingBody()
        body.feed(b"\x92" + b"".join(parts))
        with pytest.raises(ProtocolError, match="not a message"):
            Decoder().decode(body)
