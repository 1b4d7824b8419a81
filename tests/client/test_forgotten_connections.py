"""Connections that the network has dropped silently."""

import asyncio
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from django_keyspace.client.remote import RemoteEngine
from django_keyspace.protocol.addresses import parse_location
from django_keyspace.testing import running_node
from django_keyspace.testing.cluster import running_cluster
from tests.client.forgetful import ForgetfulProxy
from tests.support.waiting import WAIT_S

RECORD = (1, 0, b"value")
SMALL, LARGE = (1, 0, b"x" * 100), (1, 0, b"x" * 3_000_000)


@pytest.fixture(scope="module", params=["node", "cluster"])
def address(request: pytest.FixtureRequest) -> Iterator[str]:
    if request.param == "node":
        with running_node() as node:
            yield node.address
    else:
        with running_cluster(1) as cluster:
            yield next(iter(cluster.nodes.values())).address


@pytest.fixture
def proxy(address: str) -> Iterator[ForgetfulProxy]:
    made = ForgetfulProxy(address)
    yield made
    made.close()


def engine_at(proxy: ForgetfulProxy) -> RemoteEngine:
    return RemoteEngine(parse_location(f"keyspace://{proxy.address}/0").endpoints, timeout_ms=1_000 * WAIT_S)


CALLS: list[tuple[Any, ...]] = [
    ("get", 0, b"k"),
    ("incr", 0, b"n", 1, 0, None, 0),
    ("set", 0, b"k", SMALL, None, "always"),
    ("set", 0, b"k", LARGE, None, "always"),
]


@pytest.mark.slow
@pytest.mark.parametrize("call", CALLS, ids=["read", "count", "write", "large write"])
@pytest.mark.exhaustive
def test_the_next_call_succeeds_and_happens_once(call: tuple[Any, ...], proxy: ForgetfulProxy) -> None:
    engine = engine_at(proxy)
    barrier = threading.Barrier(6)
    before = engine.execute("incr", 0, b"n", 0, 0, None, 0)

    def use() -> None:
        barrier.wait()
        for _ in range(20):
            engine.execute("exists", 0, b"k")

    threads = [threading.Thread(target=use) for _ in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    forgotten = proxy.forget()
    engine.execute(*call)
    for _ in range(10):  # the other connections of the pool are not tried one after the other
        engine.execute("get", 0, b"k")
    assert len(proxy.links) <= forgotten + 2
    assert engine.execute("incr", 0, b"n", 0, 0, None, 0) == before + (call[0] == "incr")
    engine.close()


@pytest.mark.slow
@pytest.mark.parametrize("call", CALLS[:3], ids=["read", "count", "write"])
async def test_next_async_calls_succeed_and_happen_once(call: tuple[Any, ...], proxy: ForgetfulProxy) -> None:
    engine = engine_at(proxy)
    before = await engine.aexecute("incr", 0, b"n", 0, 0, None, 0)
    proxy.forget()
    await asyncio.gather(*(engine.aexecute(*call) for _ in range(20)))
    assert await engine.aexecute("incr", 0, b"n", 0, 0, None, 0) == before + 20 * (call[0] == "incr")
    engine.close()
