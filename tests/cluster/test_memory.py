"""Generated requests that are small but expensive, sent to three nodes with limited memory."""

import contextlib
import os
import re
import resource
import signal
import socket
import struct
import sys
import time
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random
from typing import Any

import pytest
import redis

from django_keyspace.exceptions import KeyspaceError, ValueTooLarge
from django_keyspace.node import process as node_process
from django_keyspace.store.records.record import Flag
from django_keyspace.testing import RunningCluster, running_cluster
from django_keyspace.testing.cluster import await_found
from tests.cluster.helpers import do
from tests.cluster.releases import OURS
from tests.cluster.upgrading import await_caught_up, digests, hand_over
from tests.support.earlier_releases import release_source

pytestmark = [
    pytest.mark.node,
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.skipif(sys.platform != "linux", reason="limits the memory of other processes"),
]

MIB = 2**20
DATA_BYTES_MAX = 512 * MIB
PLAIN, PACKED = b"plain", b"packed"
"""Keys of two values of 1 MiB. The second is stored compressed."""
REPEATS = (2, 10, 40, 1_000, 1_000, 5_000)
"""How often a request uses one value. The reply limit is 18 MiB."""


class Requests:
    """Sends requests, and counts the writes that were acknowledged. Each method returns False if its request was refused."""

    def __init__(self, cluster: RunningCluster, seed: int) -> None:
        self.cluster, self.random, self.acknowledged = cluster, Random(seed), 0
        do(cluster, "set", 0, PLAIN, (1, 0, self.random.randbytes(MIB)), None, "always")
        do(cluster, "set", 0, PACKED, (1, int(Flag.COMPRESSED), zlib.compress(bytes(MIB))), None, "always")
        do(cluster, "set", 0, b"count", (3, 0, b"0"), None, "always")

    def native(self, *call: Any) -> bool:
        try:
            self.cluster.ask(self.cluster.leader().node_id, *call, timeout_s=120)
        except ValueTooLarge as error:
            assert "Nothing was changed" in str(error)
            return False
        return True

    def address(self, port: str) -> tuple[str, int]:
        """Return a port of any member, so that followers forward some of the requests."""
        node = self.random.choice(list(self.cluster.nodes.values()))
        return "127.0.0.1", int(re.findall(r":(\d+)", node.facts[port])[0])

    @contextlib.contextmanager
    def redis(self) -> Iterator[redis.Redis]:
        with redis.Redis(*self.address("redis"), socket_timeout=120, retry=None) as client:
            yield client

    def block(self, repeats: int) -> bool:
        calls = self.random.choice(
            [
                [("get", 0, PLAIN)] * repeats,
                [("get_many", 0, [PLAIN] * repeats)],
                [("cas", 0, ("absent", PLAIN), None, None)] * repeats,
                [("list", 0, PLAIN, b"", False, True, 1, True)] * repeats,
                [("rename", 0, PLAIN, b"moved"), ("rename", 0, b"moved", PLAIN)] * repeats,
                [("set", 0, b"new", (1, 0, bytes(MIB)), None, "always"), *[("get", 0, b"new")] * repeats],
            ]
        )
        calls.insert(self.random.choice([0, len(calls)]), ("incr", 0, b"count", 1, None, None, 0))
        shapes = [("batch", calls), ("atomic", (), calls), ("batch", [("atomic", (), calls)])]
        is_done = self.native(*self.random.choice(shapes))
        self.acknowledged += is_done
        return is_done

    def read(self, repeats: int) -> bool:
        many, batch = ("get_many", 0, [PLAIN] * repeats), ("batch", [("get", 0, PLAIN)] * repeats)
        level = self.random.choice(["safe", "dirty"])
        return self.native(
            *self.random.choice([many, batch, ("at", level, 0, None, many), ("at", level, 0, None, batch)])
        )

    def transaction(self, repeats: int) -> bool:
        with self.redis() as client:
            queued, key = client.pipeline().incr("count"), self.random.choice([PLAIN, PACKED])
            if self.random.random() < 0.3:
                queued.expire("count", 3600, nx=True)  # reads before it writes, so the transaction runs as a script
            for _ in range(repeats):
                queued.get(key)
            try:
                queued.execute()
            except redis.ResponseError as error:
                assert "Nothing was changed" in str(error)
                return False
        self.acknowledged += 1
        return True

    def command(self, repeats: int) -> bool:
        keys = [self.random.choice([PLAIN, PACKED])] * repeats
        script = "redis.call('mget', unpack(KEYS)) return 1"
        with self.redis() as client:
            assert client.exists(*keys[:100]) == len(keys[:100])
            try:
                client.execute_command(*self.random.choice([["MGET", *keys], ["EVAL", script, repeats, *keys]]))
            except redis.ResponseError as error:
                assert re.search("Nothing was changed|Read fewer values", str(error))
                return False
        return True

    def pipeline(self, repeats: int) -> bool:
        """Send all commands before reading any reply. Each reply is small enough, so none is refused."""
        command, repeats = self.random.choice([b"GET plain\r\n", b"SET plain x NX GET\r\n"]), min(repeats, 520)
        with socket.create_connection(self.address("redis"), 120) as connection, connection.makefile("rb") as replies:
            connection.sendall(command * repeats)
            for _ in range(repeats):
                assert replies.readline() == b"$%d\r\n" % MIB
                replies.read(MIB + 2)
        return True

    def bulk(self, repeats: int) -> bool:
        """Read through the binary protocol of Kyoto Tycoon or Tokyo Tyrant."""
        key = self.random.choice([PLAIN, PACKED])
        port, head, row, success = self.random.choice(
            [
                ("kyoto", struct.pack("!BII", 0xBA, 0, repeats), struct.pack("!HI", 0, len(key)), b"\xba"),
                ("tyrant", struct.pack("!BBI", 0xC8, 0x31, repeats), struct.pack("!I", len(key)), b"\0"),
            ]
        )
        with socket.create_connection(self.address(port), 120) as connection:
            connection.sendall(head + (row + key) * repeats)
            return connection.recv(1) == success


KINDS: list[Callable[[Requests, int], bool]] = [
    *[Requests.block] * 3,
    Requests.read,
    *[Requests.transaction] * 2,
    Requests.command,
    Requests.pipeline,
    Requests.bulk,
]


@pytest.mark.parametrize(
    ("seed", "count"), [(1, 27), *(pytest.param(seed, 300, marks=pytest.mark.exhaustive) for seed in (2, 3))]
)
def test_no_request_exhausts_the_memory_of_a_member(seed: int, count: int) -> None:
    ports = dict.fromkeys(("redis", "kyoto", "tyrant"), "127.0.0.1:0")
    with running_cluster(3, value_bytes_max=2 * MIB, election_timeout_ms=3_000, **ports) as cluster:
        for node in cluster.nodes.values():
            resource.prlimit(node.pid, resource.RLIMIT_DATA, (DATA_BYTES_MAX, DATA_BYTES_MAX))
        requests, outcomes = Requests(cluster, seed), set()
        for number in range(count):
            kind, repeats = KINDS[number % len(KINDS)], requests.random.choice(REPEATS)
            is_done = kind(requests, repeats)
            outcomes.add(is_done)
            assert is_done or repeats > 2, (number, kind)
            assert all(node.is_running() for node in cluster.nodes.values()), (number, kind)
        assert outcomes == {True, False}
        assert do(cluster, "incr", 0, b"count", 0, None, None, 0) == requests.acknowledged, "a refusal had an effect"
        assert await_found(lambda: len(digests(cluster)) == 1 or None)
        for node in cluster.nodes.values():
            assert "MemoryError" not in node.errors()


def test_reads_that_wait_for_slow_followers_are_not_answered_all_at_once() -> None:
    with running_cluster(3, value_bytes_max=2 * MIB, election_timeout_ms=3_000, redis="127.0.0.1:0") as cluster:
        Requests(cluster, 1)
        leader = cluster.nodes[cluster.leader().node_id]
        resource.prlimit(leader.pid, resource.RLIMIT_DATA, (DATA_BYTES_MAX, DATA_BYTES_MAX))
        address = "127.0.0.1", int(re.findall(r":(\d+)", leader.facts["redis"])[0])
        with socket.create_connection(address, 120) as connection, connection.makefile("rb") as replies:
            with contextlib.ExitStack() as stack:
                for node in cluster.nodes.values():
                    if node is not leader:
                        os.kill(node.pid, signal.SIGSTOP)
                        stack.callback(os.kill, node.pid, signal.SIGCONT)
                connection.sendall(b"PING\r\n" + b"GET plain\r\n" * 520)
                assert replies.readline() == b"+PONG\r\n"
            for _ in range(520):
                assert replies.readline() == b"$%d\r\n" % MIB
                replies.read(MIB + 2)


@pytest.mark.exhaustive
def test_a_member_gets_past_a_large_reply_that_an_earlier_release_logged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_process, "PACKAGE_ROOT", release_source("e123679", tmp_path))
    # This process has to be the old nodes' client, to get the entry into their log.
    monkeypatch.setattr("django_keyspace.protocol.releases.OLDEST_RELEASE", "0.1.0")
    with running_cluster(3, value_bytes_max=2 * MIB, election_timeout_ms=3_000) as cluster:
        hand_over(cluster, "n1")
        requests = Requests(cluster, 1)
        cluster.nodes["n3"].stop()
        calls = [("incr", 0, b"count", 1, None, None, 0), *[("get", 0, PLAIN)] * 300]
        session = (time.time_ns() // 10**6).to_bytes(8, "big") + bytes(16)
        with pytest.raises(KeyspaceError):
            cluster.ask("n1", "once", session, 1, 1, False, ("atomic", (), calls), None, timeout_s=120)
        for name in ("n1", "n2"):
            cluster.nodes[name].stop()
        cluster.nodes["n3"].within = ["prlimit", f"--data={256 * MIB}"]
        for node in cluster.nodes.values():
            node.root = OURS
            node.start()
        await_caught_up(cluster, "n3")
        hand_over(cluster, "n3")
        assert not requests.native("atomic", (), calls)
        assert do(cluster, "incr", 0, b"count", 0, None, None, 0) == 1
        assert await_found(lambda: len(digests(cluster)) == 1 or None)
