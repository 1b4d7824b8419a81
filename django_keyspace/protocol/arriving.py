"""Parses large frames as they arrive, so that the last piece of a large value costs no more than the first.

Assembling a 50 MB frame and then decoding it copies the data twice in one step. That blocks the event loop long enough for a
node to lose its leadership. So each large value is collected directly in its final buffer. In the message it is replaced by a
placeholder: a msgpack extension type, which the protocol does not otherwise use.
"""

from __future__ import annotations

from collections.abc import Mapping
from io import BytesIO
from typing import Any, Final, NoReturn

import msgpack

LONG_BYTES: Final = 1024 * 1024
"""The size from which copying a value or a frame causes a noticeable delay."""
_BIN_32: Final = 0xC6
_PLACE: Final = b"\xd4\0\0"
"""The placeholder for a large value: a one-byte extension type."""
_WALKED_MAX: Final = 10_000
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


def skip_parts(body: bytes | bytearray, at: int, number: int) -> int:
    """Return the offset ``number`` parts after ``at``, or at least the body's length if it has fewer parts."""
    end = len(body)
    while at < end and number:
        number -= 1
        length_bytes = _LENGTH_BYTES[body[at]]
        if length_bytes:
            begin = at + 1 + length_bytes
            at = begin + int.from_bytes(body[at + 1 : begin], "big")
        else:
            at += _PART_BYTES[body[at]]
    return at


class ArrivingBody:
    """A long msgpack message that has partly arrived.

    Attributes:
        small: the message without its large values.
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
        """Consume the next piece."""
        rest = memoryview(data)
        self._size += len(rest)
        while rest:
            if self._left:
                piece = rest[: self._left]
                self._make_room()
                self._values[-1].write(piece)
                self._left -= len(piece)
                rest = rest[len(piece) :]
            else:
                rest = self._take_small(rest)

    def _make_room(self) -> None:
        """Allocate a large value's whole buffer once enough of it has arrived. Growing it gradually would copy it again."""
        value = self._values[-1]
        left = self._left
        if value.tell() * _ROOM_PER_BYTE >= left > 0 and not self._has_room:
            self._has_room = True
            # The system allocates these zero pages only when they are written.
            self._values[-1] = whole = BytesIO(bytes(value.tell() + left))
            whole.write(value.getbuffer())

    def _take_small(self, data: memoryview) -> memoryview:
        """Consume the data up to the next large value, and return the rest."""
        small = self.small
        at = self._next
        small += data
        while at < len(small) and self._walked < _WALKED_MAX:
            length_bytes = _LENGTH_BYTES[small[at]]
            begin = at + 1 + length_bytes
            if begin > len(small):
                break
            length = int.from_bytes(small[at + 1 : begin], "big")
            if small[at] == _BIN_32 and length >= LONG_BYTES:
                rest = data[len(data) - len(small) + begin :]
                small[at:] = _PLACE
                self._next = len(small)
                self._values.append(BytesIO())
                self._left = length
                self._has_room = False
                return rest
            at = begin + length if length_bytes else at + _PART_BYTES[small[at]]
            self._walked += 1
        self._next = at
        return data[len(data) :]

    def decode(self, options: Mapping[str, Any]) -> Any:
        """Decode the message once all of it has arrived.

        Arguments:
            options: for ``msgpack.unpackb``. Extension types are always refused.
        Raises:
            ValueError, msgpack.UnpackException: the message is invalid.
        """
        values = iter(self._values)

        def value(code: int, data: bytes) -> bytes:
            found = next(values, None)
            if found is None:  # the other side has sent an extension type of its own
                _refuse_extension(code, data)
            return found.getvalue()

        return msgpack.unpackb(self.small, **{**options, "ext_hook": value, "max_ext_len": 1})
