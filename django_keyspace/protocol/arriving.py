"""Takes long frames apart while they arrive, so that the last piece of a large value costs no more than the first.

Whoever puts a frame of 50 MB together and decodes it then copies it twice in one step, and an event loop stands still for as long
as it takes to lose the lead of a cluster. So each large value is gathered where it will stay. An extension type, which the
protocol has none of, keeps its place in the message.
"""

from __future__ import annotations

from collections.abc import Mapping
from io import BytesIO
from typing import Any, Final, NoReturn

import msgpack

LONG_BYTES: Final = 1024 * 1024
"""Bytes of a value, or of a frame, from which on each copy of it would be felt."""
_BIN_32: Final = 0xC6
_PLACE: Final = b"\xd4\0\0"
"""Stands for a large value: an extension type of one byte."""
_WALKED_MAX: Final = 10_000
"""After so many parts, nobody looks for large values any more: many small ones take longer to walk over than to copy."""
_ROOM_PER_BYTE: Final = 16
"""So much room is taken for each byte that has come: what the other side announces costs nothing."""
_ARRAY_ITEMS_MAX: Final = 2**20
_MAP_ITEMS_MAX: Final = 4096
_TEXT_BYTES_MAX: Final = 2**20


def _refuse_extension(code: int, data: bytes) -> NoReturn:
    # The limit on the length of extension types lets empty ones through: this does not.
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
"""First bytes of parts that take no memory of their own."""
_FIXED_BYTES: Final = {0xCA: 5, 0xCB: 9, 0xCC: 2, 0xCD: 3, 0xCE: 5, 0xCF: 9, 0xD0: 2, 0xD1: 3, 0xD2: 5, 0xD3: 9} | {
    0xDC: 3,
    0xDD: 5,
    0xDE: 3,
    0xDF: 5,
}
_PART_BYTES: Final = bytes(_FIXED_BYTES.get(head, head - 0x9F if 0xA0 <= head <= 0xBF else 1) for head in range(256))
"""By its first byte: bytes of a part without the parts in it, of those that say no length."""
_LENGTH_BYTES: Final = bytes({0xC4: 1, 0xC5: 2, 0xC6: 4, 0xD9: 1, 0xDA: 2, 0xDB: 4}.get(head, 0) for head in range(256))
"""By its first byte: bytes of the length that a part says, 0 if it says none."""


def skip_parts(body: bytes | bytearray, at: int, number: int) -> int:
    """Return the position ``number`` parts after the part at ``at``; the body's end or more if there is none."""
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
        small: all but the large values.
    """

    __slots__ = ("_has_room", "_left", "_next", "_size", "_values", "_walked", "small")

    def __init__(self) -> None:
        self.small = bytearray()
        self._next = 0
        """Where the next part begins among them; beyond their end if the last one is not complete."""
        self._values: list[BytesIO] = []
        self._left = 0
        """What the last large value lacks."""
        self._has_room = False
        self._size = self._walked = 0

    def __len__(self) -> int:
        return self._size

    def feed(self, data: bytes | memoryview) -> None:
        """Take the next piece."""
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
        """Take all the room for a large value at once when a part of it has come: growing step by step would copy it again."""
        value, left = self._values[-1], self._left
        if value.tell() * _ROOM_PER_BYTE >= left > 0 and not self._has_room:
            self._has_room = True
            # The system makes the pages of these zeros when they are used.
            self._values[-1] = whole = BytesIO(bytes(value.tell() + left))
            whole.write(value.getbuffer())

    def _take_small(self, data: memoryview) -> memoryview:
        """Take what comes before the next large value. Returns: the rest."""
        small, at = self.small, self._next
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
                self._left, self._has_room = length, False
                return rest
            at = begin + length if length_bytes else at + _PART_BYTES[small[at]]
            self._walked += 1
        self._next = at
        return data[len(data) :]

    def decode(self, options: Mapping[str, Any]) -> Any:
        """The message, when all of it has come.

        Arguments:
            options: of ``msgpack.unpackb``; no extension type is let through.
        Raises:
            ValueError, msgpack.UnpackException: it is none.
        """
        values = iter(self._values)

        def value(code: int, data: bytes) -> bytes:
            found = next(values, None)
            if found is None:  # the other side has sent an extension type of its own
                _refuse_extension(code, data)
            return found.getvalue()

        return msgpack.unpackb(self.small, **{**options, "ext_hook": value, "max_ext_len": 1})
