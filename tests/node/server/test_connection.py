"""A server in the test's own process, with a scripted log and store."""

import asyncio
import contextlib
from typing import Any

import pytest

from django_keyspace.client.remote import RemoteEngine
from django_keyspace.exceptions import (
    DeadlineExceeded,
    KeyspaceError,
    NoConnection,
    NoSpace,
    Overloaded,
    SessionExpired,
    StorageError,
    UnknownOutcome,
)
from django_keyspace.node.server import base_connection
from django_keyspace.node.server import connection as connection_module
from django_keyspace.protocol.frames import ClientHello, Decoder, Encoder, FrameReader
from tests.node.server.fakes import Setting
from tests.node.server.fakes import setting as setting
from tests.support.waiting import until

GET = ("get", 0, b"k")
DELETE = ("delete", 0, b"k")


async def test_reads_wait_for_the_barrier_and_fail_with_it(setting: Setting) -> None:
    setting.log.reads_wait = True
    reads = [asyncio.ensure_future(setting.engine.aexecute(*GET)) for _ in range(3)]
    await until(lambda: len(setting.log.barriers) == 3)
    assert not any(read.done() for read in reads)
    setting.log.let_read(2, setting.store)  # in any order
    assert await reads[2] == b"record"
    setting.log.let_read(0, NoSpace("no leader, say"))
    with pytest.raises(NoSpace):
        await reads[0]
    setting.store.result = RuntimeError("a bug")
    setting.log.let_read(1, setting.store)
    with pytest.raises(KeyspaceError, match="The operation get failed"):
        await reads[1]


async def test_a_read_with_a_level_waits_only_if_it_has_to(setting: Setting) -> None:
    call = ("at", "session", 5, 900, GET)
    assert await setting.engine.aexecute(*call) == (b"record", 7, 30, "n1")
    assert setting.log.asked == [("session", 5, 900)] and not setting.log.barriers
    setting.store.result = NoSpace("whatever a read may raise")
    with pytest.raises(NoSpace, match="whatever"):
        await setting.engine.aexecute(*call)
    setting.store.result = b"record"
    setting.log.reads_wait = True
    waiting = asyncio.ensure_future(setting.engine.aexecute(*call))
    await until(lambda: setting.log.barriers)
    assert not waiting.done()
    setting.log.let_read(0, setting.store)
    assert await waiting == (b"record", 7, 30, "n1")


async def test_bug_in_an_operation_is_logged_and_returned_as_an_error(
    setting: Setting, caplog: pytest.LogCaptureFixture
) -> None:
    setting.store.result = RuntimeError("a bug")
    with pytest.raises(KeyspaceError, match="The operation get failed"):
        await setting.engine.aexecute(*GET)
    assert "a bug" in caplog.text
    write = asyncio.ensure_future(setting.engine.aexecute(*DELETE))
    await setting.log.answer(RuntimeError("another bug"))
    with pytest.raises(KeyspaceError, match="The operation delete failed"):
        await write
    assert "another bug" in caplog.text
    setting.store.result = object()  # cannot be sent
    with pytest.raises(KeyspaceError, match="cannot be encoded"):
        await setting.engine.aexecute(*GET)
    setting.store.result = b"fine"
    assert await setting.engine.aexecute(*GET) == b"fine"


async def test_write_errors_keep_their_class(setting: Setting) -> None:
    write = asyncio.ensure_future(setting.engine.aexecute(*DELETE))
    await setting.log.answer(StorageError("the disk"))
    with pytest.raises(StorageError, match="the disk"):
        await write


async def test_immediate_writes_are_answered_like_queued_ones(setting: Setting) -> None:
    setting.log.at_once_results = [True, StorageError("the disk"), RuntimeError("a bug")]
    assert await setting.engine.aexecute(*DELETE) is True
    with pytest.raises(StorageError, match="the disk"):
        await setting.engine.aexecute(*DELETE)
    with pytest.raises(KeyspaceError, match="The operation delete failed"):
        await setting.engine.aexecute(*DELETE)
    assert setting.log.proposed == []
    write = asyncio.ensure_future(setting.engine.aexecute(*DELETE))
    await setting.log.answer(False)
    assert await write is False


async def test_client_retries_when_the_node_is_overloaded(setting: Setting) -> None:
    setting.log.refusals = [Overloaded("busy"), Overloaded("busy")]
    write = asyncio.ensure_future(setting.engine.aexecute(*DELETE))
    await setting.log.answer(True)
    assert await write is True
    setting.log.refusals = [Overloaded("busy")] * 2
    blocking = asyncio.ensure_future(asyncio.to_thread(setting.engine.execute, *DELETE))
    await setting.log.answer(False)
    assert await blocking is False
    setting.log.refusals = [Overloaded("busy")] * 100
    with pytest.raises(Overloaded):
        await setting.engine.aexecute(*DELETE)
    with pytest.raises(Overloaded):
        await asyncio.to_thread(setting.engine.execute, *DELETE)
    setting.log.refusals = []


async def served(engine: RemoteEngine) -> Any:
    """Read until there is an answer: a busy machine can take longer than these engines wait."""
    while True:
        with contextlib.suppress(DeadlineExceeded):
            return await engine.aexecute(*GET)


async def test_late_reply_is_discarded(setting: Setting) -> None:
    engine = setting.new_engine(timeout_ms=100)
    await served(engine)
    with pytest.raises(UnknownOutcome):
        await engine.aexecute(*DELETE)
    setting.log.reads_wait = True
    with pytest.raises(DeadlineExceeded):
        await engine.aexecute(*GET)
    setting.log.reads_wait = False
    await setting.log.answer(True)
    await until(lambda: setting.log.barriers)
    setting.log.let_read(0, setting.store)
    setting.store.result = b"another"
    assert await served(engine) == b"another"
    assert len(setting.server.connections) == 1
    engine.close()


async def test_answers_for_a_client_that_has_gone_are_dropped(setting: Setting) -> None:
    engine = setting.new_engine()
    write = asyncio.ensure_future(engine.aexecute(*DELETE))
    await until(lambda: setting.log.proposed)
    setting.log.reads_wait = True
    read = asyncio.ensure_future(engine.aexecute(*GET))
    await until(lambda: setting.log.barriers)
    for served in list(setting.server.connections):
        served.abort()
    await until(lambda: len(setting.log.barriers) == 2)  # the read was asked again
    setting.log.let_read(0, setting.store)
    setting.log.let_read(1, setting.store)
    assert await read == b"record"
    (((first,), _),) = setting.log.proposed
    await setting.log.answer("to nobody")
    await until(lambda: setting.log.proposed)  # and the write, under the same sequence
    (((second,), _),) = setting.log.proposed
    assert first == ("once", *first[1:4], False, DELETE, None)
    assert second == (*first[:4], True, DELETE, None)
    await setting.log.answer(True)
    assert await write is True
    engine.close()


async def test_a_write_whose_session_is_gone_after_it_was_sent_has_an_unknown_outcome(setting: Setting) -> None:
    write = asyncio.ensure_future(setting.engine.aexecute(*DELETE))
    await until(lambda: setting.log.proposed)
    for served in list(setting.server.connections):
        served.abort()
    await until(lambda: setting.server.metrics.requests["delete"] == 2)
    await setting.log.answer(True)
    await setting.log.answer(SessionExpired("over"))
    with pytest.raises(UnknownOutcome, match="over"):
        await write


async def test_unapplied_write_is_retried_in_a_new_session(setting: Setting) -> None:
    for do in (setting.engine.aexecute, lambda *call: asyncio.to_thread(setting.engine.execute, *call)):
        write = asyncio.ensure_future(do(*DELETE))
        await until(lambda: setting.log.proposed)
        ((first,), _) = setting.log.proposed[0]
        await setting.log.answer(SessionExpired("over"))
        await until(lambda: setting.log.proposed)
        ((second,), _) = setting.log.proposed[0]
        assert second[1] != first[1] and second[2:] == (1, 1, False, DELETE, None)
        await setting.log.answer(True)
        assert await write is True


async def test_failed_retry_has_an_unknown_outcome(setting: Setting) -> None:
    write = asyncio.ensure_future(setting.engine.aexecute(*DELETE))
    await until(lambda: setting.log.proposed)
    for served in list(setting.server.connections):
        served.abort()
    await until(lambda: setting.server.metrics.requests["delete"] == 2)
    await setting.log.answer(True)
    await setting.log.answer(StorageError("the disk"))
    with pytest.raises(UnknownOutcome, match="the disk"):
        await write


async def test_connection_limit_is_enforced(setting: Setting) -> None:
    engines = [setting.new_engine() for _ in range(3)]
    for engine in engines:
        assert await engine.aexecute(*GET) == b"record"
    with pytest.raises(Overloaded, match="has 3 connections"):
        await setting.engine.aexecute(*GET)
    for engine in engines:
        engine.close()
    await until(lambda: not setting.server.connections)
    assert await setting.engine.aexecute(*GET) == b"record"


async def test_incomplete_handshake_times_out(setting: Setting, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_module, "HANDSHAKE_TIMEOUT_S", 0.05)
    host, _, port = setting.address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    writer.write(b"\x00")  # the beginning of a hello that never comes
    (body,) = FrameReader(1000).feed(await asyncio.wait_for(reader.read(), 10))
    assert Decoder().decode(body)[:2] == (0, "protocol")
    writer.close()
    await until(lambda: not setting.server.connections)


async def test_stop_waits_for_inflight_writes_and_refuses_new_clients(setting: Setting) -> None:
    write = asyncio.ensure_future(setting.engine.aexecute(*DELETE))
    await until(lambda: setting.log.proposed)
    stopping = asyncio.ensure_future(setting.server.stop())
    await asyncio.sleep(0.05)
    assert not stopping.done()
    await setting.log.answer(True)
    assert await write is True
    await asyncio.wait_for(stopping, 10)
    with pytest.raises(NoConnection):
        await setting.engine.aexecute(*GET)


async def test_stop_aborts_connections_that_do_not_finish(setting: Setting, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("django_keyspace.node.server.server.DRAIN_TIMEOUT_S", 0.05)
    engine = setting.new_engine(timeout_ms=1000)
    write = asyncio.ensure_future(engine.aexecute(*DELETE))
    await until(lambda: setting.log.proposed)
    await asyncio.wait_for(setting.server.stop(), 10)
    with pytest.raises(UnknownOutcome):
        await write
    engine.close()


async def test_inflight_writes_per_connection_are_limited(setting: Setting, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(base_connection, "IN_FLIGHT_MAX", 10)
    host, _, port = setting.address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    encode, frames, decode = Encoder(10**6).encode, FrameReader(10**6), Decoder().decode
    writer.write(encode(ClientHello().message()))
    writer.write(b"".join(encode((number, *DELETE)) for number in range(1, 26)))
    await until(lambda: len(setting.log.proposed) == 10)
    await asyncio.sleep(0.02)
    assert len(setting.log.proposed) == 10
    answers: list[Any] = []
    for number in range(25):
        await setting.log.answer(number)
    while len(answers) < 26:
        answers += map(decode, frames.feed(await asyncio.wait_for(reader.read(10**6), 10)))
    assert answers[1:] == [(number, "ok", number - 1) for number in range(1, 26)]
    writer.close()
