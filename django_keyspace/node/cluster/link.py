"""A connection between two nodes: handshake, frames, and a bounded queue.

A frame's body is one tuple in msgpack. A frame longer than :data:`PIECE_BYTES` is sent in pieces, so that a heartbeat never
waits for the end of a large append or a snapshot. The first byte tells them apart:

==============================  ======================================================================================
tuple (0x80 and above)          a whole frame
:data:`MORE` and bytes          a piece of a long frame; only one long frame is in flight at a time
:data:`LAST` and bytes          its last piece
:data:`ALIVE`                   a keep-alive without data
==============================  ======================================================================================

The send queue is bounded for each kind of frame: see :data:`SHARES`. A frame that does not fit is dropped whole, since the
consensus core recovers from lost messages.
"""

import asyncio
import contextlib
import socket
import ssl
from collections import deque
from time import monotonic
from typing import Any, Final, Protocol, cast

from django_keyspace.exceptions import KeyspaceError, NoConnection, ProtocolError
from django_keyspace.node.cluster.handshake import IncomingHandshake, OutgoingHandshake, PeerHello
from django_keyspace.node.security.audit_log import UNKNOWN_CALLER, caller_of
from django_keyspace.protocol.arriving import ArrivingBody
from django_keyspace.protocol.frames import (
    CONNECTION_ID,
    HEADER_BYTES,
    HELLO_BYTES_MAX,
    Decoder,
    Encoder,
    FrameReader,
    connection_error,
)
from django_keyspace.protocol.large_frames import LongFrame, long_frame

PIECE_BYTES: Final = 128 * 1024
PIECES_MAX: Final = 8
"""The maximum number of pieces to send in one iteration of the loop."""
MORE: Final = 0
LAST: Final = 1
ALIVE: Final = 2
OUTPUT_BYTES_HIGH: Final = 256 * 1024
"""The limit on unsent bytes in the kernel. The rest is queued here, where urgent frames can overtake it."""
GREETING_TIMEOUT_S: Final = 5.0
TCP_NOTSENT_LOWAT: Final = getattr(socket, "TCP_NOTSENT_LOWAT", 25 if hasattr(socket, "TCP_QUICKACK") else None)
"""Some builds of Python for Linux have no name for this socket option."""
_NOT_SENT_BYTES: Final = 128 * 1024
_RECEIVED_BYTES: Final = 512 * 1024
"""The limit on unread bytes in the kernel. More would delay heartbeats when this process is slow."""

URGENT: Final = 0
"""Heartbeats, votes and answers."""
APPENDS: Final = 1
SNAPSHOTS: Final = 2
SHARES: Final = (1 * 1024 * 1024, 32 * 1024 * 1024, 4 * 1024 * 1024)
"""The queue limit in bytes for each kind of frame. One frame may exceed it if that queue is empty."""

_ALIVE_FRAME: Final = b"\0\0\0\1" + bytes((ALIVE,))


class LinkOwner(Protocol):
    """Receives the events of a link."""

    def link_up(self, link: PeerLink) -> None:
        """Called after the handshake. Raises :class:`KeyspaceError` to close the link."""

    def link_frames(self, link: PeerLink, frames: list[Any]) -> None:
        """Called with received frames. Raises :class:`KeyspaceError` to close the link."""

    def link_down(self, link: PeerLink, error: Exception | None) -> None:
        """Called once when the connection has closed."""


class PeerLink(asyncio.Protocol):
    """The protocol object of a connection between nodes.

    Arguments:
        owner: receives the link's events.
        handshake: this side's handshake.
        frame_bytes_max: the size limit of a frame, whole or in pieces.
        expected: the member that this node dialled; None for an incoming connection.

    Attributes:
        caller: the other end of an incoming connection.
        is_up: whether frames may be sent.
        begun_s: ``time.monotonic()`` when this object was made.
        heard_s: when data was last received.
        sent_s: when data was last sent.
        dropped: the number of frames that did not fit into the queue.
        refusal: the error with which the other side closed the connection.
    """

    def __init__(
        self,
        owner: LinkOwner,
        handshake: OutgoingHandshake | IncomingHandshake,
        frame_bytes_max: int,
        expected: str | None = None,
    ) -> None:
        self.expected = expected
        self.caller = UNKNOWN_CALLER
        self._owner = owner
        self._handshake = handshake
        self._frame_bytes_max = frame_bytes_max
        self._transport: asyncio.Transport | None = None
        self._timer: asyncio.TimerHandle | None = None
        # Until the handshake is complete, frames must be small, and are read one at a time.
        self._reader = FrameReader(HELLO_BYTES_MAX)
        self._reader.one_by_one = True
        self._decode = Decoder().decode
        self._encode = Encoder(frame_bytes_max).encode
        # The pieces of the long frame that is being received.
        self._pieces = ArrivingBody()
        # One queue, and its size, for each kind of frame: URGENT, APPENDS and SNAPSHOTS.
        self._queues: tuple[deque[bytes | LongFrame], ...] = (deque(), deque(), deque())
        self._queued_bytes = [0, 0, 0]
        # The long frame that is being sent, the offset reached, and its kind.
        self._long_in_progress: tuple[bytes | LongFrame, int, int] | None = None
        self._paused = False  # set while the transport's buffer is full
        self._is_down = False
        self.is_up = False
        self.begun_s = self.heard_s = self.sent_s = monotonic()
        self.dropped = 0
        self.refusal: KeyspaceError | None = None

    @property
    def peer(self) -> PeerHello:
        """The other node's hello. Available only after the handshake."""
        if self._handshake.peer is None:
            raise NoConnection("The other node has not identified itself.")
        return self._handshake.peer

    @property
    def is_greeted(self) -> bool:
        """Whether the other node's hello has arrived."""
        return self._handshake.peer is not None

    @property
    def owes_proof(self) -> bool:
        """Whether the other side has connected and sent its hello, but has not proved that it knows the secret."""
        return isinstance(self._handshake, IncomingHandshake) and self._handshake.owes_proof

    @property
    def shows_certificate(self) -> bool:
        """Whether the other side has presented an accepted certificate."""
        return self._transport is not None and bool(self._transport.get_extra_info("peercert"))

    # Event loop callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the handshake."""
        self._start_handshake(transport)

    def take_over(self, transport: asyncio.Transport, hello: Any, reader: FrameReader) -> None:
        """Take over a connection whose first message another protocol object has read.

        Arguments:
            transport: the connection; its protocol is this object from now on.
            hello: the message.
            reader: the reader that parsed it, which still holds any later data.
        """
        transport.set_protocol(self)
        self.caller = caller_of(transport)
        self._start_handshake(transport)
        self._reader = reader
        try:
            self._advance_handshake(hello)
        except KeyspaceError as error:
            self.refuse(error)
        # Process the data that the reader still holds.
        self.data_received(b"")

    def _start_handshake(self, transport: asyncio.BaseTransport) -> None:
        self._transport = stream = cast("asyncio.Transport", transport)
        stream.set_write_buffer_limits(high=OUTPUT_BYTES_HIGH)
        _limit_kernel_buffers(stream)
        self._timer = asyncio.get_running_loop().call_later(GREETING_TIMEOUT_S, self._handshake_timed_out)
        self._send_messages(self._handshake.first())

    def data_received(self, data: bytes) -> None:
        """Process received bytes."""
        self.heard_s = monotonic()
        if self._transport is not None:
            try:
                self._process_data(data)
            except KeyspaceError as error:
                self.refuse(error)

    def _process_data(self, data: bytes) -> None:
        """Parse received bytes: first the messages of the handshake, and then frames, which go to the owner.

        Raises :class:`KeyspaceError` for invalid data, or if the other node has refused this one. The frames before
        that point are still delivered.
        """
        while not self.is_up:
            bodies = self._reader.feed(data)
            if not bodies or self._transport is None:
                return
            # The reader keeps the rest of the data, so it must not be fed again.
            data = b""
            self._advance_handshake(self._decode(bodies[0]))
        frames: list[Any] = []
        try:
            whole_bodies: list[Any] = self._reader.feed(data)  # none is longer than a piece, so all are bytes
            for body in whole_bodies:
                first_byte = body[0]
                # A whole frame begins with a higher byte than the markers MORE, LAST and ALIVE. Keep-alives are
                # skipped.
                if first_byte > ALIVE:
                    frames.append(self._decode(body))
                elif first_byte != ALIVE and (long_body := self._add_piece(body, is_last=first_byte == LAST)):
                    frames.append(self._decode(long_body))
            # Nothing follows a refusal, so only the last frame can be one.
            refusal = connection_error(frames[-1]) if frames else None
            if refusal is not None:
                del frames[-1]
                raise refusal
        finally:
            if frames:
                self._owner.link_frames(self, frames)

    def _add_piece(self, body: bytes, *, is_last: bool) -> ArrivingBody | None:
        """Add a piece to the current long frame. Returns the whole frame after its last piece."""
        pieces = self._pieces
        if len(pieces) + len(body) - 1 > self._frame_bytes_max:
            raise ProtocolError(f"A fragmented frame exceeds the limit of {self._frame_bytes_max:,} bytes.")
        pieces.feed(memoryview(body)[1:])
        if not is_last:
            return None
        self._pieces = ArrivingBody()
        return pieces

    def pause_writing(self) -> None:
        """Stop sending while the transport's buffer is full."""
        self._paused = True

    def resume_writing(self) -> None:
        """Resume sending."""
        self._paused = False
        # Deferred, because writing could pause again while the transport is still calling this method.
        asyncio.get_running_loop().call_soon(self._send_queued)

    def connection_lost(self, error: Exception | None) -> None:
        """Report the closed connection to the owner."""
        self.is_up = False
        self._transport = None
        if self._timer is not None:
            self._timer.cancel()
        if not self._is_down:
            self._is_down = True
            self._owner.link_down(self, self.refusal or _translate_error(error))

    # Sending

    def send(self, frame: Any, kind: int = URGENT) -> bool:
        """Send or queue a frame, or drop it if the queue is full.

        Arguments:
            frame: nested tuples of plain values.
            kind: :data:`URGENT`, :data:`APPENDS` or :data:`SNAPSHOTS`.
        Returns:
            False if it was dropped.
        """
        transport = self._transport
        if transport is None or not self.is_up:
            return False
        # Fast path: long_frame() avoids copying a single large entry, and returns None for any other message.
        # Its result is not bytes, but its slices are, hence data[:] below.
        data = (long_frame(frame) if kind == APPENDS else None) or self._encode(frame)
        size = len(data)
        is_large = size > PIECE_BYTES
        if is_large and kind == URGENT:
            kind = APPENDS  # it travels in pieces, between which the heartbeats must be able to pass
        if not is_large and not self._paused and self._long_in_progress is None:  # nothing is waiting to be sent
            transport.write(data[:])
            self.sent_s = monotonic()
            return True
        # An empty queue takes a frame of any size.
        if self._queued_bytes[kind] and self._queued_bytes[kind] + size > SHARES[kind]:
            self.dropped += 1
            return False
        self._queued_bytes[kind] += size
        self._queues[kind].append(data)
        self._send_queued()
        return True

    def keep_alive(self) -> None:
        """Send a keep-alive, unless other data is being sent."""
        if self._transport is not None and self.is_up and not self._paused:
            self._transport.write(_ALIVE_FRAME)
            self.sent_s = monotonic()

    def _send_queued(self) -> None:
        """Send queued frames until the queues are empty or the transport's buffer is full.

        Urgent frames go first, then the rest of a long frame, then appends, then snapshots.
        """
        pieces_sent = 0
        while (transport := self._transport) is not None and not self._paused:
            # The queues are in order of priority, so this is the most urgent kind that has a frame, or None.
            kind = next((kind for kind, queue in enumerate(self._queues) if queue), None)
            if kind != URGENT and self._long_in_progress is not None:
                if pieces_sent == PIECES_MAX:  # yield to the loop, above all for heartbeats
                    asyncio.get_running_loop().call_soon(self._send_queued)
                    break
                pieces_sent += 1
                transport.write(self._next_piece(*self._long_in_progress))
            elif kind is None:
                break
            else:
                self._start_next_frame(transport, kind)
        self.sent_s = monotonic()

    def _start_next_frame(self, transport: asyncio.Transport, kind: int) -> None:
        """Send the next frame of a queue, or make it the long frame in progress if it has to go in pieces."""
        data = self._queues[kind].popleft()
        if len(data) <= PIECE_BYTES:
            self._queued_bytes[kind] -= len(data)
            transport.write(data[:])
        else:
            # The frame's own header is skipped, since each piece gets one.
            self._long_in_progress = data, HEADER_BYTES, kind

    def _next_piece(self, data: bytes | LongFrame, begin: int, kind: int) -> bytes:
        end = min(begin + PIECE_BYTES, len(data))
        is_last = end == len(data)
        self._long_in_progress = None if is_last else (data, end, kind)
        if is_last:
            self._queued_bytes[kind] -= len(data)
        marker = bytes((LAST if is_last else MORE,))
        body_bytes = len(marker) + end - begin
        header = body_bytes.to_bytes(HEADER_BYTES, "big")
        return header + marker + data[begin:end]

    def _send_messages(self, messages: list[Any]) -> None:
        if self._transport is not None and messages:
            self._transport.write(b"".join(map(self._encode, messages)))

    # Handshake and closing

    def _advance_handshake(self, message: Any) -> None:
        """Pass the handshake a received message, and send its replies. If that completes it, the link is up."""
        handshake = self._handshake
        replies = handshake.take(message)
        if handshake.done:
            if self._timer is not None:
                self._timer.cancel()
            self._reader.one_by_one = False
            # The limit fits one piece, or a whole frame of that size.
            self._reader.frame_bytes_max = PIECE_BYTES + HEADER_BYTES
            self._send_messages(replies)
            self.is_up = True
            self._owner.link_up(self)
        else:
            self._send_messages(replies)

    def _handshake_timed_out(self) -> None:
        self.refuse(ProtocolError(f"No handshake within {GREETING_TIMEOUT_S:.0f} seconds."))

    def refuse(self, error: KeyspaceError) -> None:
        """Send an error and close. If the other side has already sent a reason, that one is reported."""
        if self._transport is None:
            return
        self.refusal = self.refusal or error
        self._send_messages([(CONNECTION_ID, error.code, str(error))])
        self.close()

    def close(self) -> None:
        """Close once the transport has sent its buffered data."""
        self.is_up = False
        if self._transport is not None:
            self._transport.close()

    def abort(self, error: KeyspaceError | None = None) -> None:
        """Close at once."""
        self.is_up = False
        self.refusal = self.refusal or error
        if self._transport is not None:
            self._transport.abort()


def _limit_kernel_buffers(transport: asyncio.Transport) -> None:
    """Keep the kernel's send and receive buffers small, since urgent frames cannot overtake data in them."""
    connection: Any = transport.get_extra_info("socket")
    if connection is None or connection.family == getattr(socket, "AF_UNIX", None):
        return
    with contextlib.suppress(OSError):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVED_BYTES)
        if TCP_NOTSENT_LOWAT is not None:
            connection.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, _NOT_SENT_BYTES)


def _translate_error(error: Exception | None) -> KeyspaceError | None:
    """Translate a connection error into a :class:`KeyspaceError`."""
    if error is None or isinstance(error, KeyspaceError):
        return error
    if isinstance(error, ssl.SSLError):
        return NoConnection(f"TLS failed: {error.reason or error}.")
    return NoConnection(f"The connection broke: {getattr(error, 'strerror', None) or error or type(error).__name__}.")
