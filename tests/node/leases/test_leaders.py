"""When a member of a bundled cluster grants leases, and what a change of leader does to them."""

from collections.abc import Callable
from typing import Any

import pytest

from django_keyspace.exceptions import NoSpace, NotLeader
from django_keyspace.node.leases.popularity import FIRST_READS
from django_keyspace.operations.leases import WAIT_MS
from tests.node.leases.bench import question
from tests.node.replicas import Cluster, put


@pytest.fixture
def cluster(make_cluster: Callable[..., Cluster]) -> Cluster:
    """Three members with one cached value."""
    made = make_cluster()
    made.start().write(put(b"k", kept=False))
    return made


def grant_of(node: Any, key: bytes = b"k", reads: int = FIRST_READS) -> Any:
    """Read a key until it is popular, and return the last grant."""
    read = ("get", 0, key)
    found = node.machine.read(0, *read)
    grants = [node.runtime.grantor.after_read(question(database=0, renews=True), read, found) for _ in range(reads)]
    return grants[-1]


def test_rule_4_a_write_enters_the_log_only_after_the_lease(cluster: Cluster) -> None:
    leader = cluster.leader()
    assert grant_of(leader)[4] == [0]
    results = leader.propose(put(b"k", b"new"))
    cluster.run(WAIT_MS)
    assert leader.runtime.has_applied_all and leader.here(b"k") == b"v"
    cluster.until(lambda: results == [True])


def test_rule_6_a_waiting_write_is_refused_when_the_leadership_ends(cluster: Cluster) -> None:
    leader = cluster.leader()
    grant_of(leader)
    results = leader.propose(put(b"k", b"new"))
    assert leader.runtime.pending_calls == 1
    successor = cluster.elect(cluster.followers()[0])
    cluster.run(2 * WAIT_MS)
    assert [type(result) for result in results] == [NotLeader]
    assert (leader.runtime.pending_calls, successor.get(b"k")) == (0, b"v")


def test_rule_6_an_exclusive_write_whose_hold_ends_during_its_wait_is_refused(cluster: Cluster) -> None:
    leader, results = cluster.leader(), []
    grant_of(leader)
    hold = leader.runtime.hold(lambda error: None)
    leader.runtime.propose_held([put(b"k", b"new")], 100, results.extend, hold)
    leader.runtime._barrier.refuse_all(NoSpace("full"))
    cluster.run(2 * WAIT_MS)
    assert [type(result) for result in results] == [NotLeader]
    assert leader.get(b"k") == b"v"


def test_rule_7_a_full_store_keeps_marked_records(cluster: Cluster) -> None:
    leader = cluster.leader()
    for key in (b"a marked", b"a twin"):
        leader.write(put(key, bytes(100_000), kept=False))
    assert grant_of(leader, b"a marked")[4] == [0]
    for number in range(150):
        leader.write(put(b"flood %d" % number, bytes(60_000), kept=False))
    assert (leader.here(b"a marked") is not None, leader.here(b"a twin")) == (True, None)


def test_rule_7_culling_passes_over_marked_records(cluster: Cluster) -> None:
    leader = cluster.leader()
    leader.write(put(b"twin", kept=False))
    grant_of(leader)
    leader.write(("batch", (("cull", 0, (b"new",), 2, 0), put(b"new", kept=False))))
    assert [leader.here(key) for key in (b"k", b"twin", b"new")] == [b"v", None, b"v"]


def test_rule_10_a_new_leader_waits_for_the_leases_of_the_old_one(cluster: Cluster) -> None:
    grant_of(cluster.leader())
    granted_ms = cluster.now_ms
    successor = cluster.elect(cluster.followers()[0])
    assert cluster.now_ms < granted_ms + WAIT_MS / 2
    successor.write(put(b"k", b"new"))
    assert cluster.now_ms > granted_ms + WAIT_MS


def test_rule_10_a_leader_that_returns_has_a_new_epoch(cluster: Cluster) -> None:
    first = cluster.leader()
    epoch, _, _, _, _ = grant_of(first)
    cluster.elect(cluster.followers()[0]).write(put(b"k", b"new", kept=False))
    cluster.elect(first)
    new_epoch, _, _, _, marked_indexes = grant_of(first, reads=1)
    assert new_epoch != epoch and not marked_indexes


def test_rule_10_a_new_leader_grants_nothing_before_it_has_applied_earlier_terms(cluster: Cluster) -> None:
    successor = cluster.followers()[0]
    cluster.leader().runtime.transfer(successor.id, lambda error: None)
    cluster.until(lambda: successor.leads)
    assert not successor.runtime.has_applied_all and grant_of(successor) is None
    assert grant_of(cluster.leader()) is not None


def test_rule_11_followers_grant_nothing(cluster: Cluster) -> None:
    assert [grant_of(follower) for follower in cluster.followers()] == [None, None]


def test_rule_12_a_leader_grants_while_a_member_is_down(cluster: Cluster) -> None:
    cluster.followers()[0].end()
    assert grant_of(cluster.leader()) is not None


def test_rule_12_nothing_is_granted_during_a_handover(cluster: Cluster) -> None:
    leader = cluster.leader()
    leader.runtime.transfer(cluster.followers()[0].id, lambda error: None)
    assert leader.leads and grant_of(leader) is None


def test_rule_13_nothing_is_granted_while_a_failed_write_may_still_be_applied(cluster: Cluster) -> None:
    leader = cluster.leader()
    for follower in cluster.followers():
        follower.write_us = 300_000
    results = leader.propose(put(b"k", b"new", kept=False))
    cluster.run(10)
    leader.runtime._refuse_writes(NoSpace("full"))  # as when too few disks have room
    assert len(results) == 1 and leader.here(b"k") == b"v"
    assert grant_of(leader) is None
    cluster.until(lambda: leader.here(b"k") == b"new")
    assert grant_of(leader)[4] == [0]
