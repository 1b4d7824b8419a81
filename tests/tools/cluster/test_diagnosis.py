"""Diagnosis from the nodes' status: the leader, the reason if there is none, and warnings."""

from typing import Any

import pytest

from django_keyspace.exceptions import ProtocolError
from django_keyspace.tools.cluster.diagnosis import lag_of, warnings_of, why_no_leader
from tests.management.fakes import alone, answers_of, member, status


def leaderless(name: str, **facts: Any) -> dict[str, Any]:
    return status(name, **({"leader": None, "leader_address": None} | facts))


def apart(name: str, *reached: str) -> dict[str, Any]:
    """A node that has links to these only."""
    return leaderless(name, members=[member(one, is_connected=one in (name, *reached)) for one in ("n1", "n2", "n3")])


def test_a_cluster_with_a_leader_needs_no_reason() -> None:
    answers = answers_of(status("n1", "leader"), status("n2"), "n3")
    assert answers.leader is not None and answers.leader.name == "n1"
    assert why_no_leader(answers) == []


def test_later_term_wins_between_two_claimed_leaders() -> None:
    answers = answers_of(status("n1", "leader"), status("n2", "leader", term=4), status("n3"))
    assert answers.leader is not None and answers.leader.name == "n2"


def test_standalone_node_needs_no_leader() -> None:
    assert why_no_leader(answers_of(alone())) == []


def test_no_node_answers() -> None:
    reasons = why_no_leader(answers_of("n1", "n2"))
    assert reasons == ["No node answers.", "n1: Nobody is there.", "n2: Nobody is there."]


def test_a_minority_answers() -> None:
    reasons = why_no_leader(answers_of(leaderless("n1"), "n2", "n3"))
    assert reasons[0] == "1 of 3 voters answer, and a majority is 2."
    assert "n2: Nobody is there." in reasons and "n3: Nobody is there." in reasons
    assert reasons[-1].startswith("Start 1 more of n2 (127.0.0.1:7002), n3 (127.0.0.1:7003), with their data.")
    assert "keyspace_recover" in reasons[-1]


def test_voters_that_refuse_the_connection_need_neither_a_start_nor_a_recovery() -> None:
    answers = answers_of(leaderless("n1"), "n2", "n3")
    answers.answers[1].error = ProtocolError("Upgrade all sites and nodes first.")
    reasons = why_no_leader(answers)
    assert "n2: Upgrade all sites and nodes first." in reasons
    assert not any("Start" in reason or "keyspace_recover" in reason for reason in reasons)


def test_a_majority_that_cannot_reach_each_other() -> None:
    text = " ".join(why_no_leader(answers_of(apart("n1"), apart("n2"), apart("n3"))))
    assert "n1 reaches no other voter; n2 reaches no other voter" in text and "network" in text


def test_election_in_progress() -> None:
    reasons = why_no_leader(
        answers_of(leaderless("n1", term=7, vote="n1"), leaderless("n2", term=7, vote=None), leaderless("n3", term=6))
    )
    assert reasons[0] == "3 of 3 voters answer, and a majority is 2."
    votes = "n1 voted for n1 in term 7, n2 voted for nobody in term 7, n3 voted for n1 in term 6"
    assert reasons[-1].startswith(f"Votes: {votes}. An election takes about 400 ms")


def test_only_the_longest_log_can_be_elected() -> None:
    text = " ".join(
        why_no_leader(
            answers_of(leaderless("n1", last_index=90), leaderless("n2", last_term=2, last_index=500), leaderless("n3"))
        )
    )
    assert "n1 at 90 of term 3, n2 at 500 of term 2, n3 at 100 of term 3" in text
    assert "Only n1, n3 can be elected" in text


def test_only_electable_node_has_a_full_disk() -> None:
    text = " ".join(why_no_leader(answers_of(leaderless("n1", is_full=True), leaderless("n2", last_index=90), "n3")))
    assert "The disk of n1 is full" in text and "No node with an up-to-date log is able to lead." in text


def test_a_learner_is_no_voter() -> None:
    members = [member("n1"), member("n2"), member("n3"), member("n4", "learner")]
    reasons = why_no_leader(
        answers_of(leaderless("n1", members=members), leaderless("n4", members=members), "n2", "n3")
    )
    assert reasons[0] == "1 of 3 voters answer, and a majority is 2."


def test_joined_node_that_knows_no_voters() -> None:
    assert "know none of its voters" in why_no_leader(answers_of(leaderless("n1", members=[])))[0]


WARNINGS: list[tuple[str, list[Any]]] = [
    ("different clusters: n1 of c1, n2 of c2", [status("n1", "leader"), status("n2", cluster="c2")]),
    ("There are 4 voters", [status("n1", "leader", members=[member(f"n{number}") for number in range(1, 5)])]),
    ("n3 is unreachable from here.", [status("n1", "leader"), status("n2"), "n3"]),
    (
        "n3 is unreachable from here and from the leader.",
        [status("n1", "leader", members=[member("n1"), member("n3", is_connected=False)]), "n3"],
    ),
    (
        "n3 has no connection to the leader. Check the network",
        [status("n1", "leader", members=[member("n1"), member("n3", is_connected=False)]), status("n3")],
    ),
    (
        "n2 is too far behind for the log",
        [status("n1", "leader", members=[member("n1"), member("n2", flow="snapshot"), member("n3")])],
    ),
    (
        "n2 has not caught up: it is 25 entries behind.",
        [status("n1", "leader", commit=125), status("n2", applied=100, is_caught_up=False)],
    ),
    ("n2 cannot accept writes: its disk is full", [status("n1", "leader"), status("n2", is_full=True)]),
    ("n2 has only 100 MiB of disk space left", [status("n1", "leader"), status("n2", disk_free_bytes=100 * 2**20)]),
    ("n2 is shutting down.", [status("n1", "leader"), status("n2", is_draining=True)]),
    ("n2 was removed from the cluster but is still running", [status("n1", "leader"), status("n2", "removed")]),
    ("n2 is replacing its store", [status("n1", "leader"), status("n2", store=None)]),
    ("0.9.0 (n2), 0.10.0 (n1)", [status("n1", "leader", release="0.10.0"), status("n2", release="0.9.0")]),
    ("different releases: 0.1.0 (n1), 0.2.0 (n2)", [status("n1", "leader"), status("n2", release="0.2.0")]),
]


@pytest.mark.parametrize(("sentence", "found"), WARNINGS, ids=[sentence for sentence, _ in WARNINGS])
def test_warnings(sentence: str, found: list[Any]) -> None:
    assert any(sentence in warning for warning in warnings_of(answers_of(*found)))


def test_healthy_cluster_has_no_warnings() -> None:
    assert warnings_of(answers_of(status("n1", "leader"), status("n2"), status("n3"))) == []


def test_lag_counts_committed_but_unapplied_entries() -> None:
    answers = answers_of(status("n1", "leader", commit=120, applied=120), status("n2", applied=95), "n3", alone("n4"))
    assert [lag_of(answer, answers) for answer in answers.answers] == [0, 25, None, None]
