"""Blocking pops on a node's Redis port."""

import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from shutil import which
from typing import Any

import pytest

from django_keyspace.dialects.redis.session import Listener, Session
from django_keyspace.dialects.redis.table import Context
from django_keyspace.node.server.base_connection import IN_FLIGHT_TIMEOUT_S
from django_keyspace.operations import WRITES, Limits
from django_keyspace.operations.steps import run_steps
from django_keyspace.testing import RunningNode, running_node
from tests.node.redis.differential import Client, alone, in_transaction, pipelined, real  # noqa: F401
from tests.node.redis.helpers import address_of
from tests.support.waiting import await_condition

redis = pytest.importorskip("redis")
pytestmark = pytest.mark.node


@pytest.fixture(scope="module")
def node() -> Iterator[RunningNode]:
    with running_node(redis="127.0.0.1:0") as running:
        yield running


@pytest.fixture
def client(node: RunningNode) -> Iterator[Any]:
    with redis.Redis.from_url(node.facts["redis"], protocol=2) as client:
        client.flushall()
        yield client


@pytest.fixture
def ours(node: RunningNode) -> Iterator[Client]:
    with closing(Client(socket.create_connection(address_of(node)))) as client:
        yield client


def waiters(client: Any) -> int:
    return sum(row["cmd"] in ("blpop", "blmove", "bzpopmin") for row in client.client_list())


def start_waiting(node: RunningNode, client: Any, command: bytes) -> socket.socket:
    stream = socket.create_connection(address_of(node), timeout=60)
    stream.sendall(command + b"\r\n")
    await_condition(lambda: waiters(client))
    return stream


@pytest.mark.skipif(not which("redis-server"), reason="needs redis-server")
@pytest.mark.parametrize("run", [alone, pipelined, in_transaction])
@pytest.mark.parametrize("version", "23")
def test_replies_match_redis(real: Client, ours: Client, run: Any, version: str) -> None:  # noqa: F811
    text = """
        RPUSH l 1 2 3 4 5; ZADD z 1.5 x 2 y 3 w; SET s 1; BLPOP a l s 0; BRPOP l a 1; BLMOVE l m LEFT right 0;
        BRPOPLPUSH l m 0; BZPOPMIN a z 0; BZPOPMAX z 0; BLPOP a b 0.01; BZPOPMIN a 0.01; BRPOPLPUSH a m 0.01;
        BLPOP a s l 0; BZPOPMAX l 0; BLMOVE l s LEFT LEFT 0; BLMOVE a s LEFT LEFT 0.01; BLMOVE a m UP LEFT x;
        BLPOP l -1; BLPOP l x; BLPOP l nan; LRANGE l 0 -1; LRANGE m 0 -1; ZCARD z
    """
    program = [command.split() for command in text.split(";")]
    for each in (real, ours):
        each.send(["RESET"], ["FLUSHALL"], ["HELLO", version])
    assert run(ours, program) == run(real, program)


def test_a_push_ends_the_wait_and_later_commands_follow(node: RunningNode, client: Any) -> None:
    with closing(Client(start_waiting(node, client, b"BLPOP a b c 0\r\nGET a"))) as waiter:
        client.set("a", "another type")
        client.pipeline().rpush("c", "second").rpush("b", "first").execute()
        assert [waiter.read(), waiter.read()] == [[b"b", b"first"], b"another type"]


def test_each_item_reaches_one_waiter(client: Any) -> None:
    with ThreadPoolExecutor(5) as pool:
        popped = pool.map(lambda _: client.blpop("jobs", 60)[1], range(30))
        for number in range(30):
            client.rpush("jobs", number)
        assert sorted(map(int, popped)) == list(range(30))


def test_a_waiter_only_reads_and_its_pauses_grow() -> None:
    calls = []
    session = Session(Listener(None), str, Context(0, Limits(), int), lambda: False)

    def execute(call: Any) -> Any:
        calls.append(call[0])
        return [None] if call[0] == "get_many" else ([], False)

    waiter: Any = run_steps(session.execute([b"BLPOP", b"a", b"0"]), execute)
    pauses_s = []
    for _ in range(10):
        pauses_s.append(waiter.next_pause_s())
        assert run_steps(waiter.attempt(), execute) is waiter
    assert not WRITES & set(calls) and pauses_s == sorted(pauses_s) and (pauses_s[0], pauses_s[-1]) == (0.001, 0.05)


def test_waiting_does_not_lower_the_hit_ratio(client: Any) -> None:
    misses = client.info()["keyspace_misses"]
    assert client.blpop("a", 0.1) is None
    assert client.info()["keyspace_misses"] <= misses + 1


@pytest.mark.parametrize("command", [b"BLPOP a 0", b"BLMOVE a b LEFT LEFT 0\r\nPING\r\nPING"])
def test_a_client_that_has_left_takes_no_item(node: RunningNode, client: Any, command: bytes) -> None:
    start_waiting(node, client, command).close()
    await_condition(lambda: not waiters(client))
    client.rpush("a", "x")
    assert client.blpop("none", 0.1) is None  # time for two attempts
    assert client.llen("a") == 1


def test_input_during_a_wait_is_bounded(node: RunningNode, client: Any) -> None:
    with closing(Client(start_waiting(node, client, b"BLPOP a 0"))) as waiter:
        first, second = waiter.send(["BLPOP", "a", "1"], *[["PING", "x" * 2**16]] * 17)[:2]
        assert "blocking pop" in first and "blocking pop" in second
        waiter.read()
        assert waiter.send(["BLPOP", "a", "0.01"]) == ["*-1"]


@pytest.mark.slow
def test_a_node_stops_without_waiting() -> None:
    with running_node(redis="127.0.0.1:0") as node, redis.Redis.from_url(node.facts["redis"], protocol=2) as client:
        with start_waiting(node, client, b"BZPOPMIN a 0") as stream, ThreadPoolExecutor(1) as pool:
            stream.settimeout(IN_FLIGHT_TIMEOUT_S - 1)
            pool.submit(node.stop)
            assert stream.recv(100) == b""
