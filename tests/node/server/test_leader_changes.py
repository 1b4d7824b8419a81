"""What the commands of foreign protocols do while leadership changes."""

import asyncio
from typing import Any
from unittest import mock

import pytest

from django_keyspace.dialects.redis.errors import error_reply
from django_keyspace.exceptions import LeadershipLost, NoConnection, NotLeader, Overloaded
from django_keyspace.node.server import leader_forwarding
from django_keyspace.node.server.foreign_calls import StepRunner
from django_keyspace.node.server.leader_forwarding import Forwarder
from django_keyspace.operations import Limits
from tests.support.waiting import until


class Follower:
    """A runner whose forwarded writes the test answers."""

    def __init__(self) -> None:
        self.leader: str | None = "old"
        self.sent: list[tuple[str, bytes, Any]] = []
        self.replies: dict[bytes, object] = {}
        self.client = mock.Mock(**{"has_hung_up.return_value": False})
        service = mock.MagicMock(limits=Limits(), forwarder=Forwarder("n1", lambda: None, lambda: None))
        service.synced_replies = None
        service.log.propose = service.admission.propose = service.log.require_leader = self._refuse
        service.forwarder.forward = lambda address, call, take: self.sent.append((address, call[2], take))
        self._runner = StepRunner(service, self.client, asyncio.get_running_loop())

    def _refuse(self, *arguments: object) -> None:
        raise NotLeader(address=self.leader)

    def write(self, *keys: bytes) -> None:
        def steps() -> Any:
            for key in keys:
                yield "delete", 0, key
            return "OK"

        def done(reply: object) -> None:
            self.replies[keys[0]] = str(error_reply(reply)).split()[0] if isinstance(reply, Exception) else reply

        self._runner.run(steps(), 10, done)

    async def answer(self, result: object) -> tuple[str, bytes]:
        address, key, take = (await until(lambda: self.sent)).pop(0)
        take([result])
        return address, key


@pytest.mark.parametrize("refusal", [NotLeader(), NoConnection()])
async def test_a_pipeline_waits_for_the_successor_and_keeps_its_order(refusal: Exception) -> None:
    node = Follower()
    for node.leader, key in [("old", b"a"), ("new", b"b"), (None, b"c")]:
        node.write(key)
    assert await node.answer(refusal) == ("old", b"a") and not node.sent
    node.leader = "new"
    assert [await node.answer(True) for _ in range(3)] == [("new", b"a"), ("new", b"b"), ("new", b"c")]
    assert list(node.replies.values()) == ["OK"] * 3


async def test_a_write_is_not_applied_after_a_later_one() -> None:
    node = Follower()
    node.write(b"a")
    node.write(b"b")
    await node.answer(NotLeader())
    await node.answer(True)
    assert await until(lambda: node.replies.get(b"a")) == "CLUSTERDOWN" and not node.sent


async def test_a_held_write_is_dropped_if_its_client_gives_up() -> None:
    node = Follower()
    node.write(b"a")
    await node.answer(NotLeader())
    node.client.has_hung_up.return_value = True
    assert await until(lambda: node.replies) and not node.sent


async def test_commands_wait_only_at_the_start_of_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader_forwarding, "ELECTION_WAIT_S", 0.05)
    node = Follower()
    node.leader = None
    node.write(b"a")
    assert not node.replies
    await until(lambda: node.replies)
    node.write(b"b")
    assert node.replies == {b"a": "CLUSTERDOWN", b"b": "CLUSTERDOWN"}


@pytest.mark.parametrize("results", [[LeadershipLost()], [True, Overloaded()]])
async def test_a_command_that_may_have_taken_effect_does_not_invite_a_retry(results: list[object]) -> None:
    node = Follower()
    node.write(b"a", b"b")
    for result in results:
        await node.answer(result)
    assert node.replies == {b"a": "ERR"}


async def test_a_timeout_while_connecting_is_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader_forwarding, "connect_protocol", mock.AsyncMock(side_effect=TimeoutError))
    results: list[Any] = []
    Forwarder("n1", lambda: None, lambda: None).forward("127.0.0.1:7080", ("node_status",), results.extend)
    (error,) = await until(lambda: results)
    assert str(error) == "The node at 127.0.0.1:7080 cannot be reached: it does not answer."
