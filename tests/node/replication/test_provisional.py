"""Provisional answers: when the leader gives one, who reports a term, and which reports confirm it."""

from typing import Any

import pytest

from django_keyspace.node.raft import AppendResponse, from_wire
from django_keyspace.operations import provisional as claims
from django_keyspace.operations.collections import collection_call
from tests.node.replicas import TICK_MS, Cluster, Node, payload, put

GET = ("get", 0, b"k")
KEYED_READS = [
    GET,
    ("get_many", 0, (b"other", b"k")),
    ("exists", 0, b"k"),
    ("ttl", 0, b"k"),
    ("length", 0, b"k"),
    ("batch", (("get", 0, b"other"), GET)),
    ("batch", (collection_call(0, "hget", (b"k", b"field")),)),
]


def provisional(node: Node, read: Any = GET) -> Any:
    return node.runtime.reads.provisional(read)


def reports(cluster: Cluster) -> list[Any]:
    return [node.runtime.reads.term_report() for node in cluster]


def test_rule_59_only_a_leader_that_has_committed_in_its_term_answers(cluster: Cluster) -> None:
    old = cluster.leader()
    old.write(put(b"k", b"1"))
    assert [node for node in cluster if provisional(node)] == [old]
    old.end()
    cluster.drops = lambda sender, to, frame: frame[0] == "raft" and isinstance(from_wire(frame[1:]), AppendResponse)
    cluster.until(lambda: any(node.leads for node in cluster))
    (new,) = (node for node in cluster if node.leads)
    assert provisional(new) is None
    cluster.cut()
    (record, _, age_ms, _), _ = provisional(cluster.leader())
    assert (payload(record), age_ms) == (b"1", 0)


def test_rule_59_a_leader_that_has_one_commit_left_to_apply_does_not_answer(cluster: Cluster) -> None:
    leader = cluster.leader()
    leader.write(put(b"k", b"old"))
    leader.thread_us["applier"] = 500_000
    padding = put(b"other", bytes(200_000))  # too large to be applied on the loop's thread
    written = leader.propose(put(b"k", b"new"), padding)
    cluster.until(lambda: leader.runtime.raft.status().commit == leader.machine.applied_index + 1)
    assert provisional(leader) is None
    cluster.until(lambda: bool(written))
    (record, _, _, _), _ = provisional(leader)
    assert payload(record) == b"new"


def test_errors_listings_and_large_records_are_left_to_a_round(cluster: Cluster) -> None:
    leader = cluster.leader()
    leader.write(put(b"k", b"x" * 20_000))
    assert provisional(leader, collection_call(0, "hget", (b"none", b"field")))
    assert provisional(leader, collection_call(0, "hget", (b"k", b"field"))) is None
    assert provisional(leader, ("count", 0, b"", b"", False, True, 0)) is None
    assert provisional(leader, ("batch", (("exists", 0, b"k"),) * 100)) is None


@pytest.mark.parametrize("read", KEYED_READS, ids=lambda read: read[0])
def test_an_answer_takes_one_transaction(cluster: Cluster, read: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    leader = cluster.leader()
    leader.write(put(b"k", b"1"))
    environment = leader.machine.store._opened()
    begun = []
    begin = environment.begin
    monkeypatch.setattr(environment, "begin", lambda: begun.append(read) or begin())
    assert provisional(leader, read)
    assert len(begun) == 1


@pytest.mark.parametrize(
    ("second", "confirms"),
    [
        (("c", 7, "c.1"), True),
        (("c", 8, "c.1"), False),
        (("c", 6, "c.1"), False),
        (("other", 7, "c.1"), False),
        (("c", 7, "c.2"), False),
        (("c", 7, "learner.1"), False),
        (("c", 7, "b.1"), False),
        (("c", 7, "a.1"), False),
        (None, False),
    ],
)
def test_rule_60_distinct_voters_in_the_leaders_term_confirm(second: Any, confirms: bool) -> None:
    for voters in (("a.1", "b.1", "c.1", "d.1"), ("a.1", "b.1", "c.1", "d.1", "e.1")):
        assert claims.is_confirmed(("c", 7, "a.1", voters), [("c", 7, "b.1"), second]) is confirms


def test_rule_60_a_leader_that_is_being_removed_does_not_count() -> None:
    claim = ("c", 7, "a.1", ("b.1", "c.1"))
    assert not claims.is_confirmed(claim, [("c", 7, "b.1")])
    assert claims.is_confirmed(claim, [("c", 7, "b.1"), ("c", 7, "c.1")])


def test_rule_61_only_earlier_reports_would_confirm_a_replaced_leader(cluster: Cluster) -> None:
    old = cluster.leader()
    old.write(put(b"k", b"old"))
    earlier = reports(cluster)
    cluster.pause(old)
    cluster.leader(old).write(put(b"k", b"new"))
    (record, _, _, _), claim = provisional(old)
    assert payload(record) == b"old"
    assert claims.is_confirmed(claim, earlier) and not claims.is_confirmed(claim, reports(cluster))


@pytest.mark.parametrize("read", KEYED_READS, ids=lambda read: read[0])
def test_rule_62_an_expiry_waits_until_a_majority_knows_its_time(cluster: Cluster, read: Any) -> None:
    leader = cluster.leader()
    leader.write(put(b"k", b"1", 2 * TICK_MS))
    cluster.cut(leader.name)
    assert provisional(leader, read)
    cluster.run(3 * TICK_MS)
    assert provisional(leader, read) is None and provisional(leader, ("get", 0, b"other"))
    cluster.cut()
    assert leader.get(b"k") is None
    (record, _, _, _), _ = provisional(leader)
    assert record is None and provisional(leader, read)


def test_rule_62_holds_in_the_millisecond_of_the_deadline(cluster: Cluster) -> None:
    leader = cluster.leader()
    timeout_ms = 20
    leader.write(put(b"k", b"1", timeout_ms))
    cluster.cut(leader.name)
    assert provisional(leader)
    for _ in range(2 * timeout_ms):
        cluster.run(0.5)
        if answer := provisional(leader):
            (record, _, _, _), _ = answer
            assert record is not None, "the next leader could still show this record"
    assert leader.leads and provisional(leader) is None


def test_rule_62_the_latest_expiry_of_a_read_counts(cluster: Cluster) -> None:
    leader = cluster.leader()
    leader.write(put(b"earlier", b"1", 1))
    leader.write(put(b"later", b"1", 6 * TICK_MS))
    cluster.run(3 * TICK_MS)
    read = ("get_many", 0, (b"later", b"earlier"))
    cluster.cut(leader.name)
    assert provisional(leader, read)
    cluster.run(4 * TICK_MS)
    assert leader.leads and provisional(leader, read) is None


def test_a_read_that_is_left_to_a_round_counts_no_hit_or_miss(cluster: Cluster) -> None:
    leader = cluster.leader()
    leader.write(put(b"other", b"1"))
    leader.write(put(b"k", b"1", 2 * TICK_MS))
    cluster.cut(leader.name)
    cluster.run(3 * TICK_MS)
    usage = leader.machine.store._opened().usage
    before = usage.hits, usage.misses
    assert provisional(leader, ("get_many", 0, (b"other", b"k"))) is None
    assert (usage.hits, usage.misses) == before


def test_an_answer_has_the_index_of_the_last_write(cluster: Cluster) -> None:
    leader = cluster.leader()
    leader.write(put(b"k", b"1"))
    (_, index, _, node), _ = provisional(leader)
    assert (index, node) == (leader.runtime.raft.status().commit, leader.name)


def test_rule_63_a_node_reports_its_term_only_after_it_has_heard_the_leader(cluster: Cluster) -> None:
    leader = cluster.leader()
    follower, _ = cluster.followers()
    cluster.cut(follower.name)
    follower.end()
    follower.start()
    assert follower.runtime.term == leader.runtime.term and follower.runtime.reads.term_report() is None
    cluster.cut()
    cluster.until(lambda: bool(follower.runtime.reads.term_report()))
    assert follower.runtime.reads.term_report() == (leader.runtime.cluster, leader.runtime.term, follower.id)
