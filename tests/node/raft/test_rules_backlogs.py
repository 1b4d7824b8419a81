"""Rules 56 to 58: a voter that can serve at once is preferred to one that is behind in applying."""

from django_keyspace.node.raft import HeartbeatResponse, Role, TimeoutNow

from .bench import Bench

ELECTION_TICKS = 10


def ticks_until_it_campaigns(*, applied: int) -> int:
    bench = Bench(terms=[1, 1], commit=2, applied=applied)
    for ticks in range(10 * ELECTION_TICKS):
        if bench.role is not Role.FOLLOWER:
            return ticks
        bench.tick()
    raise AssertionError("it never campaigns")


def leader_with_a_backlog() -> Bench:
    bench = Bench(terms=[1, 1], commit=2)
    bench.lead()
    bench.work()
    bench.accept("n2", "n3")
    return bench


def successors(bench: Bench, ticks: int, *behind: str) -> set[str]:
    """Let time pass, and return the peers that were told to campaign."""
    told = set()
    for _ in range(ticks):
        bench.tick()
        bench.beat(*behind, round_number=0)
        bench.beat("n2", "n3")
        told |= {message.to for message in bench.of(TimeoutNow)}
    return told


def test_rule_56_voter_with_a_backlog_campaigns_one_timeout_later() -> None:
    assert ticks_until_it_campaigns(applied=1) == ticks_until_it_campaigns(applied=2) + ELECTION_TICKS


def test_rule_57_follower_reports_only_in_reply_to_a_heartbeat() -> None:
    bench = Bench(term=1)
    bench.raft.report_behind()
    assert bench.work() == [], "or a leader that cannot reach it would count it as alive"
    bench.heartbeat(number=1)
    bench.heartbeat(number=2)
    assert [reply.round for reply in bench.of(HeartbeatResponse)] == [0, 1, 2]


def test_rule_57_voter_that_is_behind_is_the_last_choice_of_successor() -> None:
    bench = Bench()
    bench.lead_settled()
    successors(bench, 1, "n3")
    assert bench.raft.successor() == bench.raft.successor({"n2"}) == "n2"
    successors(bench, ELECTION_TICKS)
    assert bench.raft.successor() == "n3", "a report expires"
    successors(bench, 1, "n2", "n3")
    assert bench.raft.successor() == "n3"


def test_rule_57_report_confirms_no_read() -> None:
    bench = Bench()
    bench.lead_settled()
    bench.raft.read_index()
    bench.work()
    bench.beat("n2", "n3", round_number=0)
    bench.work()
    assert bench.reads == {}


def test_rule_58_leader_with_a_backlog_gives_way() -> None:
    bench = leader_with_a_backlog()
    assert successors(bench, ELECTION_TICKS - 1, "n3") == set()
    assert successors(bench, 1, "n3") == {"n2"}


def test_rule_58_leader_stays_while_all_voters_are_behind() -> None:
    bench = leader_with_a_backlog()
    assert successors(bench, 5 * ELECTION_TICKS, "n2", "n3") == set()
    assert successors(bench, ELECTION_TICKS, "n2") == {"n3"}


def test_rule_58_leader_does_not_give_way_for_its_own_entries() -> None:
    bench = leader_with_a_backlog()
    bench.work()
    bench.apply()
    bench.raft.propose(b"slow to apply")
    bench.work()
    bench.accept("n2", "n3")
    assert successors(bench, 5 * ELECTION_TICKS) == set()
