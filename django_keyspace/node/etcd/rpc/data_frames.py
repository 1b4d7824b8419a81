"""Extracts the plain DATA frames from an HTTP/2 stream before h2 parses it.

etcd sends a log in frames of 16 kB, whatever size it is offered. h2 copies each frame four times and runs it through
two state machines. A DATA frame without flags changes only the flow-control windows, so it can bypass h2 if
:class:`Window` refills them. All other frames are left to h2.
"""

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
        self._partial_header = b""
        self._stream = OTHER_FRAMES
        self._remaining_bytes = 0
        self.has_seen_goaway = False

    def split(self, data: bytes) -> Iterator[tuple[int, list[memoryview]]]:
        """Split received bytes into runs of frames, and yield each run in order as ``(stream id, slices of data)``.

        A run of plain DATA frames has the id of their stream, and only their payload. A run of other frames has the id
        :data:`OTHER_FRAMES`, and includes their headers, for h2. A frame or its header may continue in the next call.
        """
        view = memoryview(self._partial_header + data)
        current_stream = self._stream
        # The data begins with the rest of the frame that the last call ended in, if there is one.
        offset = self._remaining_bytes
        size = len(view)
        header_bytes = _HEADER.size
        pieces = [view[:offset]] if offset else []
        while offset + header_bytes <= size:
            length_high, length_low, type_and_flags, frame_stream = _HEADER.unpack_from(view, offset)
            if type_and_flags == _GOAWAY:
                self.has_seen_goaway = True
            length = length_high << 16 | length_low
            # The mask clears the id's reserved top bit. A DATA frame that is too long is left for h2 to reject.
            frame_stream = (
                frame_stream & _STREAM_MASK
                if type_and_flags == _PLAIN_DATA and length <= _FRAME_BYTES_MAX
                else OTHER_FRAMES
            )
            # This frame begins a new run, so the previous one is complete.
            if frame_stream != current_stream and pieces:
                yield current_stream, pieces
                pieces = []
            current_stream = frame_stream
            end = offset + header_bytes + length
            pieces.append(view[offset if frame_stream == OTHER_FRAMES else offset + header_bytes : end])
            offset = end
        # The data may end inside a header (offset < size) or inside a payload (offset > size).
        self._partial_header = bytes(view[offset:])
        self._stream = current_stream
        self._remaining_bytes = max(offset - size, 0)
        if pieces:
            yield current_stream, pieces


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
