"""Parses large frames as they arrive, so that the last piece of a large value costs no more than the first.

Assembling a 50 MB frame and then decoding it copies the data twice in one step. That blocks the event loop long enough for a
node to lose its leadership. So each large value is collected directly in its final buffer. In the message it is replaced by a
placeholder: a msgpack extension type, which the protocol does not otherwise use.

A *part* is one msgpack object, or only the header of an array or a map. Its first byte gives its type. Strings and
bytes may then have a length field, which is followed by their content.
"""

from collections.abc import Mapping
from io import BytesIO
from typing import Any, Final, NoReturn

import msgpack

LONG_BYTES: Final = 1024 * 1024
"""The size from which copying a value or a frame causes a noticeable delay."""
_BIN_32: Final = 0xC6
_PLACEHOLDER: Final = b"\xd4\0\0"
"""The placeholder for a large value: a one-byte extension type."""
_SCANNED_PARTS_MAX: Final = 10_000
"""Stop looking for large values after this many parts: skipping many small parts is slower than copying them."""
_ROOM_PER_BYTE: Final = 16
"""Allocate at most this many bytes per byte received, so that announcing a large size reserves no memory."""
_ARRAY_ITEMS_MAX: Final = 2**20
_MAP_ITEMS_MAX: Final = 4096
_TEXT_BYTES_MAX: Final = 2**20


def _refuse_extension(code: int, data: bytes) -> NoReturn:
    # max_ext_len=0 still lets empty extension types through.
    raise ValueError(f"extension type {code}")


UNPACK_OPTIONS: Final[dict[str, Any]] = {
    "raw": False,
    "use_list": False,
    "strict_map_key": True,
    "ext_hook": _refuse_extension,
    "max_ext_len": 0,
    "max_array_len": _ARRAY_ITEMS_MAX,
    "max_map_len": _MAP_ITEMS_MAX,
    "max_str_len": _TEXT_BYTES_MAX,
}


SMALL_NUMBERS: Final = bytes(range(0x80))
"""The first bytes of small integers, which need no memory when decoded."""
_FIXED_BYTES: Final = {0xCA: 5, 0xCB: 9, 0xCC: 2, 0xCD: 3, 0xCE: 5, 0xCF: 9, 0xD0: 2, 0xD1: 3, 0xD2: 5, 0xD3: 9} | {
    0xDC: 3,
    0xDD: 5,
    0xDE: 3,
    0xDF: 5,
}


def _part_bytes(head: int) -> int:
    if 0xA0 <= head <= 0xBF:  # a short string, whose length is in the first byte
        return 1 + head - 0xA0
    return _FIXED_BYTES.get(head, 1)


_PART_BYTES: Final = bytes(map(_part_bytes, range(256)))
"""By first byte: the size of a part without a length field, not counting nested parts."""
_LENGTH_BYTES: Final = bytes({0xC4: 1, 0xC5: 2, 0xC6: 4, 0xD9: 1, 0xDA: 2, 0xDB: 4}.get(head, 0) for head in range(256))
"""By first byte: the size of a part's length field, or 0 if it has none."""


def skip_parts(body: bytes | bytearray, offset: int, count: int) -> int:
    """Return the offset ``count`` parts after ``offset``, or at least the body's length if it has fewer parts."""
    end = len(body)
    while offset < end and count:
        count -= 1
        length_bytes = _LENGTH_BYTES[body[offset]]
        if length_bytes:
            content_start = offset + 1 + length_bytes
            offset = content_start + int.from_bytes(body[offset + 1 : content_start], "big")
        else:
            offset += _PART_BYTES[body[offset]]
    return offset


class ArrivingBody:
    """A long msgpack message that has partly arrived.

    ``_next`` is the offset in ``small`` of the next part to examine, and ``_walked`` counts those examined so far.
    ``_values`` has a buffer for each large value. The last of them still lacks ``_left`` bytes.

    Attributes:
        small: the message so far, with a placeholder for each large value.
    """

    __slots__ = ("_has_room", "_left", "_next", "_size", "_values", "_walked", "small")

    def __init__(self) -> None:
        self.small = bytearray()
        self._next = 0
        """The offset of the next part in ``small``. It is past the end while the last part is incomplete."""
        self._values: list[BytesIO] = []
        self._left = 0
        """The number of bytes that the last large value still lacks."""
        self._has_room = False
        self._size = self._walked = 0

    def __len__(self) -> int:
        return self._size

    def feed(self, data: bytes | memoryview) -> None:
        """Consume the next piece. Its bytes go to the incomplete large value, if any, and then to ``small``."""
        rest = memoryview(data)
        self._size += len(rest)
        while rest:
            if self._left:
                piece = rest[: self._left]
                self._preallocate()
                self._values[-1].write(piece)
                self._left -= len(piece)
                rest = rest[len(piece) :]
            else:
                rest = self._feed_until_large_value(rest)

    def _preallocate(self) -> None:
        """Allocate a large value's whole buffer once enough of it has arrived. Growing it gradually would copy it again."""
        value = self._values[-1]
        missing_bytes = self._left
        if value.tell() * _ROOM_PER_BYTE >= missing_bytes > 0 and not self._has_room:
            self._has_room = True
            # The system allocates these zero pages only when they are written.
            self._values[-1] = whole = BytesIO(bytes(value.tell() + missing_bytes))
            whole.write(value.getbuffer())

    def _feed_until_large_value(self, data: memoryview) -> memoryview:
        """Append data to ``small``, up to the next large value. Returns the rest, from that value's content on.

        The rest is empty if no large value begins in this data.
        """
        small = self.small
        offset = self._next
        small += data
        while offset < len(small) and self._walked < _SCANNED_PARTS_MAX:
            length_bytes = _LENGTH_BYTES[small[offset]]
            content_start = offset + 1 + length_bytes
            # The part's length field may not have arrived completely.
            if content_start > len(small):
                break
            length = int.from_bytes(small[offset + 1 : content_start], "big")
            if small[offset] == _BIN_32 and length >= LONG_BYTES:
                # The last len(small) - content_start bytes of small follow the value's header. They are also the
                # last bytes of the data, so return them from there, and replace the header and them in small.
                rest = data[len(data) - len(small) + content_start :]
                small[offset:] = _PLACEHOLDER
                self._next = len(small)
                self._values.append(BytesIO())
                self._left = length
                # _preallocate() has not allocated this value's whole buffer yet.
                self._has_room = False
                return rest
            # Skip this part. Without a length field, its first byte determines its size.
            offset = content_start + length if length_bytes else offset + _PART_BYTES[small[offset]]
            self._walked += 1
        self._next = offset
        return data[len(data) :]

    def decode(self, options: Mapping[str, Any]) -> Any:
        """Decode the message once all of it has arrived.

        Arguments:
            options: for ``msgpack.unpackb``. Extension types are always refused.
        Raises:
            ValueError, msgpack.UnpackException: the message is invalid.
        """
        values = iter(self._values)

        # msgpack calls this for each placeholder, in order.
        def next_large_value(code: int, data: bytes) -> bytes:
            buffer = next(values, None)
            if buffer is None:  # the other side has sent an extension type of its own
                _refuse_extension(code, data)
            return buffer.getvalue()

        return msgpack.unpackb(self.small, **{**options, "ext_hook": next_large_value, "max_ext_len": 1})
