"""Store, snapshots and journal of a node keep to a multiple of ``max_bytes``, and make room on a disk that is nearly full."""

from collections.abc import Callable, Iterator

import pytest

from django_keyspace.exceptions import NoSpace
from django_keyspace.node.log.disk_space import StoreSpace
from tests.node.replicas import OPTIONS, Cluster, Node, delete, incr, put

Make = Callable[..., Cluster]
PAGE_BYTES = 300_000


def write_pages(cluster: Cluster, count: int) -> Iterator[Node]:
    """Let the leader cache large pages. Yields the nodes after each."""
    for number in range(count):
        assert cluster.leader().write(put(b"page%d" % number, bytes(PAGE_BYTES), kept=False)) == [True]
        yield from cluster


def taken(node: Node) -> int:
    """What a node takes of its disks."""
    return node.disk.used_bytes + node.machine.store.copy_bytes()


@pytest.mark.slow
@pytest.mark.exhaustive
def test_journal_and_snapshots_of_large_values_keep_to_a_multiple_of_max_bytes(make_cluster: Make) -> None:
    cluster = make_cluster()
    cluster.start()
    most = max(taken(node) for node in write_pages(cluster, 80))
    assert 80 * PAGE_BYTES > 5 * OPTIONS.max_bytes > most, f"{most:,}"
    cluster.settle()


@pytest.mark.slow
@pytest.mark.exhaustive
def test_cache_on_a_small_disk_evicts_and_keeps_accepting_writes(make_cluster: Make) -> None:
    cluster = make_cluster()
    for node in cluster:
        node.disk.capacity_bytes = 2 * OPTIONS.max_bytes  # without the stores, which lie elsewhere
    cluster.start()
    for _ in write_pages(cluster, 80):
        pass
    cluster.run(2_000)
    assert not any(node.runtime.is_full for node in cluster)
    limits = {node.machine.store.limit_bytes for node in cluster}
    assert max(limits) < OPTIONS.max_bytes
    for node in cluster:
        node.disk.capacity_bytes = 2**40
    cluster.run(2_000)
    assert {node.machine.store.limit_bytes for node in cluster} == {OPTIONS.max_bytes}


def test_records_that_must_not_be_evicted_are_refused_before_the_disk_is_full(make_cluster: Make) -> None:
    cluster = make_cluster()
    for node in cluster:
        node.disk.capacity_bytes = 2 * OPTIONS.max_bytes
    cluster.start()
    for number in range(40):
        (result,) = cluster.leader().write(put(b"kept%d" % number, bytes(PAGE_BYTES)))
        if isinstance(result, NoSpace):
            break
    assert isinstance(result, NoSpace) and "has room for" in str(result)
    leader = cluster.leader()
    assert leader.write(*[delete(b"kept%d" % number) for number in range(3)]) == [True] * 3
    cluster.run(2_000)
    assert cluster.leader().write(put(b"again", bytes(PAGE_BYTES))) == [True]


def test_a_small_disk_limits_the_store_before_the_first_measurement(cluster: Cluster) -> None:
    node = cluster.leader()
    assert node.machine.store.limit_bytes == OPTIONS.max_bytes
    node.disk.capacity_bytes = 2 * OPTIONS.max_bytes
    StoreSpace(node.runtime.parts)
    assert node.machine.store.limit_bytes < OPTIONS.max_bytes


def test_writes_resume_when_external_disk_usage_drops(make_cluster: Make) -> None:
    cluster = make_cluster()
    cluster.start()
    for _ in write_pages(cluster, 10):
        pass
    for node in cluster:
        node.disk.capacity_bytes = node.disk.used_bytes
    for number in range(20):
        if cluster.leader().write(put(b"page%d" % number, bytes(PAGE_BYTES), kept=False)) != [True]:
            break
    assert any(node.runtime.is_full for node in cluster)
    for node in cluster:
        node.disk.capacity_bytes = 2**40
    cluster.run(3_000)
    assert cluster.leader().write(incr()) == [1]
    cluster.settle()


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_journal_reserves_space_for_the_next_snapshot(cluster: Cluster, role: str) -> None:
    leader = cluster.leader()
    node = leader if role == "leader" else cluster.followers()[0]
    node.disk.capacity_bytes = node.disk.used_bytes + 2_000_000
    node.runtime.parts.journal.keep_free_bytes = 1_900_000
    for number in range(3):
        leader.propose(put(b"k%d" % number, bytes(50_000)))
        cluster.run(10)
    assert node.runtime.is_full and node.disk.free_bytes() >= 1_900_000
    cluster.run(3_000)
    assert cluster.leader().write(incr()) == [1]


def test_the_tail_of_a_journal_is_counted_in_bytes(cluster: Cluster) -> None:
    leader = cluster.leader()
    for number in range(12):
        leader.write(put(b"k%d" % number, bytes(30_000)))
    journal = leader.runtime.parts.journal
    last = journal.last_index()
    assert len(journal.file_sizes) > 3 and sum(journal.file_sizes) >= 12 * 30_000
    assert journal.tail_index(0) >= last - 3, "the newest file stays"
    assert journal.tail_index(3 * 65_536) < journal.tail_index(0)
    assert journal.tail_index(2**40) == 0
