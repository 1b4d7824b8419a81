"""Exclusive writes for scripts that keep losing conflicts."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.exceptions import KeyspaceError, NotLeader
from django_keyspace.node.log.commit_log import LocalLog
from django_keyspace.node.log.script_barrier import Hold, ScriptBarrier
from django_keyspace.node.raft import AppendRequest
from django_keyspace.node.raft.messages import code_of
from django_keyspace.store import Store
from tests.node.replicas import Cluster, Node, incr, put
from tests.store.helpers import small_options


class Turns:
    """A barrier, and what it tells."""

    def __init__(self) -> None:
        self.quiet = True
        self.resumed = 0
        self.told: list[tuple[str, KeyspaceError | None]] = []
        self.barrier = ScriptBarrier(lambda: self.quiet, self.resume)

    def resume(self) -> None:
        self.resumed += 1

    def hold(self, name: str) -> Hold:
        return self.barrier.hold(lambda error: self.told.append((name, error)))


def test_turns_are_granted_in_order_once_writes_have_drained() -> None:
    turns = Turns()
    turns.quiet = False
    one, two = turns.hold("one"), turns.hold("two")
    assert turns.told == [] and turns.barrier.is_held
    turns.quiet = True
    turns.barrier.advance()
    turns.barrier.advance()
    assert turns.told == [("one", None)]
    turns.barrier.release_hold(one)
    assert turns.told == [("one", None), ("two", None)] and turns.resumed == 1
    turns.barrier.release_hold(two)
    turns.barrier.release_hold(two)
    assert turns.resumed == 2 and not turns.barrier.is_held


def test_cancelled_waiter_is_skipped() -> None:
    turns = Turns()
    one, two, three = turns.hold("one"), turns.hold("two"), turns.hold("three")
    turns.barrier.release_hold(two)
    assert turns.resumed == 0
    turns.barrier.release_hold(one)
    assert turns.told == [("one", None), ("three", None)]
    turns.barrier.release_hold(three)
    assert turns.resumed == 2


def test_no_turn_is_granted_while_the_blocked_writes_start() -> None:
    told: list[str] = []

    def resume() -> None:
        assert not barrier.is_held
        barrier.advance()
        told.append("resumed")

    barrier = ScriptBarrier(lambda: True, resume)
    one = barrier.hold(lambda error: told.append("one"))
    barrier.hold(lambda error: told.append("two"))
    barrier.release_hold(one)
    assert told == ["one", "resumed", "two"] and barrier.is_held


@pytest.mark.parametrize("is_inline", [False, True])
def test_a_single_node_writes_between_two_turns(tmp_path: Path, is_inline: bool) -> None:
    store = Store(str(tmp_path), small_options())

    async def take_turns() -> list[Any]:
        log = LocalLog(store, asyncio.get_running_loop(), may_write_inline=is_inline)
        results: list[Any] = []
        seen_by_second = asyncio.get_running_loop().create_future()
        first = log.hold(lambda error: None)
        log.hold(lambda error: seen_by_second.set_result(list(results)))
        log.propose([incr()], 10, results.extend)
        log.release_hold(first)
        return await seen_by_second

    assert asyncio.run(take_turns()) == [1]
    store.shutdown()


def test_step_down_fails_waiting_scripts() -> None:
    turns = Turns()
    one = turns.hold("one")
    turns.hold("two")
    error = NotLeader("no")
    turns.barrier.refuse_all(error)
    assert turns.told == [("one", None), ("two", error)] and not turns.barrier.is_held
    assert one.is_revoked
    turns.barrier.release_hold(one)
    assert turns.resumed == 0


# --- In a cluster -----------------------------------------------------------------------------------------------------


def hold(node: Node) -> tuple[Hold, list[KeyspaceError | None]]:
    told: list[KeyspaceError | None] = []
    return node.runtime.hold(told.append), told


def held_write(node: Node, *calls: Any) -> list[Any]:
    results: list[Any] = []
    node.runtime.propose_held(calls, 10, results.extend)
    node.cluster.until(lambda: bool(results))
    return results


def test_no_write_lands_between_a_scripts_reads_and_writes(cluster: Cluster) -> None:
    leader = cluster.leader()
    before = [leader.propose(incr()) for _ in range(3)]
    cluster.run(0.1)
    turn, told = hold(leader)
    assert told == [], "others' writes are under way"
    cluster.until(lambda: told == [None])
    assert before == [[1], [2], [3]] and leader.here(b"n") == b"3", "what they wrote is in the store that it reads"
    others = [leader.propose(incr()) for _ in range(3)]
    cluster.run(2_000)
    assert others == [[], [], []] and leader.here(b"n") == b"3"
    assert held_write(leader, incr(delta=10)) == [13]
    assert held_write(leader, incr(delta=10)) == [23], "as often as it likes"
    leader.runtime.release_hold(turn)
    cluster.until(lambda: others == [[24], [25], [26]])
    cluster.settle()


def test_queued_writes_run_before_the_barrier_is_held_again(cluster: Cluster) -> None:
    leader = cluster.leader()
    leader.write(incr())
    turn, told = hold(leader)
    cluster.until(lambda: told == [None])
    other = leader.propose(incr())
    cluster.run(10)
    leader.runtime.release_hold(turn)
    turn, told = hold(leader)
    cluster.until(lambda: told == [None])
    assert other == [2]
    leader.runtime.release_hold(turn)


def test_queued_writes_run_before_a_waiting_script(cluster: Cluster) -> None:
    leader = cluster.leader()
    leader.write(incr())
    first, first_told = hold(leader)
    second, second_told = hold(leader)
    cluster.until(lambda: first_told == [None])
    other = leader.propose(incr())
    cluster.run(10)
    leader.runtime.release_hold(first)
    cluster.until(lambda: second_told == [None])
    assert other == [2]
    leader.runtime.release_hold(second)


def test_the_nodes_own_upkeep_waits_for_the_script_too(cluster: Cluster) -> None:
    leader = cluster.leader()
    leader.write(put(b"k", expire=1_000))
    turn, told = hold(leader)
    cluster.until(lambda: told == [None])
    index = leader.runtime.applied_index
    cluster.run(60_000)
    assert leader.runtime.applied_index == index and leader.here(b"k") == b"v"
    leader.runtime.release_hold(turn)
    cluster.until(lambda: leader.machine.read(0, "exists", 0, b"k") is False)
    cluster.settle()


def test_a_new_leader_grants_no_turn_before_it_has_committed(cluster: Cluster) -> None:
    old = cluster.leader()
    new = cluster.followers()[0]
    old.write(incr())
    cluster.settle()
    cluster.drops = lambda sender, to, frame: sender == new.name and frame[1] == code_of(AppendRequest)
    old.runtime.transfer(new.id, lambda error: None)
    cluster.until(lambda: new.leads)
    turn, told = hold(new)
    cluster.run(200)
    assert told == [], "another leader's writes may be in the log that it does not know to be committed"
    cluster.cut()
    cluster.until(lambda: told == [None])
    assert new.runtime.raft.has_applied_all
    new.runtime.release_hold(turn)


def test_a_turn_is_refused_and_its_writes_too_when_leadership_ends(cluster: Cluster) -> None:
    leader = cluster.leader()
    turn, told = hold(leader)
    second, second_told = hold(leader)
    cluster.until(lambda: told == [None])
    results: list[Any] = []
    cluster.cut(leader.name)
    cluster.until(lambda: not leader.leads)
    assert told == [None] and [type(error) for error in second_told] == [NotLeader]
    with pytest.raises(NotLeader):
        leader.runtime.propose_held([incr()], 10, results.extend)
    leader.runtime.release_hold(turn)
    leader.runtime.release_hold(second)
    assert results == []
    cluster.cut()
    new = cluster.leader()
    assert new.write(incr()) == [1]


def test_a_hold_stays_revoked_when_the_leadership_returns(cluster: Cluster) -> None:
    leader, other = cluster.leader(), cluster.followers()[0]
    stale, told = hold(leader)
    cluster.until(lambda: told == [None])
    leader.runtime.transfer(other.id, lambda error: None)
    cluster.until(lambda: other.leads)
    other.write(put(b"k", b"acknowledged"))
    other.runtime.transfer(leader.id, lambda error: None)
    cluster.until(lambda: leader.leads)
    fresh, told = hold(leader)
    cluster.until(lambda: told == [None])
    results: list[Any] = []
    with pytest.raises(NotLeader, match="Nothing was changed"):
        leader.runtime.propose_held([put(b"k", b"stale")], 10, results.extend, stale)
    leader.runtime.release_hold(stale)
    assert not leader.runtime.may_log, "the new hold goes on"
    leader.runtime.propose_held([incr()], 10, results.extend, fresh)
    cluster.until(lambda: results == [1])
    assert leader.here(b"k") == b"acknowledged"


def test_turn_is_granted_after_a_failed_leadership_transfer(cluster: Cluster) -> None:
    """Nothing is logged when a transfer fails. A script that kept waiting would block all writes."""
    leader = cluster.leader()
    target, other = cluster.followers()
    cluster.settle()
    granted: list[KeyspaceError | None] = []
    handed: list[KeyspaceError | None] = []
    cluster.pause(target)
    leader.runtime.transfer(target.id, handed.append)
    turn = leader.runtime.hold(granted.append)
    assert not granted, "leadership may be gone in a moment"
    cluster.until(lambda: bool(granted))
    assert granted == [None] and leader.leads and other.is_up
    leader.runtime.release_hold(turn)
    assert leader.write(incr()) == [1]
