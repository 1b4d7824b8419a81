"""Nodes whose log is in etcd keep their stores to what their disks have room for."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from django_keyspace.exceptions import NoSpace, NotLeader
from tests.node.etcd.fleet import Fleet
from tests.node.replicas import OPTIONS, delete, put
from tests.node.replication.test_full_disk import refuse_to_apply

PAGE_BYTES = 300_000


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[Fleet]:
    """Two nodes on small disks."""
    fleet = Fleet(tmp_path, count=2, snapshot_entries=10)
    for node in fleet:
        node.disk.capacity_bytes = OPTIONS.max_bytes * 3 // 2  # without the stores, which lie elsewhere
    fleet.start()
    yield fleet
    fleet.close()


def test_cache_evicts_and_keeps_accepting_writes(fleet: Fleet) -> None:
    for number in range(80):
        assert fleet.leader().write(put(b"page%d" % number, bytes(PAGE_BYTES), kept=False)) == [True]
        fleet.run(200)
    assert not any(node.runtime.is_full for node in fleet)
    assert all(node.runtime.parts.snapshots.latest.last_index > 60 for node in fleet), "there is room for snapshots"
    assert max(node.machine.store.limit_bytes for node in fleet) < OPTIONS.max_bytes
    for node in fleet:
        node.disk.capacity_bytes = 2**40
    fleet.until(lambda: {node.machine.store.limit_bytes for node in fleet} == {OPTIONS.max_bytes})
    fleet.settle()


def test_non_evictable_writes_are_refused_before_the_disk_is_full(fleet: Fleet) -> None:
    for number in range(40):
        (result,) = fleet.leader().write(put(b"kept%d" % number, bytes(PAGE_BYTES)))
        fleet.run(200)
        if isinstance(result, NoSpace):
            break
    assert isinstance(result, NoSpace) and "has room for" in str(result)
    assert fleet.leader().write(*[delete(b"kept%d" % number) for number in range(6)]) == [True] * 6
    fleet.run(2_000)
    assert fleet.leader().write(put(b"again", bytes(PAGE_BYTES))) == [True]


@pytest.mark.parametrize("count", [1, 2], ids=["the leader's", "all"])
def test_disks_that_other_files_fill_evict_only_if_no_node_has_room(tmp_path: Path, count: int) -> None:
    fleet = Fleet(tmp_path, count=2)
    try:
        fleet.start()
        leader = fleet.leader()
        for number in range(6):
            leader.write(put(b"page%d" % number, bytes(PAGE_BYTES), kept=False))
        for node in sorted(fleet, key=lambda node: node is not leader)[:count]:
            node.disk.crowd()
        fleet.run(5_000)
        assert leader.write(put(b"new", bytes(10_000), kept=False)) == [True]
        assert all(leader.here(b"page%d" % number) for number in range(6)) is (count == 1)
    finally:
        fleet.close()


def test_calls_name_the_disks_once_no_node_can_apply_the_log(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    leader = fleet.leader()
    (follower,) = fleet.followers()
    with monkeypatch.context() as trouble:
        trouble.setattr(follower.machine, "apply", refuse_to_apply)
        leader.write(put(b"k", b"1"))
        assert isinstance(follower.view(), NotLeader)
        trouble.setattr(leader.machine, "apply", refuse_to_apply)
        leader.propose(put(b"k", b"2"))
        fleet.run(3_000)
        for node in fleet:
            with pytest.raises(NoSpace, match="n1, n2 are full"):
                node.get(b"k")
            with pytest.raises(NoSpace, match="n1, n2 are full"):
                node.propose(delete(b"k"))
    assert fleet.leader().get(b"k") == b"2"
