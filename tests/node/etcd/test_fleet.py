"""Real nodes with a real etcd: each acknowledged write is applied once, despite kills, freezes and partitions."""

import signal
import threading
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from django_keyspace.client.remote import RemoteEngine
from django_keyspace.exceptions import KeyspaceError, NotLeader
from django_keyspace.protocol.addresses import parse_location
from django_keyspace.testing.cluster import RunningCluster, await_found, running_cluster
from tests.node.etcd.servers import RealEtcd, needs_etcd
from tests.node.replicas import val

pytestmark = [pytest.mark.node, needs_etcd]

TIMEOUT_MS = 90_000


class Writer(threading.Thread):
    """Counts, and adds a record for each number, until it is stopped."""

    def __init__(self, location: str, name: bytes) -> None:
        super().__init__(daemon=True)
        self.key = name
        self.counted = 0
        self.errors: list[object] = []
        self.is_over = False
        self._engine = RemoteEngine(
            parse_location(location).endpoints, timeout_ms=TIMEOUT_MS, leader_timeout_ms=TIMEOUT_MS
        )
        self.start()

    def run(self) -> None:
        while not self.is_over:
            try:
                answer = self._engine.execute("incr", 0, self.key, 1, 0, None, 0)
                if answer != self.counted + 1:
                    self.errors.append((self.counted + 1, answer))
                self._engine.execute("set", 0, b"%s/%d" % (self.key, answer), val(b"there"), None, "always")
                self.counted = answer
            except KeyspaceError as error:
                self.errors.append(error)
        self._engine.close()

    def goes_on(self) -> bool:
        """Wait until a write is acknowledged that began from now on."""
        wanted = self.counted + 2
        return await_found(lambda: self.counted >= wanted or self.errors or None, TIMEOUT_MS / 1000) is True


@pytest.fixture
def etcd(tmp_path: Path) -> Iterator[RealEtcd]:
    """Three members."""
    (tmp_path / "etcd").mkdir()
    servers = RealEtcd(tmp_path / "etcd", members=3)
    yield servers
    servers.stop()


@pytest.fixture
def fleet(tmp_path: Path, etcd: RealEtcd) -> Iterator[RunningCluster]:
    """Three nodes that make many snapshots."""
    with running_cluster(data=tmp_path, log=etcd.address(), snapshot_entries=100) as running:
        yield running


def kill_the_leader(fleet: RunningCluster, etcd: RealEtcd, writers: list[Writer]) -> None:
    leader = fleet.leader()
    leader.kill()
    assert all(writer.goes_on() for writer in writers)
    leader.start()


def freeze_the_leader(fleet: RunningCluster, etcd: RealEtcd, writers: list[Writer]) -> None:
    leader = fleet.leader()
    leader.send_signal(signal.SIGSTOP)
    try:
        assert fleet.leader(other_than=leader.node_id)
    finally:
        leader.send_signal(signal.SIGCONT)


def kill_a_member_of_etcd(fleet: RunningCluster, etcd: RealEtcd, writers: list[Writer]) -> None:
    number = etcd.leader()
    etcd.kill(number)
    assert all(writer.goes_on() for writer in writers)
    etcd.start(number)
    etcd.wait_until_healthy()


def compact(fleet: RunningCluster, etcd: RealEtcd, writers: list[Writer]) -> None:
    away = fleet.followers()[0]
    away.kill()
    assert all(writer.goes_on() for writer in writers)
    revision = etcd.control("get", "nothing", "--write-out", "fields").partition('"Revision" : ')[2].split()[0]
    etcd.control("compact", revision)
    away.start()


def hand_over(fleet: RunningCluster, etcd: RealEtcd, writers: list[Writer]) -> None:
    leader = fleet.leader()
    leader.stop()
    assert all(writer.goes_on() for writer in writers)
    leader.start()


TROUBLE: tuple[Callable[[RunningCluster, RealEtcd, list[Writer]], None], ...] = (
    kill_the_leader,
    freeze_the_leader,
    kill_a_member_of_etcd,
    compact,
    hand_over,
)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.exhaustive
def test_each_acknowledged_write_is_applied_once(fleet: RunningCluster, etcd: RealEtcd) -> None:
    writers = [Writer(fleet.location, b"w%d" % number) for number in range(3)]
    try:
        for trouble in TROUBLE:
            trouble(fleet, etcd, writers)
            assert all(writer.goes_on() for writer in writers), [writer.errors for writer in writers]
    finally:
        for writer in writers:
            writer.is_over = True
        for writer in writers:
            writer.join(TIMEOUT_MS / 1000)
    assert [writer.errors for writer in writers] == [[], [], []]
    for name in fleet.nodes:
        for writer in writers:
            keys = [b"%s/%d" % (writer.key, number) for number in range(1, writer.counted + 1)]
            found = await_found(partial(_read_once_caught_up, fleet, name, keys))
            assert found is not None, f"{name} catches up"
            assert all(found) and writer.counted > 10, "what was acknowledged is on every node"
    assert [fleet.ask(fleet.leader().node_id, "incr", 0, one.key, 0, 0, None, 0) for one in writers] == [
        one.counted for one in writers
    ]
    digests = await_found(lambda: _equal([fleet.ask(name, "node_digest") for name in fleet.nodes]))
    assert digests, "all stores hold the same"


def _read_once_caught_up(fleet: RunningCluster, name: str, keys: list[bytes]) -> list[object] | None:
    """Read at the safe level on one node. Returns None while that node has a backlog, and so redirects to the leader."""
    try:
        return fleet.ask(name, "at", "safe", 0, None, ("get_many", 0, keys))[0]
    except NotLeader:
        return None


def _equal(digests: list[tuple[int, bytes]]) -> bool | None:
    """Whether stores at the same entry are equal; None while they are not at the same one."""
    return len(set(digests)) == 1 if len({index for index, _ in digests}) == 1 else None
