"""Packs large values without copying them several times, and cuts frames with a large entry into pieces.

Packing a 50 MB value for every peer blocks the event loop long enough for a node to lose its leadership. So only the data
around large values is packed. A frame is sliced as the connection accepts data; a log entry is joined once.
"""

import struct
from typing import Any, Final

import msgpack

from django_keyspace.protocol.arriving import LONG_BYTES
from django_keyspace.protocol.frames import HEADER_BYTES

_FIELDS_MAX: Final = 16
"""Longer lists are packed directly, because inspecting each item is slower than copying it."""
_BIN_32: Final = struct.Struct(">BI")
_LENGTH: Final = struct.Struct(">I")


class LongFrame:
    """A frame with the same bytes as from ``Encoder.encode``, which can be sliced without being joined first.

    Arguments:
        parts: its bytes, in parts.
    """

    __slots__ = ("_parts", "_size")

    def __init__(self, parts: list[bytes]) -> None:
        size = sum(map(len, parts))
        self._parts = [memoryview(_LENGTH.pack(size)), *(memoryview(part) for part in parts)]
        self._size = HEADER_BYTES + size

    def __len__(self) -> int:
        return self._size

    def __getitem__(self, span: slice) -> bytes:
        begin, end, _ = span.indices(self._size)
        pieces: list[memoryview] = []
        for part in self._parts:
            if begin < len(part) and end > 0:
                pieces.append(part[max(begin, 0) : end])
            # Make both offsets relative to the next part.
            begin -= len(part)
            end -= len(part)
        return b"".join(pieces)


def long_frame(frame: tuple[Any, ...]) -> LongFrame | None:
    """Return the frame for a message between nodes that carries a single large log entry, and None for any other.

    A message's entries are a tuple among its fields. Each entry is a tuple that ends with its data.
    """
    for field in frame:
        if type(field) is not tuple or len(field) != 1:
            continue
        (entry,) = field
        if type(entry) is not tuple:
            continue
        data = entry[-1]
        if type(data) is bytes and len(data) >= LONG_BYTES:
            return LongFrame(packed_parts(frame))
    return None


def packed_parts(value: Any) -> list[bytes]:
    """Pack nested tuples and lists into a list of parts, without copying large values. Raises msgpack's errors."""
    if type(value) is bytes and len(value) >= LONG_BYTES:
        return [_BIN_32.pack(0xC6, len(value)), value]
    if type(value) not in (tuple, list) or len(value) > _FIELDS_MAX:
        return [msgpack.packb(value, use_bin_type=True, unicode_errors="surrogatepass")]
    parts = [msgpack.Packer().pack_array_header(len(value))]
    for item in value:
        parts += packed_parts(item)
    return parts
