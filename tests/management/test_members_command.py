"""``keyspace_members``: what it asks of the leader, what it waits for, and what it says when that is refused."""

import io
import json
import os
import shlex
from typing import Any

import pytest
from django.core.management import call_command
from django.core.management.base import CommandError

from django_keyspace.exceptions import ChangeRefused, DeadlineExceeded
from django_keyspace.management.commands import keyspace_members
from django_keyspace.tools.cluster import node_client
from tests.management.fakes import LOCATION, FakeCluster, address_of, alone, member, status


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    monkeypatch.setattr(keyspace_members, "REFUSALS_S", 0.05)
    return FakeCluster().install(monkeypatch)


def join(cluster: FakeCluster, name: str = "n4", **facts: Any) -> None:
    """A learner joins."""
    for one in cluster.statuses.values():
        one["members"].append(member(name, "learner", **facts))
    cluster.statuses[name] = status(name, "learner", members=cluster.members())


def run(*arguments: str, location: str = LOCATION) -> tuple[str, str, str | None]:
    """``(output, error output, error or None)``."""
    out, err = io.StringIO(), io.StringIO()
    try:
        call_command("keyspace_members", *arguments, "--location", location, stdout=out, stderr=err, no_color=True)
    except CommandError as error:
        return out.getvalue(), err.getvalue(), str(error)
    return out.getvalue(), err.getvalue(), None


def test_list(cluster: FakeCluster) -> None:
    join(cluster, lag=12)
    del cluster.statuses["n3"]
    out, _, error = run("list")
    assert error is None
    assert [line.split() for line in out.splitlines()] == [
        ["name", "role", "lag", "answers", "id", "address"],
        ["n1", "leader", "0", "yes", "n1.00000001", "127.0.0.1:7001"],
        ["n2", "voter", "0", "yes", "n2.00000002", "127.0.0.1:7002"],
        ["n3", "voter", "0", "no", "n3.00000003", "127.0.0.1:7003"],
        ["n4", "learner", "12", "yes", "n4.00000004", "127.0.0.1:7004"],
    ]


def test_create_fails_if_the_node_does_not_lead(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    def found(*arguments: Any, **options: Any) -> None:
        cluster.statuses["n1"] = status("n1", "candidate", leader=None, leader_address=None, members=[member("n1")])

    cluster.statuses = {"n1": alone()}
    monkeypatch.setattr(keyspace_members, "ask_node", found)
    out, _, error = run("create", location=address_of("n1"))
    assert out == "" and "n1 was converted, but does not lead" in (error or "")


def test_list_as_json(cluster: FakeCluster) -> None:
    out, _, _ = run("list", "--json")
    assert json.loads(out) == {"cluster": "c1", "leader": "n1", "members": cluster.members()}


def test_list_without_a_leader_uses_the_longest_log(cluster: FakeCluster) -> None:
    cluster.statuses = {
        "n2": status("n2", leader=None, leader_address=None, members=[member("n1", lag=None), member("n2")])
    }
    out, _, error = run("list")
    assert error is None and "n2.00000002" in out and "! There is no leader." in out


def test_list_when_no_node_answers(cluster: FakeCluster) -> None:
    cluster.statuses.clear()
    assert "No node answers" in (run("list")[2] or "")


def test_promote(cluster: FakeCluster) -> None:
    join(cluster)
    out, _, error = run("promote", "n4")
    assert error is None and out.startswith("n4 is a voter now.")
    assert cluster.asked == [("n1", "change_member", "promote", "n4")]
    assert "! There are 4 voters" in out


def test_promote_waits_until_the_learner_has_caught_up(cluster: FakeCluster) -> None:
    join(cluster, lag=50_000, flow="snapshot")
    lags = iter([50_000, 50_000, 30_000, 30_000, 1_500])

    def catch_up(cluster: FakeCluster) -> None:
        learner = cluster.members()[-1]
        learner["lag"] = lag = next(lags, 0)
        learner["flow"] = "snapshot" if lag > 40_000 else "replicate"

    cluster.before_asking = catch_up
    out, _, error = run("promote", "n4")
    assert error is None and "n4 is a voter now." in out
    assert next(lags, None) is None


@pytest.mark.parametrize("counter", ["snapshot_bytes_sent", "match"])
@pytest.mark.parametrize(("flags", "step", "is_promoted"), [((), 1, True), ((), 0, False), (("--wait=900",), 1, False)])
def test_promote_waits_by_default_while_the_learner_makes_progress(
    cluster: FakeCluster,
    monkeypatch: pytest.MonkeyPatch,
    counter: str,
    flags: tuple[str, ...],
    step: int,
    is_promoted: bool,
) -> None:
    join(cluster, lag=50_000, flow="snapshot")
    minutes = []

    def wait_a_minute(_: float) -> None:
        minutes.append(1)
        cluster.members()[-1][counter] = step * len(minutes) * 1_000
        if len(minutes) == 30:
            cluster.members()[-1].update(lag=0, flow="replicate")

    monkeypatch.setattr(keyspace_members, "sleep", wait_a_minute)
    monkeypatch.setattr(keyspace_members, "monotonic", lambda: 60 * len(minutes))
    out, _, _ = run("promote", "n4", *flags)
    assert ("n4 is a voter now." in out) is is_promoted


def test_promote_times_out_and_reports_progress(cluster: FakeCluster) -> None:
    join(cluster, lag=50_000, is_connected=False)
    _, _, error = run("promote", "n4", "--wait", "0")
    assert (
        error is not None
        and "n4 is 50,000 entries behind after 0 s, and was not promoted. The leader cannot reach it." in error
    )
    assert cluster.asked == []


def test_promote_retries_while_another_change_is_in_progress(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keyspace_members, "REFUSALS_S", 60)
    join(cluster)
    cluster.refusals = [ChangeRefused("Another change of membership is not committed yet. Nothing was changed.")] * 3
    _, _, error = run("promote", "n4")
    assert error is None and len(cluster.asked) == 4


def start_election(cluster: FakeCluster) -> None:
    """The leader steps down, and is elected again after some more requests."""
    leading, looks = dict(cluster.statuses["n1"]), iter(range(10))
    cluster.statuses["n1"] |= {"role": "candidate", "leader": None, "leader_address": None}

    def elect(cluster: FakeCluster) -> None:
        if next(looks, None) is None:
            cluster.statuses["n1"] = leading

    cluster.before_asking = elect


@pytest.mark.parametrize("action", ["add", "promote"])
def test_promotion_waits_for_an_election(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch, action: str) -> None:
    monkeypatch.setattr(keyspace_members, "REFUSALS_S", 60)
    join(cluster)
    start_election(cluster)
    out, _, error = run(action, "n4")
    assert error is None and out.startswith("n4 is a voter now.")


def test_promotion_that_outlives_its_leader_is_a_success(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    def ask(*arguments: Any, **options: Any) -> Any:
        answer = cluster.ask(*arguments, **options)
        if arguments[2] == "change_member":
            start_election(cluster)
            raise ChangeRefused("The node lost its leadership before the change was confirmed.")
        return answer

    monkeypatch.setattr(keyspace_members, "REFUSALS_S", 60)
    monkeypatch.setattr(node_client, "ask_node", ask)
    join(cluster)
    out, _, error = run("add", "n4")
    assert error is None and out.startswith("n4 is a voter now.")
    assert len(cluster.asked) == 1


def test_promote_of_a_voter_is_refused(cluster: FakeCluster) -> None:
    cluster.refusals = [ChangeRefused("n2 is not a learner.")]
    assert run("promote", "n2")[2] == "n2 is not a learner."


def test_promote_does_not_try_for_ever(cluster: FakeCluster) -> None:
    join(cluster)
    cluster.refusals = [ChangeRefused("Too few answer. Nothing was changed.")] * 10_000
    assert run("promote", "n4")[2] == "Too few answer. Nothing was changed."


def test_promote_of_an_unknown_member(cluster: FakeCluster) -> None:
    assert "There is no member n9" in (run("promote", "n9")[2] or "")


def test_add_prints_the_start_command_and_promotes_the_node(cluster: FakeCluster) -> None:
    looks = iter(range(8))

    def joins(cluster: FakeCluster) -> None:
        if next(looks, None) == 7:
            join(cluster)

    cluster.before_asking = joins
    out, err, error = run("add", "n4")
    assert error is None and "n4 is a voter now." in out
    assert "--id n4 --join 127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003 " in err
    assert f"--data {shlex.quote(os.path.abspath('keyspace-n4'))} --listen 127.0.0.1:" in err
    assert err.count("--join") == 1


def test_add_waits_for_the_address_of_a_node_that_was_just_recovered(cluster: FakeCluster) -> None:
    looks = iter(range(12))

    def announces_its_address_late(cluster: FakeCluster) -> None:
        look = next(looks, 12)
        for one in cluster.members():
            one["address"] = address_of(one["name"]) if look >= 6 else None
        if look == 11:
            join(cluster)

    cluster.before_asking = announces_its_address_late
    out, err, error = run("add", "n4")
    assert error is None and "n4 is a voter now." in out
    assert err.count("--join 127.0.0.1:7001,") == 1


def test_add_of_a_learner_only_waits(cluster: FakeCluster) -> None:
    join(cluster)
    assert run("add", "n4", "--learner")[0] == "n4 is a learner.\n"
    assert run("add", "n2")[0] == "n2 is a voter already.\n"
    assert cluster.asked == []


def test_add_of_a_node_that_never_starts(cluster: FakeCluster) -> None:
    assert "n4 has not joined within 0 s" in (run("add", "n4", "--wait", "0")[2] or "")


def test_remove(cluster: FakeCluster) -> None:
    out, _, error = run("remove", "n3")
    assert error is None and out.startswith("n3 is no longer a member. Stop it")
    assert cluster.asked == [("n1", "change_member", "remove", "n3")]
    assert [one["name"] for one in cluster.members()] == ["n1", "n2"]
    assert "! There are 2 voters" in out


@pytest.mark.parametrize("name", ["n1", "n1.00000001"])
def test_a_leader_hands_over_before_it_is_removed(
    cluster: FakeCluster, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse_once(cluster: FakeCluster) -> None:
        cluster.refusals = [ChangeRefused("This leader is new.")] if len(cluster.asked) == 1 else []

    monkeypatch.setattr(keyspace_members, "REFUSALS_S", 60)
    cluster.before_asking = refuse_once
    _, _, error = run("remove", name)
    assert error is None
    assert cluster.asked == [("n1", "transfer_leadership", None), *[("n2", "change_member", "remove", name)] * 2]


def test_a_leader_that_cannot_be_spared_keeps_leading(cluster: FakeCluster) -> None:
    cluster.members()[-1]["is_connected"] = False
    cluster.refusals = [ChangeRefused("No majority.")]
    _, _, error = run("remove", "n1")
    assert error == "No majority." and cluster.asked == [("n1", "change_member", "remove", "n1")]


def test_a_removal_that_outlives_its_leader_succeeds(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    def change_and_step_down(change: str, name: str) -> None:
        FakeCluster.change_member(cluster, change, name)
        cluster.transfer_leadership("n2")
        raise ChangeRefused("The node lost its leadership.")

    monkeypatch.setattr(cluster, "change_member", change_and_step_down)
    out, _, error = run("remove", "n3")
    assert error is None and out.startswith("n3 is no longer a member.")


def test_remove_that_would_lose_the_quorum_shows_the_leaders_refusal(cluster: FakeCluster) -> None:
    sentence = "After this change, the reachable voters would not be a majority of n1, n3. Nothing was changed."
    cluster.refusals = [ChangeRefused(sentence)]
    assert run("remove", "n2")[2] == sentence


def test_leader_is_rediscovered_after_it_steps_down(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    first = True

    def elect(cluster: FakeCluster) -> None:
        nonlocal first
        if first and cluster.asked:
            first = False
            cluster.transfer_leadership("n2")

    def ask(*arguments: Any, **options: Any) -> Any:
        if arguments[2] == "change_member" and first:
            cluster.statuses["n1"] |= {"role": "follower", "leader": "n2", "leader_address": address_of("n2")}
        return cluster.ask(*arguments, **options)

    cluster.before_asking = elect
    monkeypatch.setattr(node_client, "ask_node", ask)
    _, _, error = run("remove", "n3")
    assert error is None
    assert [asked[0] for asked in cluster.asked] == ["n1", "n2"]


def test_unknown_outcome(cluster: FakeCluster) -> None:
    cluster.refusals = [DeadlineExceeded("The node did not answer in time.")]
    assert "The outcome is unknown: check with keyspace_members list." in (run("remove", "n3")[2] or "")


@pytest.mark.parametrize("target", ["n3", None])
def test_transfer(cluster: FakeCluster, target: str | None) -> None:
    out, _, error = run("transfer", *([target] if target else []))
    assert error is None and out == f"{target or 'n2'} leads now, in term 4.\n"
    assert cluster.asked == [("n1", "transfer_leadership", target)]


def test_transfer_to_one_that_lost_the_election(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    real = cluster.transfer_leadership
    monkeypatch.setattr(cluster, "transfer_leadership", lambda name: real("n3"))
    assert "n3 leads now, not n2" in (run("transfer", "n2")[2] or "")


def test_standalone_node(cluster: FakeCluster) -> None:
    cluster.statuses = {"n1": alone()}
    for arguments in (["list"], ["promote", "n1"], ["remove", "n1"], ["add", "n2"], ["transfer"]):
        _, _, error = run(*arguments, location="127.0.0.1:7001")
        assert error is not None and "runs alone" in error, arguments


def test_without_a_leader_nothing_is_changed(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(keyspace_members.ask_leader.__kwdefaults__, "patience_ms", 10)
    cluster.statuses = {"n2": status("n2", leader=None, leader_address=None)}
    for arguments in (["promote", "n3"], ["remove", "n3"], ["add", "n4"], ["transfer"]):
        _, _, error = run(*arguments)
        assert error is not None and "1 of 3 voters answer" in error, arguments
    assert cluster.asked == []


def test_the_join_command_has_the_leaders_flags(cluster: FakeCluster) -> None:
    cluster.statuses["n1"]["shared_flags"] = {"--scripts": "/srv/my shop.lua"}
    _, printed, _ = run("add", "n4", "--wait", "0")
    assert "--scripts '/srv/my shop.lua'" in printed and "does not report" not in printed
