"""Which followers a safe read asks for their term."""

from typing import Any

from django_keyspace.client.retries import Ask
from django_keyspace.client.topology import Cluster
from django_keyspace.client.witnesses import ASIDE_S_MAX, BUSY_CALLS, BUSY_S, CHOICE_S, Witnesses
from django_keyspace.protocol.addresses import Endpoint
from django_keyspace.protocol.frames import CLAIM_EXTRA, NodeHello

LEADER = Endpoint("a", 1)
CLAIM = ("c1", 7, "a", ("a", "b", "c"))


def witnesses_of(voters: str, extras: tuple[str, ...] = (CLAIM_EXTRA,)) -> Witnesses:
    cluster = Cluster([LEADER])
    cluster.record_hello(LEADER, NodeHello(1, "a", "c1", 16, 1000, 2000, extras=extras))
    rows = [{"name": n, "address": f"{n}:1", "role": "voter" if n in voters else "learner"} for n in "z" + voters]
    cluster.record_members({"leader": "a", "nodes": rows}, 0)
    return Witnesses(cluster)


def choose(
    witnesses: Witnesses, now_s: float = 0, level: str = "safe", read: Any = ("get", 0, b"k"), calls: int = 0
) -> Any:
    return witnesses.choose(Ask(LEADER, "at", (level, 0, None, read), 9, 9), now_s, calls)


def names(chosen: Any) -> str:
    return "".join(witness.endpoint.host for witness in chosen)


def test_just_enough_voters_are_asked_and_only_for_safe_reads_of_keys() -> None:
    assert [names(choose(witnesses_of("abcde"[:size]))) for size in range(1, 6)] == ["", "b", "b", "bc", "bc"]
    assert not choose(witnesses_of("abc", extras=()))
    assert not choose(witnesses_of("abc"), level="session")
    assert not choose(witnesses_of("abc"), read=("status",))


def test_a_busy_process_shares_the_leaders_rounds() -> None:
    witnesses = witnesses_of("abc")
    assert choose(witnesses, calls=BUSY_CALLS - 1) and not choose(witnesses, calls=BUSY_CALLS)
    assert not choose(witnesses, BUSY_S / 2) and choose(witnesses, BUSY_S)


def test_a_slow_follower_is_rarely_asked() -> None:
    witnesses, asked = witnesses_of("abc"), ""
    for tenth in range(600):
        (witness,) = choose(witnesses, tenth / 10)
        asked += (name := witness.endpoint.host)
        assert witnesses.accepts(
            CLAIM, [(witness, ("c1", 7, name), 0.008 if name == "b" else 0.0001)], tenth / 10, 0.01
        )
    assert 1 < asked.count("b") < 10


def test_a_prompt_witness_is_kept_for_a_while_but_not_under_another_leader() -> None:
    witnesses = witnesses_of("abc")
    (first,) = choose(witnesses)
    assert witnesses.accepts(CLAIM, [(first, ("c1", 7, "b"), 0.0001)], 0, 0.001)
    assert names(choose(witnesses, CHOICE_S / 2)) == "b"
    assert names(choose(witnesses, CHOICE_S)) == "c"
    new_leader = Endpoint("c", 1)
    witnesses._cluster.gives_claims[new_leader] = True
    ask = Ask(new_leader, "at", ("safe", 0, None, ("get", 0, b"k")), 9, 9)
    assert names(witnesses.choose(ask, CHOICE_S, 0)) == "a"


def test_a_removed_witness_is_not_asked_again() -> None:
    witnesses = witnesses_of("abc")
    assert names(choose(witnesses)) == "b"
    rows = [{"name": name, "address": f"{name}:1", "role": "voter"} for name in "ac"]
    witnesses._cluster.record_members({"leader": "a", "nodes": rows}, 0)
    assert names(choose(witnesses)) == "c"


def test_the_round_is_preferred_to_followers_that_take_twice_as_long_as_the_leader() -> None:
    witnesses, asked = witnesses_of("abc"), 0
    for tenth in range(600):
        for witness in choose(witnesses, tenth / 10):
            asked += witnesses.accepts(CLAIM, [(witness, ("c1", 7, witness.endpoint.host), 0.006)], tenth / 10, 0.001)
    assert 10 < asked < 40


def test_failed_followers_are_left_alone_for_a_while() -> None:
    witnesses = witnesses_of("abc")
    for report in (None, ("c1", 8, "c")):
        (witness,) = choose(witnesses)
        assert not witnesses.accepts(CLAIM, [(witness, report, 0)], 0, 0)
    assert not choose(witnesses) and choose(witnesses, ASIDE_S_MAX)


def test_the_members_are_fetched_again_when_the_cluster_has_grown() -> None:
    witnesses = witnesses_of("abc")
    (witness,) = choose(witnesses)
    assert not witnesses.accepts(("c1", 7, "a", tuple("abcde")), [(witness, ("c1", 7, "b"), 0)], 1, 0)
    assert witnesses._cluster.learn_at_s <= 1
