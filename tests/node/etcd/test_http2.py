"""The HTTP/2 connection to etcd: messages, flow control, paused reading and malformed replies."""

import asyncio
import logging
from collections.abc import Sequence
from typing import Any

import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived, Event, RequestReceived, StreamReset
from hypothesis import given
from hypothesis import strategies as st

from django_keyspace.node.etcd.rpc.failures import CallFailed, explain
from django_keyspace.node.etcd.rpc.http2 import WINDOW_BYTES, Connection, Header

FINE = (b"grpc-status", b"0")


def message(data: bytes) -> bytes:
    return b"\0" + len(data).to_bytes(4, "big") + data


class Wire(asyncio.Transport):
    """The other side of a connection, in this process: a server of HTTP/2."""

    def __init__(self, *, speaks: bool = True) -> None:
        super().__init__()
        self.server = H2Connection(H2Configuration(client_side=False, header_encoding=None))
        self.events: list[Event] = []
        self.is_over = self.is_paused = False
        self.connection = Connection("here:1", "http")
        self.connection.connection_made(self)
        if speaks:
            self.server.initiate_connection()
            self.give()

    def write(self, data: Any) -> None:
        self.events += self.server.receive_data(bytes(data))

    def abort(self) -> None:
        self.is_over = True

    def is_closing(self) -> bool:
        return self.is_over

    def pause_reading(self) -> None:
        self.is_paused = True

    def resume_reading(self) -> None:
        self.is_paused = False

    def give(self, sizes: Sequence[int] = ()) -> None:
        """Deliver the server's output in reads of these sizes, and the rest in one."""
        data = self.server.data_to_send()
        for size in sizes:
            self.connection.data_received(data[:size])
            data = data[size:]
        self.connection.data_received(data)

    def answer(self, number: int, *messages: bytes, frame_bytes: int = 16_384, ends: bool = True) -> None:
        """Have the server answer a call."""
        self.server.send_headers(number, [(b":status", b"200")])
        data = b"".join(map(message, messages))
        for at in range(0, len(data), frame_bytes):
            self.server.send_data(number, data[at : at + frame_bytes])
        if ends:
            self.server.send_headers(number, [FINE], end_stream=True)

    def request(self, number: int) -> bytes:
        """What has come of a request."""
        return b"".join(one.data for one in self.events if isinstance(one, DataReceived) and one.stream_id == number)


class Caller:
    """Notes what comes."""

    def __init__(self) -> None:
        self.found: list[bytes] = []
        self.ended: list[CallFailed | None] = []

    def take(self, message: bytes) -> None:
        self.found.append(bytes(message))

    def end(self, failure: CallFailed | None) -> None:
        self.ended.append(failure)


@pytest.fixture
async def wire() -> Wire:
    """A connection that is ready."""
    wire = Wire()
    await wire.connection.ready
    return wire


def begin(
    wire: Wire, request: bytes = b"?", *, headers: Sequence[Header] = (), is_last: bool = True
) -> tuple[int, Caller]:
    caller = Caller()
    return wire.connection.begin("/x", headers, request, caller, is_last=is_last), caller


async def test_unary_call(wire: Wire) -> None:
    number, caller = begin(wire, b"hello", headers=[(b"token", b"t")])
    (asked,) = [event for event in wire.events if isinstance(event, RequestReceived)]
    assert {(b":path", b"/x"), (b":authority", b"here:1"), (b"token", b"t")} <= set(asked.headers)
    assert wire.request(number) == message(b"hello")
    wire.answer(number, b"hi", ends=False)
    wire.give()
    assert (caller.found, caller.ended) == ([b"hi"], [])
    wire.server.send_headers(number, [FINE], end_stream=True)
    wire.give()
    assert caller.ended == [None]


@pytest.mark.slow
@given(
    st.lists(st.integers(0, 40_000), max_size=6), st.lists(st.integers(1, 60_000), max_size=8), st.integers(1, 16_384)
)
def test_messages_are_reassembled_from_any_framing(sizes: list[int], reads: list[int], frame_bytes: int) -> None:
    async def run() -> None:
        wire = Wire()
        number, caller = begin(wire)
        messages = [bytes((place + 1,)) * size for place, size in enumerate(sizes)]
        wire.answer(number, *messages, frame_bytes=max(frame_bytes, sum(sizes) // 200))
        wire.give(reads)
        assert (caller.found, caller.ended) == (messages, [None])

    asyncio.run(run())


async def test_large_request_respects_flow_control(wire: Wire) -> None:
    request = bytes(range(256)) * 400
    number, _ = begin(wire, request)
    assert len(wire.request(number)) == 65_535
    wire.server.increment_flow_control_window(10**6)
    wire.give()
    assert len(wire.request(number)) == 65_535, "this call may not"
    wire.server.increment_flow_control_window(10**6, number)
    wire.give()
    assert wire.request(number) == message(request)


async def test_receive_window_is_replenished(wire: Wire) -> None:
    number, caller = begin(wire, is_last=False)
    data = message(bytes(3 * WINDOW_BYTES))
    wire.server.send_headers(number, [(b":status", b"200")])
    for at in range(0, len(data), 16_384):
        assert wire.server.local_flow_control_window(number) > WINDOW_BYTES // 4
        wire.server.send_data(number, data[at : at + 16_384])
        wire.give()
    assert len(caller.found[0]) == 3 * WINDOW_BYTES


@pytest.mark.slow
@given(
    st.lists(st.tuples(st.integers(0, 1), st.integers(0, 30), st.none() | st.integers(0, 9)), max_size=12),
    st.integers(1, 50),
)
def test_plain_and_padded_frames_of_two_calls_keep_their_order(frames: list[Any], read_bytes: int) -> None:
    async def run() -> None:
        wire = Wire()
        calls = [begin(wire), begin(wire)]
        messages = [[bytes(range(100)), b"", b"one"], [b"two", bytes(range(100, 200))]]
        unsent = [b"".join(map(message, some)) for some in messages]
        for number, _ in calls:
            wire.answer(number, ends=False)
        for call, size, padding in [*frames, (0, 999, None), (1, 999, None)]:
            wire.server.send_data(calls[call][0], unsent[call][:size], pad_length=padding)
            unsent[call] = unsent[call][size:]
        for number, _ in calls:
            wire.server.send_headers(number, [FINE], end_stream=True)
        wire.give([read_bytes] * (600 // read_bytes))
        assert [(caller.found, caller.ended) for _, caller in calls] == [(some, [None]) for some in messages]

    asyncio.run(run())


async def test_answers_to_cancelled_calls_do_not_use_up_the_connection(wire: Wire) -> None:
    for _ in range(30):
        number, _ = begin(wire)
        wire.answer(number, bytes(WINDOW_BYTES // 10), ends=False)
        late = wire.server.data_to_send()
        wire.connection.cancel(number)
        wire.connection.data_received(late)
    assert WINDOW_BYTES // 2 < wire.server.outbound_flow_control_window <= WINDOW_BYTES + 65_535


async def test_error_has_its_status_name_and_message(wire: Wire) -> None:
    number, caller = begin(wire)
    failed = [(b":status", b"200"), (b"grpc-status", b"14"), (b"grpc-message", b"etcdserver: no%20leader")]
    wire.server.send_headers(number, failed, end_stream=True)
    wire.give()
    (failure,) = caller.ended
    assert failure is not None and (failure.code, failure.details) == ("UNAVAILABLE", "etcdserver: no leader")


async def test_late_reply_to_a_cancelled_call_is_ignored(wire: Wire) -> None:
    number, caller = begin(wire)
    wire.answer(number, b"late")
    late = wire.server.data_to_send()
    wire.connection.cancel(number)
    wire.connection.cancel(number)
    wire.connection.data_received(late)
    assert (caller.found, caller.ended, wire.is_over) == ([], [], False)


async def test_stream_ended_by_the_server_is_reset(wire: Wire) -> None:
    number, caller = begin(wire, is_last=False)
    wire.answer(number)
    wire.give()
    assert caller.ended == [None]
    assert isinstance(wire.events[-1], StreamReset) and wire.events[-1].stream_id == number


async def test_request_refused_before_it_is_fully_sent(wire: Wire) -> None:
    number, caller = begin(wire, bytes(100_000))
    wire.server.increment_flow_control_window(10**6)
    wire.server.increment_flow_control_window(10**6, number)
    wire.server.send_headers(number, [(b":status", b"200"), (b"grpc-status", b"8")], end_stream=True)
    wire.server.reset_stream(number)
    wire.give()
    (failure,) = caller.ended
    assert failure is not None and failure.code == "RESOURCE_EXHAUSTED"
    _, caller = begin(wire)
    assert not wire.is_over


async def test_token_is_never_logged(wire: Wire, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.DEBUG):
        number, _ = begin(wire, headers=[(b"token", b"hunter2")])
        wire.answer(number)
        wire.give()
    assert "hunter2" not in caplog.text


async def test_too_many_calls_are_refused_one_by_one(wire: Wire) -> None:
    wire.server.update_settings({3: 1})
    wire.give()
    _, caller = begin(wire)
    with pytest.raises(CallFailed, match="too many requests"):
        begin(wire)
    assert caller.ended == []


async def test_stream_reading_pauses_until_a_caller_waits(wire: Wire) -> None:
    async def stream() -> None:
        while not wire.is_paused:
            news()
            await asyncio.sleep(0)

    def news() -> None:
        wire.server.send_data(number, message(b"news"))
        wire.give()

    number, _ = begin(wire, is_last=False)
    wire.server.send_headers(number, [(b":status", b"200")])
    await stream()
    while wire.is_paused:  # it goes on by itself
        await asyncio.sleep(0.01)
    await stream()
    wire.connection.hurry()
    assert not wire.is_paused
    await stream()
    call, caller = begin(wire)
    assert not wire.is_paused
    wire.connection._prompt_until_s = 0.0
    news()
    news()
    assert not wire.is_paused, "the call waits for its answer"
    wire.answer(call)
    wire.give()
    assert caller.ended == [None]
    await stream()


# --- The end ----------------------------------------------------------------------------------------------------------


async def test_lost_connection_fails_all_calls(wire: Wire) -> None:
    _, caller = begin(wire)
    wire.server.close_connection()
    wire.give()
    assert wire.is_over and isinstance(caller.ended[0], CallFailed)


@pytest.mark.parametrize("data", [b"\1\0\0\0\1x", b"\0\xff\xff\xff\xff"])
async def test_malformed_messages_end_the_call(wire: Wire, data: bytes) -> None:
    number, caller = begin(wire)
    wire.answer(number, ends=False)
    wire.server.send_data(number, data)
    wire.give()
    assert wire.is_over and isinstance(caller.ended[0], CallFailed)


@given(st.binary(max_size=200))
def test_garbage_ends_the_call_exactly_once(data: bytes) -> None:
    async def run() -> None:
        wire = Wire()
        _, caller = begin(wire)
        wire.connection.data_received(data)
        wire.connection.connection_lost(None)
        assert len(caller.ended) == 1

    asyncio.run(run())


async def test_another_protocol_is_recognized() -> None:
    wire = Wire(speaks=False)
    wire.connection.data_received(b"HTTP/1.1 400 Bad Request\r\n\r\n")
    with pytest.raises(CallFailed, match="Failed parsing HTTP/2"):
        await wire.connection.ready


@pytest.mark.parametrize("is_connected", [True, False])
async def test_a_clean_shutdown_is_not_taken_for_another_protocol(is_connected: bool) -> None:
    settings, goaway, ping = (bytes((0, 0, size, kind)) + bytes(5 + size) for kind, size in ((4, 0), (7, 8), (6, 8)))
    wire = Wire(speaks=is_connected)
    wire.connection.data_received(settings + goaway + ping)
    assert str(explain(wire.connection.failure).error) == "the member is closing the connection"
