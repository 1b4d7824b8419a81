"""Extracts the plain DATA frames from an HTTP/2 stream before h2 parses it.

etcd sends a log in frames of 16 kB, whatever size it is offered. h2 copies each frame four times and runs it through
two state machines. A DATA frame without flags changes only the flow-control windows, so it can bypass h2 if
:class:`Window` refills them. All other frames are left to h2.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Final

OTHER_FRAMES: Final = 0
"""The stream id that marks frames for h2. No DATA frame has this id."""
REFILL_BYTES: Final = 1024 * 1024
_HEADER: Final = struct.Struct(">BHHI")
"""The length in two parts, type and flags together, and the stream (RFC 9113, 4.1)."""
_PLAIN_DATA: Final = 0x0000
_GOAWAY: Final = 0x0700
_WINDOW_UPDATE: Final = 0x0800
_STREAM_MASK: Final = 2**31 - 1
_FRAME_BYTES_MAX: Final = 16_384
"""Longer frames are illegal, and are left for h2 to reject."""


class FrameSplitter:
    """Tracks the frame boundaries of one connection."""

    def __init__(self) -> None:
        self._begun_header = b""
        self._stream = OTHER_FRAMES
        self._left_bytes = 0
        self.has_seen_goaway = False

    def split(self, data: bytes) -> Iterator[tuple[int, list[memoryview]]]:
        """Yield, in order, a stream id with pieces of its data, or :data:`OTHER_FRAMES` with bytes for h2."""
        view = memoryview(self._begun_header + data)
        stream = self._stream
        at = self._left_bytes
        size = len(view)
        header_bytes = _HEADER.size
        pieces = [view[:at]] if at else []
        while at + header_bytes <= size:
            high, low, kind, number = _HEADER.unpack_from(view, at)
            if kind == _GOAWAY:
                self.has_seen_goaway = True
            length = high << 16 | low
            number = number & _STREAM_MASK if kind == _PLAIN_DATA and length <= _FRAME_BYTES_MAX else OTHER_FRAMES
            if number != stream and pieces:
                yield stream, pieces
                pieces = []
            stream = number
            end = at + header_bytes + length
            pieces.append(view[at if number == OTHER_FRAMES else at + header_bytes : end])
            at = end
        self._begun_header = bytes(view[at:])
        self._stream = stream
        self._left_bytes = max(at - size, 0)
        if pieces:
            yield stream, pieces


class Window:
    """Flow control for the data that bypasses h2, on one stream or (stream 0) the whole connection."""

    def __init__(self, stream: int) -> None:
        self._stream = stream
        self._used_bytes = 0

    def refill(self, size_bytes: int) -> bytes:
        """Count received bytes. Returns a WINDOW_UPDATE frame if one is due, else empty bytes."""
        self._used_bytes += size_bytes
        if self._used_bytes < REFILL_BYTES:
            return b""
        increment = self._used_bytes.to_bytes(4, "big")
        self._used_bytes = 0
        return _HEADER.pack(0, len(increment), _WINDOW_UPDATE, self._stream) + increment
