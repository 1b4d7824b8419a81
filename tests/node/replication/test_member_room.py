"""The leader keeps the store small enough for the disks of the other members."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from django_keyspace.exceptions import NoSpace
from tests.node.replicas import OPTIONS, Cluster, Node, incr, put

pytestmark = pytest.mark.slow

Make = Callable[..., Cluster]
PAGE_BYTES = 200_000
SMALL_BYTES = 2 * OPTIONS.max_bytes
"""A small disk. The stores of these tests do not count towards it."""


def started(make_cluster: Make, *small: str) -> tuple[Cluster, Node]:
    cluster = make_cluster()
    for name in small:
        cluster[name].disk.capacity_bytes = SMALL_BYTES
    cluster.start()
    return cluster, cluster.elect(cluster["n1"])


def write_pages(leader: Node, count: int, *, kept: bool) -> list[object]:
    return [leader.write(put(b"page%d" % number, bytes(PAGE_BYTES), kept=kept))[0] for number in range(count)]


@pytest.mark.parametrize("small", [("n3",), ("n2", "n3")], ids=["minority", "majority"])
def test_the_leader_evicts_for_small_followers(make_cluster: Make, small: tuple[str, ...]) -> None:
    cluster, leader = started(make_cluster, *small)
    assert leader.machine.store.limit_bytes < OPTIONS.max_bytes / 2, "known before the first write"
    assert set(write_pages(leader, 25, kept=False)) == {True}
    cluster.settle()
    assert leader.machine.store.copy_bytes() < OPTIONS.max_bytes * 0.7
    for name in small:
        cluster[name].disk.capacity_bytes = 2**40
    cluster.until(lambda: leader.machine.store.limit_bytes == OPTIONS.max_bytes)


def test_writes_are_refused_for_a_small_majority(make_cluster: Make) -> None:
    cluster, leader = started(make_cluster, "n2", "n3")
    assert isinstance(write_pages(leader, 16, kept=True)[-1], NoSpace)
    assert leader.write(("clear", 0, True))[0] > 0 and leader.write(incr()) == [1]
    cluster.settle()


def test_writes_are_not_refused_for_a_small_minority(make_cluster: Make) -> None:
    _, leader = started(make_cluster, "n3")
    assert set(write_pages(leader, 16, kept=True)) == {True}


def test_the_report_of_a_member_applies_while_it_is_down(make_cluster: Make) -> None:
    cluster, leader = started(make_cluster, "n3")
    cluster["n3"].end()
    cluster.run(10_000)
    assert leader.machine.store.limit_bytes < OPTIONS.max_bytes


def test_full_member_recovers_after_a_clear(make_cluster: Make) -> None:
    cluster, leader = started(make_cluster)
    full = cluster["n3"]
    full.disk.capacity_bytes = full.disk.used_bytes + 3_000_000
    write_pages(leader, 17, kept=True)
    cluster.run(3_000)
    assert full.runtime.status().is_full and full.machine.applied_index < leader.machine.applied_index
    leader.write(("clear", 0, True))
    cluster.settle()
    cluster.until(lambda: not full.runtime.status().is_full)
