"""Rule 64, in virtual time: when a leader lacks a successor, and what a job then leaves behind."""

from collections.abc import Callable
from typing import Any

import pytest

from django_keyspace.node.log import applier
from django_keyspace.node.raft import ADD, Change, backlogs
from django_keyspace.node.raft.messages import AppendRequest, HeartbeatResponse, code_of
from django_keyspace.node.raft.state import State
from django_keyspace.node.server.monitoring.metrics import Metrics
from django_keyspace.node.server.write_throttle import WriteThrottle
from tests.node.replicas import ELECTION_MS, MS, TICK_MS, Cluster, Node, incr, put
from tests.node.replication.test_full_disk import refuse_to_apply

HOUR_US = 3_600_000_000
Make = Callable[..., Cluster]


def started(make_cluster: Make, **settings: Any) -> Cluster:
    cluster = make_cluster(apply_here_bytes_max=1, **settings)
    cluster.start()
    cluster.run(2 * ELECTION_MS)
    return cluster


def stall(*nodes: Node) -> None:
    for node in nodes:
        node.thread_us["applier"] = HOUR_US


def lacks_successor(cluster: Cluster, leader: Node) -> set[bool]:
    """Write for a while, and return the leader's verdicts once the reports have had time to arrive."""
    verdicts = []
    for _ in range(30):
        leader.propose(incr())
        cluster.run(TICK_MS)
        verdicts.append(leader.runtime.lacks_successor())
    return set(verdicts[15:])


@pytest.mark.parametrize(("count", "slow", "lacks"), [(1, 0, False), (3, 1, False), (3, 2, True), (5, 3, False)])
def test_rule_64_one_current_voter_is_enough(make_cluster: Make, count: int, slow: int, lacks: bool) -> None:
    cluster = started(make_cluster, count=count)
    stall(*cluster.followers()[:slow])
    assert lacks_successor(cluster, cluster.leader()) == {lacks}
    assert not any(node.runtime.lacks_successor() for node in cluster.followers())


@pytest.mark.parametrize("is_learner_slow", [True, False])
def test_rule_64_a_learner_does_not_count(make_cluster: Make, is_learner_slow: bool) -> None:
    cluster = started(make_cluster, count=1 if is_learner_slow else 3)
    voters = cluster.followers()
    learner = cluster.add("n9")
    learner.start()
    cluster.change(Change(ADD, learner.id))
    cluster.settle()
    stall(*[learner] if is_learner_slow else voters)
    assert lacks_successor(cluster, cluster.leader()) == {not is_learner_slow}


def test_rule_64_a_voter_that_is_down_is_no_successor(make_cluster: Make) -> None:
    cluster = started(make_cluster)
    leader, (down, other) = cluster.leader(), cluster.followers()
    down.end()
    assert lacks_successor(cluster, leader) == {False}
    stall(other)
    assert lacks_successor(cluster, leader) == {True}


def test_rule_64_stopping_followers_slow_nobody(make_cluster: Make) -> None:
    cluster = started(make_cluster)
    for node in cluster.followers():
        node.runtime.is_stopping = True
    assert lacks_successor(cluster, cluster.leader()) == {False}


def test_rule_64_followers_of_earlier_releases_slow_nobody(make_cluster: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    def report_without_a_reason(state: State, leader: str) -> None:
        state.send(HeartbeatResponse(leader, state.node, state.term, 0, state.log_time_ms))

    cluster = started(make_cluster)
    monkeypatch.setattr(backlogs, "report_if_behind", report_without_a_reason)  # as distant ones do, for good
    leader = cluster.leader()
    assert lacks_successor(cluster, leader) == {False}
    state = leader.runtime.raft._state
    assert all(backlogs.is_behind(state, progress) for progress in state.peers.values())


def test_rule_64_a_distant_voter_can_succeed(make_cluster: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = started(make_cluster)
    leader, (distant, slow) = cluster.leader(), cluster.followers()

    def carry(sender: str, to: str, frame: tuple[Any, ...]) -> None:
        delay_ms = 800 if to == distant.id else 1
        cluster.world.at(delay_ms * MS, None, cluster.arrive, sender, to, frame)

    stall(slow)
    assert lacks_successor(cluster, leader) == {False}
    monkeypatch.setattr(cluster, "carry", carry)
    state = leader.runtime.raft._state
    cluster.until(lambda: backlogs.is_behind(state, state.peers[distant.id]))
    assert not leader.runtime.lacks_successor()


def delay_appends(cluster: Cluster, monkeypatch: pytest.MonkeyPatch, node: Node, delay_ms: int) -> None:
    def carry(sender: str, to: str, frame: tuple[Any, ...]) -> None:
        is_delayed = to == node.id and frame[1] == code_of(AppendRequest)
        cluster.world.at(delay_ms * MS if is_delayed else MS, None, cluster.arrive, sender, to, frame)

    monkeypatch.setattr(cluster, "carry", carry)


@pytest.mark.parametrize(("delay_ms", "lacks"), [(ELECTION_MS // 4, False), (2 * ELECTION_MS, True)])
def test_rule_64_a_voter_that_lacks_entries_is_no_successor(
    make_cluster: Make, monkeypatch: pytest.MonkeyPatch, delay_ms: int, lacks: bool
) -> None:
    cluster = started(make_cluster)
    leader, (lagging, slow) = cluster.leader(), cluster.followers()
    delay_appends(cluster, monkeypatch, lagging, delay_ms)
    stall(slow)
    assert lacks_successor(cluster, leader) == {lacks}
    cluster.run(delay_ms + ELECTION_MS)
    assert not leader.runtime.lacks_successor(), "it counts again once it has the entries"


def test_rule_64_a_voter_that_lacks_entries_slows_nobody(make_cluster: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = started(make_cluster)
    leader, (lagging, near) = cluster.leader(), cluster.followers()
    delay_appends(cluster, monkeypatch, lagging, 2 * ELECTION_MS)
    assert lacks_successor(cluster, leader) == {False}
    assert not leader.runtime.raft.lacks_successor(unfit={near.id})


def test_rule_64_a_follower_with_a_full_store_slows_nobody(make_cluster: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = started(make_cluster, count=2)
    leader, (full,) = cluster.leader(), cluster.followers()
    monkeypatch.setattr(full.machine, "apply", refuse_to_apply)
    leader.write(incr())
    cluster.run(ELECTION_MS)
    assert leader.leads and full.runtime.is_full
    assert not leader.runtime.lacks_successor()


def test_rule_64_a_leader_that_stops_delays_nothing(make_cluster: Make) -> None:
    cluster = started(make_cluster)
    leader = cluster.leader()
    stall(*cluster.followers())
    assert lacks_successor(cluster, leader) == {True}
    leader.runtime.is_stopping = True
    assert not leader.runtime.lacks_successor()


class Job:
    """Writes as fast as the leader and its throttle allow. It is the throttle's event loop, too.

    Each write stands for ``WRITE_BYTES``, and costs a follower ``apply_ms``.
    """

    WRITE_BYTES = 250_000

    def __init__(self, cluster: Cluster, apply_ms: int) -> None:
        self.cluster = cluster
        self.leader = cluster.leader()
        self.metrics = Metrics()
        self.throttle = WriteThrottle(self, self.leader.runtime.lacks_successor, self.metrics)  # type: ignore[arg-type]
        self.writes = 0
        self.leader.write_us = 8 * MS
        for node in cluster.followers():
            self._slow_down(node, apply_ms)
        self._write()

    def time(self) -> float:
        return self.cluster.world.now_us / 1e6

    def call_later(self, delay_s: float, function: Callable[..., None], *arguments: Any) -> Any:
        return self.leader.runtime.parts.scheduler.call_later(int(delay_s * 1000), function, *arguments)

    def _slow_down(self, node: Node, apply_ms: int) -> None:
        apply_in_thread = node.runtime._applier._apply_in_thread

        def apply_slowly(group: list[Any]) -> None:
            node.thread_us["applier"] = len(group) * apply_ms * MS
            apply_in_thread(group)

        node.runtime._applier._apply_in_thread = apply_slowly

    def _write(self) -> None:
        self.writes += 1
        self.leader.runtime.propose([put(b"page")], 100, self._written)

    def _written(self, results: list[Any]) -> None:
        delay_s = self.throttle.delay_s(1, self.WRITE_BYTES, 0)
        if delay_s:
            self.throttle.hold(1, delay_s, self._write)
        else:
            self.call_later(0.001, self._write)


@pytest.mark.slow
def test_rule_64_a_job_leaves_slow_followers_less_than_a_second_behind(
    make_cluster: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(applier, "GROUP_ENTRIES_MAX", 4)
    cluster = started(make_cluster, tick_ms=40)
    job = Job(cluster, apply_ms=70)
    cluster.run(4_000)  # the first backlog comes without warning
    backlogs_ms = []
    for _ in range(100):
        cluster.run(100)
        applied = max(node.machine.applied_index for node in cluster.followers())
        backlogs_ms.append(70 * (job.leader.machine.applied_index - applied))
    assert max(backlogs_ms) < 1_000
    assert job.writes * 70 > 7_000, "the followers are kept busy at least half of the time"


def test_rule_64_a_job_is_not_slowed_for_healthy_followers(make_cluster: Make) -> None:
    cluster = started(make_cluster, tick_ms=40)
    job = Job(cluster, apply_ms=8)
    cluster.run(1_000)
    assert job.writes > 50 and job.metrics.write_delay_s == 0
