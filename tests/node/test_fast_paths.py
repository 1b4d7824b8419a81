"""The fast paths between a client and a node give what their general paths give, where the two could differ."""

import asyncio
from collections.abc import Iterator
from contextlib import closing
from typing import Any
from unittest import mock

import pytest

from django_keyspace.client.remote import RemoteEngine
from django_keyspace.exceptions import KeyspaceError
from django_keyspace.node.log.commit_log import LocalLog
from django_keyspace.node.raft import messages
from django_keyspace.node.server.monitoring.metrics import BUCKETS_S, Histogram, Metrics
from django_keyspace.protocol.addresses import parse_location
from django_keyspace.protocol.frames import FrameReader
from tests.client.fakes import FakeNode
from tests.node.server.fakes import Setting
from tests.node.server.fakes import setting as setting
from tests.support.outcomes import outcome

DELETE = "delete", 0, b"key"


class SingleNode(FakeNode):
    """Its answers have no log index, unlike those of a member."""

    def _answer(self, number: int, call: tuple[Any, ...]) -> Any:
        return super()._answer(number, call)[:3]


def engine_of(node: FakeNode) -> closing[RemoteEngine]:
    return closing(RemoteEngine(parse_location(f"keyspace://{node.address}/0").endpoints, timeout_ms=30_000))


@pytest.fixture
def fake_node() -> Iterator[FakeNode]:
    with closing(SingleNode("n1", cluster=None)) as node:
        yield node


# ------------------------------------------------------------------------------------------------- the client


@pytest.mark.parametrize("is_async", [False, True])
async def test_a_write_on_an_open_connection_is_sent_as_the_first_one_is(fake_node: FakeNode, is_async: bool) -> None:
    with engine_of(fake_node) as engine:
        for _ in range(2):
            if is_async:
                await engine.aexecute(*DELETE)
            else:
                engine.execute(*DELETE)
    assert [call[0] for call in fake_node.calls] == ["once", "once"]


def test_a_success_of_another_request_is_no_answer(fake_node: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    with engine_of(fake_node) as engine:
        engine.execute("get", 0, b"key")
        monkeypatch.setattr(fake_node, "_answer", lambda number, call: (number + 1, "ok", b"record"))
        with pytest.raises(KeyspaceError):
            engine.execute("get", 0, b"key")


# ------------------------------------------------------------------------------------------------- the wire


@pytest.mark.parametrize(("announced", "sent"), [(0, 0), (0, 1), (1, 1), (10, 10), (11, 11), (5, 4), (5, 6)])
def test_a_whole_frame_is_read_as_its_bytes_are(announced: int, sent: int) -> None:
    data = announced.to_bytes(4) + b"\0" * sent

    def bodies(pieces: list[bytes]) -> list[bytes]:
        reader = FrameReader(10)
        return [bytes(body) for piece in pieces for body in reader.feed(piece)]

    assert outcome(bodies, [data]) == outcome(bodies, [bytes([byte]) for byte in data])


def test_a_simple_message_is_checked_as_any_message_is(monkeypatch: pytest.MonkeyPatch) -> None:
    longest = "n" * messages.NODE_CHARACTERS_MAX
    edges = [-1, 0, True, 1.0, messages.NUMBER_MAX, messages.NUMBER_MAX + 1, "", longest, longest + "n", None]
    wires = []
    for code, shape in enumerate(messages._WIRE_TYPES):
        if shape is not None:
            valid = [code, *[kind(1) for kind in shape[1:]]]
            wires += [[*valid[:at], edge, *valid[at + 1 :]] for at in range(1, len(valid)) for edge in edges]
    fast = [outcome(messages.from_wire, wire) for wire in wires]
    monkeypatch.setattr(messages, "_passes_quick_check", lambda value: False)
    assert fast == [outcome(messages.from_wire, wire) for wire in wires] != []


# ------------------------------------------------------------------------------------------------- the node


def test_a_group_is_timed_as_a_histogram_would() -> None:
    metrics = Metrics()
    general = Histogram()
    for seconds in (0, BUCKETS_S[1], BUCKETS_S[1] * 1.01, BUCKETS_S[-1] * 2):
        metrics.group_written(1, seconds)
        general.observe(seconds)
    assert (metrics.groups.counts, metrics.groups.total_s) == (general.counts, general.total_s)


async def test_a_write_with_a_session_counts_under_its_own_name(setting: Setting) -> None:
    await asyncio.gather(setting.engine.aexecute(*DELETE), setting.log.answer(True))
    metrics = setting.server.metrics
    assert metrics.requests["delete"] == sum(metrics.durations["delete"].counts) == 1


@pytest.mark.parametrize("write", [DELETE, ("clear", 0, True), ("prune", 0, b"prefix")], ids=lambda call: call[0])
async def test_a_session_does_not_change_which_writes_run_on_the_event_loop(write: tuple[Any, ...]) -> None:
    def runs_on_the_loop(call: tuple[Any, ...]) -> bool:
        store = mock.Mock(**{"write_many.return_value": [True]})
        log = LocalLog(store, asyncio.get_running_loop(), may_write_inline=True)
        log._write_inline([call], 100, 0.0)
        return bool(store.write_many.called)

    wrapped = "once", bytes(24), 1, 1, False, write, None
    assert runs_on_the_loop(wrapped) == runs_on_the_loop(write) == (write is DELETE)
