"""Rule 64 with a log in etcd, in virtual time: what nodes announce, and when the leader lacks a successor."""

import json
from collections.abc import Callable
from types import SimpleNamespace

import pytest

from django_keyspace.node.etcd.keys import BACKLOG, READY, UNFIT, NodeFacts, read_node
from django_keyspace.node.etcd.standing import BACKLOG_MS, StandingReporter, lacks_successor
from tests.node.etcd.fleet import Fleet, Node
from tests.node.replicas import MS, incr
from tests.node.replication.test_full_disk import refuse_to_apply

Make = Callable[..., Fleet]
STALL_MS = 5_000


def started(make: Make, count: int = 3) -> Fleet:
    fleet = make(count=count, apply_here_bytes_max=1)
    fleet.start()
    fleet.settle()
    return fleet


def stall(*nodes: Node) -> None:
    for node in nodes:
        node.thread_us["applier"] = STALL_MS * MS


def verdicts_under_writes(fleet: Fleet) -> set[bool]:
    """Write for two seconds, and return the leader's verdicts of the last one."""
    leader = fleet.leader()
    verdicts = []
    for _ in range(20):
        leader.propose(incr())
        fleet.run(100)
        verdicts.append(leader.runtime.lacks_successor())
    return set(verdicts[10:])


@pytest.mark.parametrize(("count", "slow", "lacks"), [(1, 0, False), (2, 1, True), (3, 1, False), (3, 2, True)])
def test_rule_64_one_current_node_is_enough(make: Make, count: int, slow: int, lacks: bool) -> None:
    fleet = started(make, count)
    stall(*fleet.followers()[:slow])
    assert verdicts_under_writes(fleet) == {lacks}
    assert not any(node.runtime.lacks_successor() for node in fleet.followers())


def test_rule_64_the_delays_end_with_the_backlog(make: Make) -> None:
    fleet = started(make, count=2)
    leader, (follower,) = fleet.leader(), fleet.followers()
    stall(follower)
    assert verdicts_under_writes(fleet) == {True}
    follower.thread_us.clear()
    fleet.settle()
    fleet.run(300)
    assert not leader.runtime.lacks_successor()


def test_rule_64_a_leader_that_stops_delays_nothing(make: Make) -> None:
    fleet = started(make, count=2)
    leader = fleet.leader()
    stall(*fleet.followers())
    assert verdicts_under_writes(fleet) == {True}
    leader.runtime.is_stopping = True
    assert not leader.runtime.lacks_successor()


def test_rule_64_a_node_that_lacks_entries_is_no_successor(make: Make) -> None:
    fleet = started(make)
    lagging, slow = fleet.followers()
    lagging.runtime._follower.stop()  # as on a thin link, only the heartbeats arrive
    stall(slow)
    assert verdicts_under_writes(fleet) == {True}


@pytest.mark.parametrize("trouble", ["full disk", "pruned log"])
@pytest.mark.parametrize("count", [2, 3])
def test_rule_64_an_unfit_node_neither_succeeds_nor_slows(
    make: Make, monkeypatch: pytest.MonkeyPatch, count: int, trouble: str
) -> None:
    fleet = started(make, count)
    unfit, *others = fleet.followers()
    if trouble == "full disk":
        monkeypatch.setattr(unfit.machine, "apply", refuse_to_apply)
    else:
        monkeypatch.setattr(unfit.runtime._catch_up, "_ask", lambda address, call, take: None)  # a long copy
        unfit.runtime._follower.stop()
        unfit.runtime.lacks(unfit.runtime.applied_index + 1)
    stall(*others)
    assert verdicts_under_writes(fleet) == {bool(others)}


def test_rule_64_nodes_that_keep_up_never_rewrite_their_key(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    fleet = started(make)
    announced: list[NodeFacts] = []
    for node in fleet.followers():
        node.thread_us["applier"] = BACKLOG_MS // 5 * MS
        monkeypatch.setattr(node.runtime.registration, "announce", announced.append)
    assert verdicts_under_writes(fleet) == {False}
    assert announced == []


def test_rule_64_a_changing_standing_is_announced_at_most_twice_a_second() -> None:
    now_ms = 0
    announced: list[str] = []
    clock = SimpleNamespace(monotonic_ms=lambda: now_ms)
    reporter = StandingReporter(clock, announced.append)  # type: ignore[arg-type]
    for step in range(300):
        now_ms = 10 * step
        reporter.observe(0, 0, is_unfit=step % 2 == 0)
    assert announced == [UNFIT, READY] * 3


def test_rule_64_nodes_of_earlier_releases_slow_nobody() -> None:
    earlier = read_node(json.dumps({"id": "n2.2", "address": "n2:1", "entry_version": 5}).encode())
    behind = read_node(NodeFacts("n3.3", "n3:1", 5, standing=BACKLOG).pack())
    assert earlier is not None and behind is not None
    assert lacks_successor("n1.1", [behind])
    assert not lacks_successor("n1.1", [earlier, behind])
