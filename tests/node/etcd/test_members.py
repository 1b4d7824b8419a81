"""Failover between scripted etcd members that refuse or fail."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import closing

import pytest

from django_keyspace.node.etcd.connecting import connect
from django_keyspace.node.etcd.interfaces import Done, Etcd, EtcdError, EtcdUnknown, Put, Read
from django_keyspace.node.etcd.rpc import messages
from django_keyspace.node.etcd.rpc.quota import read_quota
from django_keyspace.node.settings.etcd_options import EtcdOptions
from django_keyspace.protocol.addresses import Endpoint
from tests.node.etcd.conftest import Heard, ask
from tests.node.etcd.servers import RealEtcd

grpc = pytest.importorskip("grpc", reason="needs the test extra")

STATUS = messages.encode("StatusResponse", leader=1, raft_term=1)
"""A leader, in term 1."""
Answer = bytes | tuple[grpc.StatusCode, str]


class Member(grpc.GenericRpcHandler):
    """A member of etcd that answers each method as it is told."""

    def __init__(self) -> None:
        self.answers: dict[str, Answer | Callable[[], Answer]] = {"Maintenance/Status": STATUS, "KV/Txn": b""}
        self.asked: Counter[str] = Counter()

    async def start(self) -> Member:
        self.server = grpc.aio.server(handlers=(self,))
        self.port = self.server.add_insecure_port("127.0.0.1:0")
        await self.server.start()
        return self

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler:
        method = details.method.removeprefix("/etcdserverpb.")

        async def answer(request: bytes, context: grpc.aio.ServicerContext) -> bytes:
            self.asked[method] += 1
            found = self.answers[method]
            found = found() if callable(found) else found
            if isinstance(found, bytes):
                return found
            await context.abort(*found)
            raise AssertionError("abort raises")

        return grpc.unary_unary_rpc_method_handler(answer)


@pytest.fixture
async def pair() -> AsyncIterator[tuple[Member, Member, Etcd]]:
    """Two members, and a client of both."""
    one, other = await Member().start(), await Member().start()
    address = f"etcd://127.0.0.1:{one.port},127.0.0.1:{other.port}/x"
    client = connect(address, EtcdOptions(timeout_ms=3_000), asyncio.get_running_loop())
    yield one, other, client
    client.close()
    await one.server.stop(None)
    await other.server.stop(None)


@pytest.mark.parametrize("code", [grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAUTHENTICATED])
async def test_member_that_denies_status_requests_is_still_used(
    pair: tuple[Member, Member, Etcd], code: grpc.StatusCode
) -> None:
    one, _, client = pair
    one.answers["Maintenance/Status"] = code, "etcdserver: permission denied"
    assert isinstance(await ask(client.transact, [], [Put(b"k", b"v")], []), Done)
    while one.asked["Maintenance/Status"] < 3:
        assert isinstance(await ask(client.transact, [], [Put(b"k", b"v")], []), Done)
        await asyncio.sleep(0.05)
    assert one.asked["KV/Txn"] > 1


@pytest.mark.parametrize("words", ["etcdserver: no leader", "etcdserver: too many requests"])
async def test_unapplied_request_is_retried_on_another_member(pair: tuple[Member, Member, Etcd], words: str) -> None:
    one, other, client = pair
    one.answers["KV/Txn"] = grpc.StatusCode.UNAVAILABLE, words
    assert isinstance(await ask(client.transact, [], [Put(b"k", b"v")], []), Done)
    assert (one.asked["KV/Txn"], other.asked["KV/Txn"]) == (1, 1)


async def test_possibly_applied_request_is_not_retried(pair: tuple[Member, Member, Etcd]) -> None:
    one, other, client = pair
    one.answers["KV/Txn"] = grpc.StatusCode.UNAVAILABLE, "etcdserver: request timed out"
    unknown = await ask(client.transact, [], [Put(b"k", b"v")], [])
    assert isinstance(unknown, EtcdUnknown) and "may have been carried out" in str(unknown)
    assert (one.asked["KV/Txn"], other.asked["KV/Txn"]) == (1, 0)
    other.answers["KV/Txn"] = grpc.StatusCode.UNAVAILABLE, "etcdserver: leader changed"
    one.answers["KV/Txn"] = b""
    assert isinstance(await ask(client.transact, [], [Read(b"k")], []), Done), "a read may be"
    assert (one.asked["KV/Txn"], other.asked["KV/Txn"]) == (2, 1)


async def test_a_batch_that_did_not_arrive_is_left_to_the_caller(pair: tuple[Member, Member, Etcd]) -> None:
    one, other, client = pair
    one.answers["KV/Txn"] = grpc.StatusCode.DEADLINE_EXCEEDED, "context deadline exceeded"
    unknown = await ask(client.transact, [], [Read(b"a", b"z", limit=100)], [])
    assert isinstance(unknown, EtcdUnknown) and "did not deliver a batch" in str(unknown)
    assert (one.asked["KV/Txn"], other.asked["KV/Txn"]) == (1, 0)


async def test_etcd_leader_change_abandons_pending_requests(pair: tuple[Member, Member, Etcd]) -> None:
    """Etcd itself would say only after seven seconds that the request was lost."""
    one, other, client = pair
    assert isinstance(await ask(client.transact, [], [Put(b"k", b"v")], []), Done)
    one.answers["Maintenance/Status"] = messages.encode("StatusResponse", leader=2, raft_term=2)
    while not other.asked:
        assert isinstance(await ask(client.transact, [], [Read(b"k")], []), Done)
        await asyncio.sleep(0.05)


async def test_other_errors_are_raised_at_once(pair: tuple[Member, Member, Etcd]) -> None:
    one, other, client = pair
    one.answers["KV/Txn"] = grpc.StatusCode.FAILED_PRECONDITION, "etcdserver: something\nnew"
    error = await ask(client.transact, [], [Put(b"k", b"v")], [])
    assert isinstance(error, EtcdError) and not isinstance(error, EtcdUnknown)
    assert str(error) == "etcd refused the request: etcdserver: something new."
    one.answers["KV/Txn"] = b"\xff\xff"
    assert isinstance(await ask(client.transact, [], [Read(b"k")], []), Done), "another member may make sense"
    assert other.asked["KV/Txn"] == 1


async def test_status_probe_is_skipped_while_a_watch_gets_events(one_server: RealEtcd) -> None:
    client = connect(one_server.address(), EtcdOptions(), asyncio.get_running_loop())
    heard = Heard()
    client.watch(b"busy", b"", 0, heard)
    while not heard.changed:
        assert isinstance(await ask(client.transact, [], [Put(b"busy", b"v")], []), Done)
    member = client._members._member  # type: ignore[attr-defined]
    while not member.can_skip_probe():  # the client has just probed
        assert isinstance(await ask(client.transact, [], [Put(b"busy", b"v")], []), Done)
    assert not member.can_skip_probe(), "nothing was heard since then"
    member.has_events, member.waiting = True, 1
    assert not member.can_skip_probe(), "a request may wait for a former leader"
    client.close()


async def test_login_to_a_member_that_shows_its_status_only_to_users(pair: tuple[Member, Member, Etcd]) -> None:
    one, _, _ = pair
    refusal = grpc.StatusCode.INVALID_ARGUMENT, "etcdserver: user name is empty"
    one.answers["Maintenance/Status"] = lambda: STATUS if one.asked["Auth/Authenticate"] else refusal
    one.answers["Auth/Authenticate"] = messages.encode("AuthenticateResponse", token=b"t")
    options = EtcdOptions(user="shop", password="hunter2")
    with closing(connect(f"etcd://127.0.0.1:{one.port}/x", options, asyncio.get_running_loop())) as client:
        assert isinstance(await ask(client.transact, [], [Put(b"k", b"v")], []), Done)


@pytest.mark.parametrize("words", ["not capable", "rpc not supported for learner"])
async def test_failed_preconditions_of_etcd_3_6_go_to_another_member(
    pair: tuple[Member, Member, Etcd], words: str
) -> None:
    one, other, client = pair
    one.answers["KV/Txn"] = grpc.StatusCode.FAILED_PRECONDITION, f"etcdserver: {words}"
    assert isinstance(await ask(client.transact, [], [Put(b"k", b"v")], []), Done)
    assert other.asked["KV/Txn"] == client.connection == 1


async def test_a_member_that_serves_only_grpc_has_no_known_quota(pair: tuple[Member, Member, Etcd]) -> None:
    one, _, _ = pair
    assert await read_quota(Endpoint("127.0.0.1", one.port), EtcdOptions(timeout_ms=500), False) is None
