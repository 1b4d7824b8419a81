"""Rule 64: the replies to large writes wait while the leader has no current successor."""

import asyncio
from typing import Any
from unittest import mock

import pytest

from django_keyspace.exceptions import NoSpace
from django_keyspace.node.server import base_connection, write_throttle
from django_keyspace.node.server.foreign_calls import StepRunner
from django_keyspace.node.server.monitoring.metrics import Metrics
from django_keyspace.node.server.write_throttle import WriteThrottle
from django_keyspace.protocol.frames import OK, ClientHello, Decoder, Encoder, FrameReader
from django_keyspace.scripting import script_call
from tests.node.replicas import once, put, session_of
from tests.node.server.fakes import Setting
from tests.node.server.fakes import setting as setting
from tests.support.waiting import until

SMALL = put(b"small", bytes(8_000))
LARGE = put(b"large", bytes(9_000))
GET = ("get", 0, b"k")


class Lag:
    """A throttle whose followers catch up when the test says so."""

    def __init__(self, metrics: Metrics) -> None:
        self.is_lasting = True
        self.throttle = WriteThrottle(asyncio.get_running_loop(), lambda: self.is_lasting, metrics)


@pytest.fixture
async def lag(setting: Setting, monkeypatch: pytest.MonkeyPatch) -> Lag:
    """Gives the server a throttle whose delays outlast the test."""
    monkeypatch.setattr(write_throttle, "BYTES_PER_S", 1)
    monkeypatch.setattr(write_throttle, "DELAY_S_MAX", 3_600)
    monkeypatch.setattr(write_throttle, "UNKNOWN_TIMEOUT_MS", 86_400_000)
    lag = Lag(setting.server.metrics)
    setting.server.throttle = lag.throttle
    return lag


class Wire(asyncio.Protocol):
    """A connection on which the test sends requests, and sees the order of the replies."""

    def __init__(self) -> None:
        self.messages: list[Any] = []
        self._reader = FrameReader(2**24)

    @classmethod
    async def to(cls, setting: Setting, **hello: Any) -> Wire:
        host, _, port = setting.address.rpartition(":")
        transport, wire = await asyncio.get_running_loop().create_connection(cls, host, int(port))
        wire.transport = transport
        wire.send(*ClientHello(**hello).message())
        await until(lambda: wire.messages)
        wire.messages.clear()
        return wire

    def send(self, *message: Any) -> None:
        self.transport.write(Encoder(2**24).encode(message))

    def data_received(self, data: bytes) -> None:
        self.messages += map(Decoder().decode, self._reader.feed(data))

    async def replies(self, count: int) -> list[int]:
        """Wait for so many replies, and return the ids of all that have come."""
        await until(lambda: len(self.messages) >= count)
        return [message[0] for message in self.messages]


async def test_small_writes_and_reads_pass_a_delayed_reply(setting: Setting, lag: Lag) -> None:
    wire = await Wire.to(setting)
    for number, call in enumerate([LARGE, SMALL], 1):
        wire.send(number, *call)
        await setting.log.answer(True)
    wire.send(3, *GET)
    assert await wire.replies(2) == [2, 3]
    assert setting.server.metrics.write_delay_s == 0
    lag.is_lasting = False
    assert await wire.replies(3) == [2, 3, 1]
    assert wire.messages[-1] == (1, OK, True)
    assert setting.server.metrics.write_delay_s > 0


@pytest.mark.parametrize("limit", ["IN_FLIGHT_MAX", "BYTES_IN_FLIGHT_MAX"])
async def test_a_delayed_reply_does_not_pause_its_connection(
    setting: Setting, lag: Lag, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(base_connection, limit, 1)
    wire = await Wire.to(setting)
    wire.send(1, *LARGE)
    wire.send(2, *GET)
    await setting.log.answer(True)
    assert await wire.replies(1) == [2]
    lag.is_lasting = False


@pytest.mark.parametrize(
    ("call", "result"),
    [(LARGE, NoSpace("full")), (once(session_of(1), 1, LARGE, again=True), True)],
    ids=["error", "retry"],
)
async def test_errors_and_retries_are_answered_at_once(setting: Setting, lag: Lag, call: Any, result: Any) -> None:
    wire = await Wire.to(setting)
    wire.send(1, *call)
    await setting.log.answer(result)
    assert await wire.replies(1) == [1]


async def test_a_short_timeout_ends_the_delay(setting: Setting, lag: Lag) -> None:
    wire = await Wire.to(setting, timeout_ms=200)
    wire.send(1, *LARGE)
    await setting.log.answer(True)
    assert await wire.replies(1) == [1]


async def test_a_stopping_server_sends_the_delayed_reply_before_its_goodbye(setting: Setting, lag: Lag) -> None:
    wire = await Wire.to(setting)
    wire.send(1, *LARGE)
    await setting.log.answer(True)
    stopping = asyncio.ensure_future(setting.server.stop())
    await until(lambda: setting.server.draining)
    lag.is_lasting = False
    assert await wire.replies(2) == [1, 0], "the goodbye says that unanswered writes were not applied"
    await stopping


async def test_a_large_script_waits_too(setting: Setting, lag: Lag) -> None:
    scripts = setting.server.scripts = mock.Mock()
    wire = await Wire.to(setting)
    wire.send(1, *script_call(0, "store", [bytes(9_000)]))
    await until(lambda: scripts.submit.called)
    _, done, _ = scripts.submit.call_args.args
    done([1])
    wire.send(2, *GET)
    assert await wire.replies(1) == [2]
    lag.is_lasting = False
    assert await wire.replies(2) == [2, 1]


@pytest.mark.parametrize(
    ("call", "size_bytes", "is_silent", "waits"),
    [
        (LARGE, 9_000, False, True),
        (SMALL, 8_000, False, False),
        (GET, 9_000, False, False),
        (LARGE, 9_000, True, False),
    ],
    ids=["large", "small", "read", "silent"],
)
async def test_commands_of_other_protocols(
    setting: Setting, lag: Lag, call: Any, size_bytes: int, is_silent: bool, waits: bool
) -> None:
    def steps() -> Any:
        yield call
        return "OK"

    replies: list[object] = []
    client = mock.Mock(answer_when_writable=lambda answer: answer())
    runner = StepRunner(setting.server, client, asyncio.get_running_loop())
    runner.run(steps(), size_bytes, replies.append, is_silent=is_silent)
    if call is not GET:
        await setting.log.answer(True)
    assert replies == ([] if waits else ["OK"])
    lag.is_lasting = False
    assert await until(lambda: replies) == ["OK"]
    assert client.make_progress.called or not waits


async def test_writers_share_the_speed() -> None:
    lag = Lag(Metrics())
    throttle = lag.throttle
    job, visitor = 1, 2
    assert throttle.delay_s(job, 200_000, 0) == pytest.approx(0.2)
    sent: list[int] = []
    for _ in range(3):
        throttle.hold(job, 3_600, lambda: sent.append(job))
    assert throttle.delay_s(job, 200_000, 0, timeout_ms=5_000) == pytest.approx(0.8)
    assert throttle.delay_s(visitor, 20_000, 0) == pytest.approx(0.04), "a page does not queue behind the job"
    lag.is_lasting = False
    await until(lambda: len(sent) == 3)
    lag.is_lasting = True
    assert throttle.delay_s(visitor, 20_000, 0) == pytest.approx(0.02)


@pytest.mark.parametrize(
    ("waited_s", "timeout_ms", "delay_s"),
    [(0, 5_000, 1), (0.3, 60_000, 0.7), (2, 5_000, 0), (0.02, 400, 0.08), (0, None, 0.25), (0.3, None, 0)],
)
async def test_the_delay_is_bounded(waited_s: float, timeout_ms: int | None, delay_s: float) -> None:
    assert Lag(Metrics()).throttle.delay_s(1, 10**8, waited_s, timeout_ms) == pytest.approx(delay_s)


class TimedBacklogs:
    """A throttle on a clock that the test sets."""

    def __init__(self, ramp_s_max: float | None = None) -> None:
        self._loop = mock.Mock()
        self._lacks_successor = mock.Mock()
        self._throttle = WriteThrottle(self._loop, self._lacks_successor, Metrics(), ramp_s_max)

    def delay_s(self, now_s: float, *, has_backlog: bool, size_bytes: int = 100_000) -> float:
        self._loop.time.return_value = now_s
        self._lacks_successor.return_value = has_backlog
        return self._throttle.delay_s(1, size_bytes, 0, timeout_ms=5_000)


@pytest.mark.parametrize(("lasted_s", "ramp_s_max", "ramp_s"), [(0.5, None, 0.5), (60, None, 2), (60, 6, 6)])
def test_the_speed_rises_gradually_after_a_backlog(lasted_s: float, ramp_s_max: float | None, ramp_s: float) -> None:
    backlogs = TimedBacklogs(ramp_s_max)
    ended_s = 100 + lasted_s
    assert backlogs.delay_s(100, has_backlog=True) == pytest.approx(0.1)
    assert backlogs.delay_s(ended_s, has_backlog=True) == pytest.approx(0.1)
    assert backlogs.delay_s(ended_s + 0.2 * ramp_s, has_backlog=False) == pytest.approx(0.05)
    assert backlogs.delay_s(ended_s + 0.4 * ramp_s, has_backlog=False) == pytest.approx(0.025)
    assert backlogs.delay_s(ended_s + 0.9 * ramp_s, has_backlog=False, size_bytes=10**8) == pytest.approx(0.1 * ramp_s)
    assert backlogs.delay_s(ended_s + ramp_s, has_backlog=False) == 0


@pytest.mark.parametrize(("pause_s", "is_ramp_longer"), [(0.9, True), (1.1, False)])
def test_a_backlog_that_returns_soon_lengthens_the_ramp(pause_s: float, is_ramp_longer: bool) -> None:
    backlogs = TimedBacklogs()
    for began_s in (100, 100.5 + pause_s):
        backlogs.delay_s(began_s, has_backlog=True)
        backlogs.delay_s(began_s + 0.5, has_backlog=True)
        delay_s = backlogs.delay_s(began_s + 1.25, has_backlog=False)
    assert (delay_s > 0) is is_ramp_longer
