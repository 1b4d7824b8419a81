"""Every operation and command of the tables, repeated over large data, on three nodes with limited memory and space."""

import contextlib
import resource
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random
from socket import create_connection
from typing import Any

import pytest

from django_keyspace.exceptions import (
    InvalidArgument,
    KeyspaceError,
    LocalError,
    NoSpace,
    TooStale,
    UnknownOutcome,
    ValueTooLarge,
)
from django_keyspace.node import process as node_process
from django_keyspace.operations import CHANGES, OPERATIONS, Call, safe_read
from django_keyspace.operations.collections import collection_call
from django_keyspace.store.records.record import HEADER_BYTES
from django_keyspace.testing import RunningCluster, running_cluster, running_node
from django_keyspace.testing.cluster import ask_node, await_found
from tests.cluster.releases import OURS
from tests.cluster.upgrading import await_caught_up, digests, hand_over, restart
from tests.node.redis.differential import Client
from tests.node.redis.helpers import address_of
from tests.operations import samples
from tests.store.logged import set_call
from tests.support.earlier_releases import release_source

pytestmark = [
    pytest.mark.node,
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(sys.platform != "linux", reason="limits the memory of other processes"),
]

MIB = 2**20
DATA_BYTES_MAX, MAX_BYTES = 384 * MIB, 48 * MIB
COUNT = ("incr", 0, b"count", 1, 0, None, 0)
LENGTHS = {"hash": "hlen", "set": "scard", "zset": "zcard", "list": "llen"}
FLAGS = {"value_bytes_max": 2 * MIB, "max_bytes": MAX_BYTES, "election_timeout_ms": 3_000}


def ask(cluster: RunningCluster, *call: Any) -> Any:
    # The largest requests cost each of the three members about 20 s of processor time, which other tests compete for.
    return cluster.ask(cluster.leader().node_id, *call, timeout_s=600)


def once(call: Call, *, again: bool = False) -> Call:
    return "once", (time.time_ns() // 10**6).to_bytes(8) + Random().randbytes(16), 1, 1, again, call, None


def limit_memory(cluster: RunningCluster) -> None:
    for node in cluster.nodes.values():
        resource.prlimit(node.pid, resource.RLIMIT_DATA, (DATA_BYTES_MAX, DATA_BYTES_MAX))


def restore(cluster: RunningCluster, members: int, member_bytes: int) -> None:
    """Delete what a request has created, and store again what it has removed."""
    ask(cluster, "prune", 0, samples.PREFIX)
    if ask(cluster, "length", 0, samples.VALUE) != MIB:
        ask(cluster, *set_call(samples.VALUE, bytes(MIB), kept=True))
    for kind, name in LENGTHS.items():
        if ask(cluster, *collection_call(0, name, [kind.encode()])) < members - 1:
            ask(cluster, "delete", 0, kind.encode())
            for call in samples.fill(kind, members, member_bytes):
                ask(cluster, *call)


def request_of(name: str, repeats: int, member_bytes: int, random: Random) -> tuple[Call, bool]:
    """Return a request that repeats an operation or command, and whether it also increments the counter."""
    calls = [samples.sample(name, number, member_bytes) for number in range(repeats)]
    if name in OPERATIONS and OPERATIONS[name].of_node:
        return calls[0], False
    if calls[0][0] not in CHANGES and random.random() < 0.3:
        return safe_read(("batch", calls)), False
    calls.insert(0, COUNT)
    block = random.choice([("batch", calls), ("atomic", (), calls), ("batch", [COUNT, ("atomic", (), calls[1:])])])
    return random.choice([block, once(block), once(block, again=True)]), True


@pytest.mark.parametrize(
    ("seed", "members", "member_bytes"),
    [
        (1, 100, 30_000),
        pytest.param(2, 100, 30_000, marks=pytest.mark.exhaustive),
        pytest.param(3, 30_000, 60, marks=pytest.mark.exhaustive),
    ],
)
def test_memory_and_max_bytes_hold_for_every_operation(seed: int, members: int, member_bytes: int) -> None:
    random, acknowledged, refusals = Random(seed), 0, set()
    with running_cluster(3, **FLAGS) as cluster:
        limit_memory(cluster)
        for name in random.sample(samples.NAMES, len(samples.NAMES)):
            restore(cluster, members, member_bytes)
            request, counts = request_of(name, random.choice([4, 30, 300]), member_bytes, random)
            try:
                ask(cluster, *request)
                acknowledged += counts
            except (LocalError, NoSpace, UnknownOutcome) as error:
                refusals.add(type(error))
            assert all(node.is_running() for node in cluster.nodes.values()), name
            assert ask(cluster, "status")["used_bytes"] <= 1.25 * MAX_BYTES, name
            counter = ask(cluster, "get", 0, b"count")  # not incr, since the request may have filled the store
            assert (int(counter[HEADER_BYTES:]) if counter else 0) == acknowledged, f"a refusal of {name} had an effect"
        assert ValueTooLarge in refusals and acknowledged > len(samples.NAMES) // 2
        assert await_found(lambda: len(digests(cluster)) == 1 or None)
        for node in cluster.nodes.values():
            assert "MemoryError" not in node.errors() and "a copy of the store" not in node.errors()


def test_pipelined_unions_stop_at_max_bytes() -> None:
    redis = pytest.importorskip("redis")
    with running_cluster(3, redis="127.0.0.1:0", **FLAGS) as cluster:
        with redis.Redis.from_url(cluster.leader().facts["redis"], socket_timeout=120, retry=None) as client:
            pipeline = client.pipeline(transaction=False)
            pipeline.sadd("set", *(Random(number).randbytes(30_000) for number in range(200)))
            for number in range(40):
                pipeline.sunionstore(f"feed:{number}", "set")
            pipeline.execute(raise_on_error=False)
        assert ask(cluster, "status")["used_bytes"] <= 1.25 * MAX_BYTES


def test_copies_and_sorts_stop_at_max_bytes() -> None:
    members = [Random(number).randbytes(30_000).decode("latin-1") for number in range(30)]
    with (
        running_node(redis="127.0.0.1:0", redis_evictable=True, max_bytes=8 * MIB) as node,
        contextlib.closing(Client(create_connection(address_of(node)))) as client,
    ):
        resource.prlimit(node.pid, resource.RLIMIT_DATA, (2 * DATA_BYTES_MAX, 2 * DATA_BYTES_MAX))
        for command in ("COPY set {}", "SORT set ALPHA STORE {}", "SORT list GET v* GET v* STORE {}"):
            client.send(["FLUSHDB"], ["SADD", "set", *members], ["SET", "v0", members[0]], ["RPUSH", "list", *"0" * 15])
            copies = [command.format(number).split() for number in range(1_000)]
            assert "The script writes more" in client.send(["MULTI"], *copies, ["EXEC"])[-1]
            assert client.send(["MULTI"], *copies[:20], ["EXEC"])[-1].startswith("-OOM")
            assert client.send(["DBSIZE"]) == [3]
            assert client.send(*copies[:15])[0] in (1, 30)
            assert ask_node(node, "status")["used_bytes"] <= 10 * MIB


@pytest.mark.exhaustive
def test_a_leader_answers_others_while_a_read_combines_many_members() -> None:
    redis = pytest.importorskip("redis")
    with running_cluster(2, redis="127.0.0.1:0", **FLAGS) as cluster, ThreadPoolExecutor() as pool:
        for call in samples.fill("zset", 5_000, 10):
            ask(cluster, *call)
        leader, words = cluster.leader(), [b"100", *[b"zset"] * 100]
        call = collection_call(0, "zinter", words)

        def begun() -> int:
            return int(cluster.ask(leader.node_id, "node_status")["requests"]["reads"])

        with redis.Redis.from_url(leader.facts["redis"], socket_timeout=120, retry=None) as client:
            for read in (
                lambda: client.execute_command("ZINTER", *words),
                lambda: ask(cluster, *call),
                lambda: ask(cluster, *safe_read(("batch", [call])))[0][0][1],
            ):
                ended, earlier = ask(cluster, "status")["hits"], begun()
                members = pool.submit(read)
                await_found(lambda earlier=earlier: begun() > earlier or None)
                assert ask(cluster, "status")["hits"] == ended
                assert len(members.result()) == 5_000
                assert ask(cluster, "status")["hits"] == ended + 1
        with pytest.raises(InvalidArgument, match="would combine"):
            ask(cluster, *collection_call(0, "zunion", [b"500", *[b"zset"] * 500]))


@pytest.mark.parametrize("port", ["native", pytest.param("redis", marks=pytest.mark.exhaustive)])
def test_a_stopping_member_refuses_the_long_reads_that_have_not_begun(port: str) -> None:
    with running_cluster(2, redis="127.0.0.1:0", **FLAGS) as cluster, ThreadPoolExecutor(30) as pool:
        for call in samples.fill("zset", 5_000, 10):
            ask(cluster, *call)
        leader, words = cluster.leader(), ["100", *["zset"] * 100]

        def begun() -> int:
            return int(ask_node(leader, "node_status")["requests"]["reads"])

        def read() -> object:
            if port == "redis":
                with contextlib.closing(Client(create_connection(address_of(leader)))) as client:
                    return client.send(["ZINTERCARD", *words])
            try:
                return ask_node(leader, *collection_call(0, "zintercard", [*map(str.encode, words)]), timeout_s=120)
            except TooStale as error:
                return error

        earlier = begun()
        replies = [pool.submit(read) for _ in range(30)]
        assert await_found(lambda: begun() >= earlier + len(replies) or None)
        # This read is confirmed after the others. Until then, a stop would answer them with NotLeader.
        ask_node(leader, "length", 0, b"none", timeout_s=120)
        assert leader.stop() == 0
        assert any("shutting down. Ask another node" in str(reply.result()) for reply in replies)


@pytest.mark.exhaustive
def test_expiries_of_many_large_values_are_cleared_in_slices() -> None:
    with running_cluster(3, **FLAGS) as cluster:
        for number in range(30):
            ask(cluster, "batch", [("set_expiry", 0, b"%d" % number, 3_600_000), set_call(b"%d" % number, bytes(MIB))])
        with pytest.raises(ValueTooLarge, match="Nothing was changed"):
            ask(cluster, "batch", [COUNT, ("clear_expiries", 0)])
        before = cluster.ask(cluster.leader().node_id, "node_status")["commit"]
        assert ask(cluster, *once(("clear_expiries", 0))) == 30
        assert cluster.ask(cluster.leader().node_id, "node_status")["commit"] > before + 5
        assert {ask(cluster, "ttl", 0, b"%d" % number) for number in range(30)} == {-1}


@pytest.mark.exhaustive
def test_members_get_past_unions_that_an_earlier_release_logged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One member of 0.3.0 has the memory for the entry. Two run out of it, and are upgraded under the same limit."""
    monkeypatch.setattr(node_process, "PACKAGE_ROOT", release_source("73b7dc9", tmp_path))
    # This process has to be the old nodes' client, to get the entry into their log.
    monkeypatch.setattr("django_keyspace.protocol.releases.OLDEST_RELEASE", "0.1.0")
    with running_cluster(3, **FLAGS) as cluster:
        hand_over(cluster, "n1")
        for call in samples.fill("set", 200, 30_000):
            ask(cluster, *call)
        small = [cluster.nodes[name] for name in ("n2", "n3")]
        for node in small:
            resource.prlimit(node.pid, resource.RLIMIT_DATA, (DATA_BYTES_MAX, DATA_BYTES_MAX))
        unions = [samples.sample("sunionstore", number, 0) for number in range(80)]
        with contextlib.suppress(KeyspaceError):
            ask(cluster, *once(("atomic", (), [COUNT, *unions])))
        for node in small:
            # Without memory, that release may hang instead of exiting, because it cannot start a thread.
            assert await_found(lambda node=node: not node.is_running() or "MemoryError" in node.errors() or None)
            node.kill()
        for node in small:
            node.root, node.within = OURS, ["prlimit", f"--data={DATA_BYTES_MAX}"]
            node.launch()
        for node in small:
            node.await_ready()
            assert await_found(lambda node=node: "store-2 is open" in node.errors() or None, 300)
            await_caught_up(cluster, node.node_id)
            assert "a copy of the store" in node.errors()
        restart(cluster, "n1", OURS)
        assert await_found(lambda: len(digests(cluster)) == 1 or None)
        assert ask(cluster, "prune", 0, samples.PREFIX) == 80
        assert ask(cluster, *COUNT) == 2
