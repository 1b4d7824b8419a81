"""An HTTP/2 connection for gRPC. h2 implements the protocol; this module frames messages and batches reads."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Final, Protocol, cast
from urllib.parse import unquote

import hpack
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.events import (
    ConnectionTerminated,
    DataReceived,
    Event,
    RemoteSettingsChanged,
    ResponseReceived,
    StreamEnded,
    StreamReset,
    TrailersReceived,
    WindowUpdated,
)
from h2.exceptions import ProtocolError
from h2.settings import SettingCodes, Settings

from django_keyspace.node.etcd.rpc.data_frames import OTHER_FRAMES, FrameSplitter, Window
from django_keyspace.node.etcd.rpc.failures import CallFailed

Header = tuple[bytes, bytes]
"""A name and a value."""

# Below WARNING, hpack logs all headers, including the tokens of etcd's users.
logging.getLogger(hpack.__name__).setLevel(logging.WARNING)

_PREFIX_BYTES: Final = 5
"""Each gRPC message starts with a compression flag and its size."""
WINDOW_BYTES: Final = 8 * 1024 * 1024
"""The flow-control window for received data."""
HEADERS_BYTES_MAX: Final = 64 * 1024
MESSAGE_BYTES_MAX: Final = 2**30
READ_BYTES: Final = 250_000
"""A read of this size suggests that the socket's buffer holds more."""
GATHER_S: Final = 0.04
"""The read interval while only watch events arrive. Each read costs as much as processing tens of kilobytes."""
PROMPT_S: Final = 0.1
"""How long reads are not batched after a call or :meth:`Connection.hurry`."""
_SHUTTING_DOWN: Final = "the member is closing the connection"
_STATUS_TEXT: Final = (
    "OK CANCELLED UNKNOWN INVALID_ARGUMENT DEADLINE_EXCEEDED NOT_FOUND ALREADY_EXISTS PERMISSION_DENIED RESOURCE_EXHAUSTED "
    "FAILED_PRECONDITION ABORTED OUT_OF_RANGE UNIMPLEMENTED INTERNAL UNAVAILABLE DATA_LOSS UNAUTHENTICATED"
)
_STATUS_NAMES: Final = _STATUS_TEXT.split()


class Caller(Protocol):
    """Receives the responses to a call."""

    def take(self, message: bytes) -> None:
        """Take a response message."""

    def end(self, failure: CallFailed | None) -> None:
        """Take the call's final status; None means success."""


class _Stream:
    """A call in progress."""

    def __init__(self, number: int, caller: Caller, request: bytes, is_last: bool) -> None:
        self.caller = caller
        self.is_last = is_last
        self.unsent = memoryview(b"\0" + len(request).to_bytes(_PREFIX_BYTES - 1, "big") + request)
        self.headers: dict[bytes, bytes] = {}
        self.window = Window(number)
        self._pieces: list[memoryview] = []
        self._is_prefix = True
        self._missing_bytes = _PREFIX_BYTES

    def take(self, pieces: Iterable[memoryview]) -> None:
        """Reassemble messages. Raises :class:`CallFailed` for one that is too large or compressed."""
        for piece in pieces:
            while len(piece) >= self._missing_bytes:
                whole = b"".join([*self._pieces, piece[: self._missing_bytes]])
                piece = piece[self._missing_bytes :]
                self._pieces = []
                if self._is_prefix:
                    self._is_prefix = False
                    self._missing_bytes = _size_in(whole)
                else:
                    self._is_prefix = True
                    self._missing_bytes = _PREFIX_BYTES
                    self.caller.take(whole)
            if piece:
                self._pieces.append(piece)
                self._missing_bytes -= len(piece)


def _size_in(prefix: bytes) -> int:
    if prefix[0]:
        raise CallFailed("INTERNAL", "its answer is compressed")
    size = int.from_bytes(prefix[1:], "big")
    if size > MESSAGE_BYTES_MAX:
        raise CallFailed("INTERNAL", "its answer is too large")
    return size


class Connection(asyncio.Protocol):
    """The protocol object of one HTTP/2 connection. It runs on the loop's thread.

    Attributes:
        ready: done when the other side has shown that it speaks HTTP/2.
        failure: why the connection has ended; None while it is open.
    """

    def __init__(self, authority: str, scheme: str) -> None:
        self._fixed: list[Header] = [
            (b":method", b"POST"),
            (b":scheme", scheme.encode()),
            (b":authority", authority.encode()),
            (b"content-type", b"application/grpc"),
            (b"te", b"trailers"),
        ]
        self._loop = asyncio.get_running_loop()
        self.ready: asyncio.Future[None] = self._loop.create_future()
        self.failure: CallFailed | None = None
        self._transport: asyncio.Transport | None = None
        self._http = H2Connection(H2Configuration(client_side=True, header_encoding=None))
        self._splitter = FrameSplitter()
        self._window = Window(0)
        self._streams: dict[int, _Stream] = {}
        self._read_at_s = self._prompt_until_s = 0.0
        self._resuming: asyncio.TimerHandle | None = None

    # --- Calls --------------------------------------------------------------------------------------------------------

    def begin(self, path: str, headers: Sequence[Header], request: bytes, caller: Caller, *, is_last: bool) -> int:
        """Begin a call, and send its request.

        Arguments:
            path: the method's path.
            headers: headers in addition to the fixed ones.
            request: the message.
            caller: receives the responses, never before this method returns.
            is_last: whether no further request follows, which a server may wait for.
        Returns:
            The call's stream id.
        Raises:
            CallFailed: the other side accepts no more calls.
        """
        method, *rest = self._fixed
        self.hurry()
        try:
            number = self._http.get_next_available_stream_id()
            self._http.send_headers(number, [method, (b":path", path.encode()), *rest, *headers])
        except ProtocolError as error:
            raise CallFailed("UNAVAILABLE", f"too many requests: {error}") from None
        self._streams[number] = _Stream(number, caller, request, is_last)
        self._send(number)
        self._flush()
        return number

    def hurry(self) -> None:
        """Stop batching reads for a moment, because a caller is waiting."""
        self._prompt_until_s = self._loop.time() + PROMPT_S
        if self._resuming is not None:
            self._resuming.cancel()
            self._resume()

    def cancel(self, number: int) -> None:
        """Cancel a call."""
        if self._streams.pop(number, None) is not None and self.failure is None:
            self._reset(number)
            self._flush()

    def close(self, failure: CallFailed) -> None:
        """End the connection; all calls fail."""
        if self._transport is not None:
            self._transport.abort()
        self._end(failure)

    def _send(self, number: int) -> None:
        """Send as much of a request as flow control allows."""
        stream = self._streams[number]
        # The other side may have ended the call already; a later event reports that.
        with suppress(ProtocolError):
            while stream.unsent:
                most = min(self._http.local_flow_control_window(number), self._http.max_outbound_frame_size)
                if most <= 0:
                    return
                part, stream.unsent = stream.unsent[:most], stream.unsent[most:]
                self._http.send_data(number, bytes(part), end_stream=stream.is_last and not stream.unsent)

    def _reset(self, number: int) -> None:
        with suppress(ProtocolError):  # the other side may have ended the call already
            self._http.reset_stream(number, ErrorCodes.CANCEL)

    def _flush(self) -> None:
        """Write h2's pending output to the transport."""
        if self._transport is not None and (data := self._http.data_to_send()):
            self._transport.write(data)

    # --- Transport callbacks ------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """See :class:`asyncio.BaseProtocol`."""
        self._transport = cast(asyncio.Transport, transport)
        wanted = {
            SettingCodes.ENABLE_PUSH: 0,
            SettingCodes.INITIAL_WINDOW_SIZE: WINDOW_BYTES,
            SettingCodes.MAX_HEADER_LIST_SIZE: HEADERS_BYTES_MAX,
        }
        self._http.local_settings = Settings(client=True, initial_values=wanted)
        self._http.initiate_connection()
        self._http.increment_flow_control_window(WINDOW_BYTES)
        self._flush()

    def data_received(self, data: bytes) -> None:
        """See :class:`asyncio.Protocol`."""
        try:
            # h2 would read this as the header of a long frame, and wait
            if not self.ready.done() and data.startswith(b"HTTP/1"):
                raise ProtocolError("the answer is one of HTTP/1")
            for number, pieces in self._splitter.split(data):
                if number != OTHER_FRAMES:
                    self._take_data(number, pieces)
                    continue
                for event in self._http.receive_data(b"".join(pieces)):
                    self._take(event)
        except CallFailed as failed:
            self.close(failed)
        except ProtocolError as error:
            # A member that shuts down sends GOAWAY and then PING, and h2 rejects every frame after GOAWAY.
            words = _SHUTTING_DOWN if self._splitter.has_seen_goaway else f"Failed parsing HTTP/2: {error}"
            self.close(
                CallFailed("UNAVAILABLE", words if self.ready.done() else f"failed to connect: last error: {words}")
            )
        else:
            self._flush()
            if len(data) < READ_BYTES:
                self._gather()

    def _take_data(self, number: int, pieces: list[memoryview]) -> None:
        """Take data that bypassed h2. Data for a cancelled call still counts against the connection's window."""
        size_bytes = sum(map(len, pieces))
        frames = self._window.refill(size_bytes)
        if (stream := self._streams.get(number)) is not None:
            frames += stream.window.refill(size_bytes)
            stream.take(pieces)
        if frames and self._transport is not None:
            self._transport.write(frames)

    def _gather(self) -> None:
        """Pause reading to batch watch events, unless a caller is waiting."""
        now_s = self._loop.time()
        is_streaming = now_s - self._read_at_s < GATHER_S
        self._read_at_s = now_s
        if not is_streaming or now_s < self._prompt_until_s:
            return
        is_paused = self._resuming is not None
        if self._transport is None or is_paused or self._transport.is_closing():
            return
        # A call has sent its last request, and waits for the answer. A watch keeps its side of the stream open.
        has_waiting_call = any(stream.is_last for stream in self._streams.values())
        if not has_waiting_call:
            self._transport.pause_reading()
            self._resuming = self._loop.call_later(GATHER_S, self._resume)

    def _resume(self) -> None:
        self._resuming = None
        if self._transport is not None and not self._transport.is_closing():
            self._read_at_s = self._loop.time()
            self._transport.resume_reading()

    def eof_received(self) -> None:
        """See :class:`asyncio.BaseProtocol`."""

    def connection_lost(self, exc: Exception | None) -> None:
        """See :class:`asyncio.BaseProtocol`."""
        words = str(exc) if exc is not None else "Socket closed"
        self._end(CallFailed("UNAVAILABLE", words if self.ready.done() else f"failed to connect: last error: {words}"))

    def _end(self, failure: CallFailed) -> None:
        if self.failure is not None:
            return
        self.failure = failure
        if not self.ready.done():
            self.ready.set_exception(failure)
            self.ready.exception()  # marks the exception as retrieved
        streams, self._streams = self._streams, {}
        for stream in streams.values():
            stream.caller.end(failure)

    # --- h2 events ----------------------------------------------------------------------------------------------------

    def _take(self, event: Event) -> None:
        if isinstance(event, DataReceived):
            self._http.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
            if (stream := self._streams.get(event.stream_id)) is not None:
                stream.take([memoryview(event.data)])
        elif isinstance(event, ResponseReceived | TrailersReceived):
            if (stream := self._streams.get(event.stream_id)) is not None:
                stream.headers.update(event.headers)
        elif isinstance(event, StreamEnded):
            self._finish(event.stream_id)
        elif isinstance(event, StreamReset):
            is_refused = event.error_code == ErrorCodes.REFUSED_STREAM
            words = "too many requests" if is_refused else "the member reset the stream"
            self._finish(event.stream_id, CallFailed("UNAVAILABLE", words))
        elif isinstance(event, RemoteSettingsChanged | WindowUpdated):
            if not self.ready.done():
                self.ready.set_result(None)
            for number in list(self._streams):
                self._send(number)
        elif isinstance(event, ConnectionTerminated):
            raise CallFailed("UNAVAILABLE", _SHUTTING_DOWN)

    def _finish(self, number: int, failure: CallFailed | None = None) -> None:
        stream = self._streams.pop(number, None)
        if stream is None:
            return
        if stream.is_last:
            self._prompt_until_s = self._loop.time() + PROMPT_S
        if failure is None:
            failure = _failure_in(stream.headers)
            if stream.unsent or not stream.is_last:  # this side of the stream is still open
                self._reset(number)
        stream.caller.end(failure)


def _failure_in(headers: dict[bytes, bytes]) -> CallFailed | None:
    """Return the failure that a response's headers report, or None."""
    status = headers.get(b"grpc-status")
    if status == b"0":
        return None
    if status is None or not status.isdigit():
        http = headers.get(b":status", b"none").decode(errors="replace")
        return CallFailed("UNKNOWN", f"an answer without gRPC's status, with HTTP status {http}")
    code = int(status)
    name = _STATUS_NAMES[code] if code < len(_STATUS_NAMES) else "UNKNOWN"
    return CallFailed(name, unquote(headers.get(b"grpc-message", b"").decode(errors="replace"), errors="replace"))
