"""Members that are behind: who leads, who is caught up, and who answers reads. In virtual time, with Raft and with etcd."""

import pytest

from django_keyspace.exceptions import NotLeader, TooStale
from django_keyspace.node.raft import ADD, Change
from tests.node.etcd.fleet import Fleet
from tests.node.replicas import ELECTION_MS, Cluster, incr, put

HOUR_US = 3_600_000_000


@pytest.fixture(params=[Cluster, Fleet], ids=["bundled", "etcd"])
def members(request, tmp_path):
    made = request.param(tmp_path, apply_here_bytes_max=1)
    made.start().write(put(b"k"))
    made.run(2 * ELECTION_MS)
    yield made
    made.close()


bundled = pytest.mark.parametrize("members", [Cluster], indirect=True)


def hold_up(members, delays_us) -> None:
    """Give followers an entry that takes them this long to apply."""
    for node, delay_us in delays_us.items():
        node.thread_us["applier"] = delay_us
    members.leader().write(incr())
    members.run(ELECTION_MS)
    for node in delays_us:
        del node.thread_us["applier"]


def is_caught_up(node) -> bool:
    return node.runtime.describe((), {})["is_caught_up"]


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("ending", ["kill", "handover"])
def test_the_member_that_can_serve_becomes_the_leader(members, ending, order) -> None:
    leader, (slow, quick) = members.leader(), members.followers()[::order]
    hold_up(members, {slow: HOUR_US})
    leader.end() if ending == "kill" else leader.runtime.stop_leading(lambda error: None)
    members.until(lambda: slow.leads or quick.leads)
    assert quick.write(incr()) == [2]


@pytest.mark.parametrize("order", [1, -1])
def test_if_all_are_behind_the_first_to_catch_up_serves(members, order) -> None:
    leader, (slow, slower) = members.leader(), members.followers()[::order]
    hold_up(members, {slow: 10_000_000, slower: HOUR_US})
    leader.end()
    members.until(lambda: slow.leads)
    assert slow.write(incr()) == [2]


@bundled
def test_a_leader_that_gives_way_redirects_the_calls_that_waited(members) -> None:
    leader, (slow, _) = members.leader(), members.followers()
    hold_up(members, {slow: HOUR_US})
    leader.runtime.transfer(slow.id, lambda error: None)
    members.until(lambda: slow.leads)
    members.run(ELECTION_MS // 4)
    assert isinstance(slow.view("dirty", max_staleness_ms=ELECTION_MS), TooStale), "leading does not make it fresh"
    written, read = slow.propose(incr()), slow.ask("safe")
    members.until(lambda: not slow.leads)
    assert [type(answer) for answer in written + read] == [NotLeader, NotLeader]
    assert members.leader().get(b"n") == b"1"


@bundled
@pytest.mark.parametrize("order", [1, -1])
def test_a_stopping_member_is_not_chosen_as_successor(members, order) -> None:
    stopping, other = members.followers()[::order]
    stopping.runtime.is_stopping = True
    members.run(ELECTION_MS)
    assert members.leader().runtime.raft.successor() == other.id


def test_a_member_is_caught_up_unless_it_is_seconds_behind(members) -> None:
    slow, _ = members.followers()
    hold_up(members, {slow: 8_000_000})
    members.run(1_000)
    assert all(map(is_caught_up, members))
    members.run(2_000)
    assert [node for node in members if not is_caught_up(node)] == [slow]
    assert [type(answer) for answer in slow.ask("safe")] == [NotLeader]
    members.until(lambda: is_caught_up(slow))
    assert slow.here(b"n") == b"1"


def test_a_member_near_the_limit_does_not_flap(members) -> None:
    leader, (slow, _) = members.leader(), members.followers()
    slow.thread_us["applier"] = 2_000_000  # so it is always two to four seconds behind
    seen = []
    for _ in range(150):
        leader.write(incr())
        members.run(100)
        seen.append(is_caught_up(slow))
    assert seen == sorted(seen, reverse=True) and set(seen) == {True, False}


def test_a_restarted_member_is_not_caught_up_before_it_has_what_it_missed(members) -> None:
    leader, (restarted, _) = members.leader(), members.followers()
    restarted.end()
    leader.write(put(b"k", b"missed"))
    restarted.thread_us["applier"] = 500_000
    restarted.start()
    members.until(lambda: is_caught_up(restarted))
    assert restarted.here(b"k") == b"missed"


@pytest.mark.parametrize("restarts", [False, True])
def test_rule_23_a_joining_member_answers_no_read_before_it_has_the_data(make_cluster, restarts) -> None:
    cluster = make_cluster(apply_here_bytes_max=1, raft_apply_bytes_max=1)
    leader = cluster.start()
    for _ in range(5):
        leader.write(incr())
    new = cluster.add("n4")
    new.thread_us["applier"] = 500_000
    new.start()
    refusals = [type(new.view(level)) for level in ("dirty", "session", "safe")]
    assert refusals == [TooStale, TooStale, NotLeader]
    cluster.change(Change(ADD, new.id))
    if restarts:
        cluster.until(lambda: new.here(b"n") == b"1")
        new.end()
        new.start()
    cluster.until(lambda: new.runtime.can_read)
    assert new.get(b"n", "dirty") == b"5"
    cluster.close()
    new.start()
    assert new.get(b"n", "dirty") == b"5", "from then on it needs no leader"


@pytest.mark.parametrize("members", [Fleet], indirect=True)
def test_a_node_that_has_fetched_the_log_answers_no_read_before_applying_it(members) -> None:
    empty, _ = members.followers()
    empty.end(power_cut=True)
    empty.thread_us["applier"] = 500_000
    empty.start()
    members.until(lambda: empty.runtime.can_read)
    assert empty.get(b"k", "dirty") == b"v"


def test_a_leader_stays_caught_up_during_a_long_write(members) -> None:
    leader = members.leader()
    leader.thread_us["applier"] = HOUR_US
    leader.propose(incr())
    members.run(5_000)
    assert all(map(is_caught_up, members))


@bundled
@pytest.mark.parametrize("sync_ms", [2 * ELECTION_MS, 5 * ELECTION_MS])
def test_an_election_waits_for_a_voter_with_a_slow_disk(members, sync_ms) -> None:
    leader, (slow, _) = members.leader(), members.followers()
    slow.write_us = sync_ms * 1_000
    leader.end()
    assert members.leader().write(incr()) == [1]
