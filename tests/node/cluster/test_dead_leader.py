"""Followers replace a dead leader without waiting for the election timeout, unless it may hold a lease."""

from collections.abc import Callable

import pytest

from tests.node.replicas import ELECTION_MS, Cluster, incr

Make = Callable[..., Cluster]


def report(cluster: Cluster, gone: str) -> None:
    for node in cluster:
        if node.is_up and node.id != gone:
            node.runtime.peer_lost(gone, is_gone=True)


def test_dead_leader_is_replaced_before_the_election_timeout(cluster: Cluster) -> None:
    leader = cluster.leader()
    leader.write(incr())
    leader.end()
    report(cluster, leader.id)
    report(cluster, leader.id)  # reported once per refused connection
    began_ms = cluster.now_ms
    successor = cluster.leader(leader)
    assert cluster.now_ms - began_ms < ELECTION_MS
    assert successor.write(incr()) == [2]


def test_staggered_followers_need_only_one_election(cluster: Cluster) -> None:
    leader = cluster.leader()
    leader.write(incr())
    cluster.run(ELECTION_MS)
    first, term = min(follower.id for follower in cluster.followers()), leader.runtime.raft.term
    leader.end()
    report(cluster, leader.id)
    cluster.run(ELECTION_MS * 0.2)
    assert [(node.id, node.runtime.raft.term) for node in cluster if node.is_up and node.leads] == [(first, term + 1)]


def test_leader_wrongly_reported_dead_keeps_leading(cluster: Cluster) -> None:
    leader = cluster.leader()
    term = leader.runtime.raft.term
    for _ in range(5):
        cluster.followers()[0].runtime.peer_lost(leader.id, is_gone=True)  # the other one hears it
        cluster.run(ELECTION_MS)
        assert leader.leads
        assert leader.runtime.raft.term == term


@pytest.mark.parametrize("who", ["nobody.1", "follower"])
def test_losing_a_non_leader_starts_no_election(cluster: Cluster, who: str) -> None:
    leader = cluster.leader()
    one, other = cluster.followers()
    term = leader.runtime.raft.term
    leader.runtime.peer_lost(one.id if who == "follower" else who, is_gone=True)
    other.runtime.peer_lost(one.id if who == "follower" else who, is_gone=True)
    cluster.run(3 * ELECTION_MS)
    assert leader.leads
    assert leader.runtime.raft.term == term
