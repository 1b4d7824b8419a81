"""Nodes when etcd refuses requests: limits, permissions, alarms and logins."""

import logging
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from django_keyspace.exceptions import LeadershipLost, StorageError
from django_keyspace.node.etcd import pruning
from django_keyspace.node.etcd.interfaces import EtcdUnknown
from django_keyspace.node.process import NodeDidNotStart
from django_keyspace.testing.cluster import await_found, running_cluster
from tests.node.etcd.fleet import Client, Fleet
from tests.node.etcd.servers import RealEtcd, needs_etcd
from tests.node.replicas import incr, put
from tests.node.server.pages import fetch

Make = Callable[..., Fleet]
LARGE = bytes(range(251)) * 2_400


def is_healthy(fleet: Fleet) -> bool:
    return not any(node.runtime.not_ready() for node in fleet)


def test_requests_are_split_to_fit_lower_limits(fleet: Fleet, caplog: pytest.LogCaptureFixture) -> None:
    leader, model = fleet.leader(), fleet.etcd.model
    model.request_bytes_max, model.operations_max = 200_000, 4
    results = leader.propose(put(b"k", LARGE), size_bytes=len(LARGE))
    fleet.until(lambda: leader.runtime._appender._pieces_written == 1)
    model.request_bytes_max = 50_000  # pieces of one entry then differ in size
    for _ in range(6):
        leader.runtime.propose_held([incr()], 10, results.extend)
    fleet.settle()
    assert results == [True, 1, 2, 3, 4, 5, 6] and {node.here(b"k") for node in fleet} == {LARGE}
    assert is_healthy(fleet) and "--max-request-bytes" in caplog.text and "--max-txn-ops" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "value", "remedy"),
    [
        ("read_only", b"keyspace/test/log/", "grant-permission"),
        ("is_corrupt", True, "CORRUPT"),
        ("request_bytes_max", 500, "--max-request-bytes"),
    ],
)
def test_a_refused_write_fails_alone(fleet: Fleet, name: str, value: object, remedy: str) -> None:
    leader, model = fleet.leader(), fleet.etcd.model
    leader.write(incr())
    before = getattr(model, name)
    setattr(model, name, value)
    (error,) = leader.write(put(b"k", b"x" * 600))
    assert isinstance(error, StorageError) and remedy in str(error)
    fleet.run(3_000)
    assert remedy in leader.runtime.not_ready() and remedy in leader.runtime.describe()["etcd_trouble"]
    setattr(model, name, before)
    assert Client(fleet).incr() == 2 and leader.get(b"k") is None
    fleet.until(lambda: is_healthy(fleet))


def test_refused_retry_is_not_reported_as_unapplied(fleet: Fleet) -> None:
    leader, etcd = fleet.leader(), fleet.etcd
    leader.write(incr())
    etcd.faults.applied_when_full, etcd.model.quota_bytes = 1.0, etcd.model.size_bytes + 5_000
    results = leader.propose(put(b"k", b"x" * 10_000))
    fleet.until(lambda: leader.runtime.is_full)
    etcd.model.read_only = b"keyspace/test/log/"
    fleet.until(lambda: results)
    assert isinstance(results[0], LeadershipLost) and leader.get(b"k") == b"x" * 10_000


@pytest.mark.parametrize("is_applied", [True, False])
def test_reads_continue_after_the_write_that_crosses_the_quota(fleet: Fleet, is_applied: bool) -> None:
    leader, etcd, value = fleet.leader(), fleet.etcd, b"x" * 10_000
    leader.write(incr())
    etcd.faults.applied_when_full, etcd.model.quota_bytes = float(is_applied), etcd.model.size_bytes + 5_000
    results = leader.propose(put(b"k", value), incr())
    fleet.until(lambda: leader.runtime.is_full)
    assert {node.get(b"k") for node in fleet} == {value if is_applied else None}
    fleet.run(1_000)
    assert results == ([True, 2] if is_applied else []) and leader.runtime.is_full
    etcd.model.quota_bytes = 2**31
    etcd.model.defragment()
    fleet.until(lambda: results and not leader.runtime.is_full and is_healthy(fleet), wait_ms=1_000)
    assert leader.write(incr()) == [3]
    fleet.settle()


def test_a_write_that_is_never_answered_does_not_block_for_ever(fleet: Fleet) -> None:
    leader = fleet.leader()
    transact = leader.client.transact

    def drop_large(compares: list, success: list, failure: list, done: Callable) -> None:
        is_large = any(len(operation[1]) > 1_000 for operation in success)
        if is_large:
            leader.runtime.parts.scheduler.call_later(500, done, EtcdUnknown("A proxy dropped it."))
        else:
            transact(compares, success, failure, done)

    leader.client.transact = drop_large
    assert isinstance(leader.write(put(b"k", b"x" * 2_000))[0], LeadershipLost)
    assert "A proxy dropped it" in leader.runtime.not_ready()
    assert Client(fleet).incr() == 1


def test_no_node_is_ready_while_the_quota_is_full(fleet: Fleet) -> None:
    model = fleet.etcd.model
    model.quota_bytes = model.size_bytes
    fleet.until(lambda: all("etcdctl alarm" in (node.runtime.not_ready() or "") for node in fleet))
    model.quota_bytes = 2**31
    model.defragment()
    fleet.until(lambda: is_healthy(fleet), wait_ms=1_000)


def test_a_leader_that_loses_its_lease_under_a_full_quota_leads_again(make: Make) -> None:
    fleet = make(count=1)
    node, etcd = fleet.start(), fleet.etcd
    node.write(put(b"k"))
    etcd.model.quota_bytes = etcd.model.size_bytes
    node.propose(put(b"l"))
    fleet.until(lambda: node.runtime.is_full)
    for lease in list(etcd.model.leases):
        etcd.lose_lease(lease)
    fleet.until(lambda: not node.runtime.term)
    etcd.model.quota_bytes = 2**31
    etcd.model.defragment()
    fleet.until(lambda: node.leads, wait_ms=20_000)
    node.write(put(b"m"))


def test_a_refused_compaction_is_a_warning(
    make: Make, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(pruning, "COMPACT_REVISIONS", 10)
    fleet = make(count=1)
    fleet.etcd.model.is_root = False
    runtime = fleet.start().runtime
    with caplog.at_level(logging.WARNING):
        fleet.run(4 * pruning.EVERY_MS)
    assert caplog.text.count("--auto-compaction-retention") == 1
    assert "did not compact" in runtime.describe()["etcd_warning"] and is_healthy(fleet)
    fleet.etcd.model.is_root = True
    fleet.run(2 * pruning.EVERY_MS)
    assert runtime.describe()["etcd_warning"] is None and fleet.etcd.model.compacted


@pytest.fixture
def etcd(tmp_path: Path) -> Iterator[RealEtcd]:
    (tmp_path / "etcd").mkdir()
    server = RealEtcd(tmp_path / "etcd", flags=("--max-request-bytes=100000", "--max-txn-ops=8"))
    yield server
    server.stop()


@pytest.mark.slow
@needs_etcd
@pytest.mark.node
@pytest.mark.exhaustive
def test_a_real_node_with_a_user_and_low_limits(tmp_path: Path, etcd: RealEtcd) -> None:
    with running_cluster(1, data=tmp_path, log=etcd.address(), http="127.0.0.1:0", **etcd.enable_auth()) as cluster:
        node = cluster.leader()
        assert cluster.ask("n1", *put(b"k", LARGE))
        assert etcd.control("get", "keyspace/test/format", "--print-value-only") == "1\n"
        etcd.restart(0)
        assert cluster.leader() and LARGE in cluster.ask("n1", "get", 0, b"k")
        assert "another protocol" not in node.errors()
        etcd.control("role", "grant-permission", "shop", "read", "keyspace/", "--prefix")
        assert await_found(lambda: "grant-permission" in fetch(node, "/readyz")[2] or None)
        assert "keyspace_cluster_etcd_writable 0" in fetch(node, "/metrics")[2]
        etcd.control("role", "grant-permission", "shop", "readwrite", "keyspace/", "--prefix")
        assert await_found(lambda: "keyspace_cluster_etcd_writable 1" in fetch(node, "/metrics")[2] or None)


@needs_etcd
@pytest.mark.slow
@pytest.mark.exhaustive
def test_a_node_that_cannot_log_in_does_not_wait_for_ever(tmp_path: Path, etcd: RealEtcd) -> None:
    etcd.enable_auth()
    with pytest.raises(NodeDidNotStart, match=r"(?s)exit code 1.*--etcd-user"), running_cluster(1, log=etcd.address()):
        pass
