"""Rules 54 and 55: signs of life postpone timeouts for a bounded time, and do nothing else."""

from collections.abc import Callable

from django_keyspace.node.raft import PreVoteRequest, Role

from .bench import Bench

BUSY_TICKS = 50
ELECTION_TICKS = 10


def ticks_until_its_role_changes(bench: Bench, sign: tuple[str, int, str]) -> int:
    role = bench.role
    for ticks in range(1, 3 * BUSY_TICKS):
        bench.raft.report_busy(*sign)
        bench.tick()
        if bench.role is not role:
            return ticks
    return 3 * BUSY_TICKS


def follower() -> Bench:
    """It follows n2 in term 2."""
    bench = Bench(term=2, busy_ticks=BUSY_TICKS)
    bench.tick(3)
    bench.heartbeat()
    bench.work()
    return bench


def leader(**settings: float) -> Bench:
    bench = Bench(busy_ticks=BUSY_TICKS, **settings)
    bench.lead_settled()
    return bench


def test_rule_54_follower_waits_for_a_busy_leader_for_a_bounded_time() -> None:
    bench = follower()
    for _ in range(BUSY_TICKS):  # the bound counts from the last message, not from the first
        bench.tick()
        bench.heartbeat()
    waited = ticks_until_its_role_changes(bench, ("n2", 2, "n2"))
    assert ELECTION_TICKS - 1 <= waited - BUSY_TICKS < 2 * ELECTION_TICKS


def test_rule_54_leader_waits_for_a_busy_follower_for_a_bounded_time() -> None:
    assert ticks_until_its_role_changes(leader(), ("n2", 1, "n1")) == BUSY_TICKS + ELECTION_TICKS - 1


def test_rule_54_follower_of_a_busy_leader_ignores_candidates() -> None:
    bench = follower()
    for _ in range(3 * ELECTION_TICKS):
        bench.tick()
        bench.raft.report_busy("n2", 2, "n2")
    bench.raft.step(PreVoteRequest("n1", "n3", 2, 3, 0, 0, 1))
    assert bench.work() == []


def test_rule_54_sign_of_another_term_or_leader_is_ignored() -> None:
    cases: list[tuple[Callable[[], Bench], tuple[str, int, str]]] = [
        (follower, ("n2", 1, "n2")),
        (follower, ("n2", 3, "n2")),
        (follower, ("n2", 2, "n3")),
        (follower, ("n3", 2, "n2")),  # another follower does not speak for the leader
        (leader, ("n2", 2, "n1")),
        (leader, ("n2", 1, "n3")),
        (leader, ("n9", 1, "n1")),
    ]
    for make, sign in cases:
        bench = make()
        term = bench.raft.term
        assert ticks_until_its_role_changes(bench, sign) < 2 * ELECTION_TICKS, sign
        assert bench.raft.term == term


def test_rule_55_signs_confirm_no_read() -> None:
    bench = leader()
    bench.tick()
    bench.beat("n2", "n3")
    bench.raft.read_index()
    for _ in range(2 * ELECTION_TICKS):
        bench.tick()
        bench.raft.report_busy("n2", 1, "n1")
        bench.raft.report_busy("n3", 1, "n1")
        bench.work()
    assert bench.role is Role.LEADER
    assert (bench.reads, bench.raft.successor()) == ({}, None)
    assert bench.raft.quorum_contact_ticks >= ELECTION_TICKS
