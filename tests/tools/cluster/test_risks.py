"""``keyspace_status`` names what would fail next, and ``--strict`` exits with 1 for it."""

import json
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from django_keyspace.backend.aliases import entry_config
from django_keyspace.checks.nodes import check_durability
from django_keyspace.dashboard.sources import health_and_nodes
from django_keyspace.exceptions import AuthenticationFailed, NoConnection
from django_keyspace.protocol.security import Security, Tls
from django_keyspace.testing import RunningCluster, running_node
from django_keyspace.tools.cluster import node_client, node_durability
from django_keyspace.tools.cluster.node_client import NodeGroup
from django_keyspace.tools.cluster.risks import durability_risks, risks_of
from django_keyspace.tools.targets import target_from
from tests.management.conftest import alias_at, run
from tests.management.fakes import LOCATION, FakeCluster, address_of, alone, answers_of, member, status
from tests.support.certificates import Certificates, name_issuer_by_serial, root_pem

FIRST = "keyspace://127.0.0.1:7001"


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    found = FakeCluster().install(monkeypatch)
    for facts in found.statuses.values():
        facts["shared_settings"] = {"max_bytes": str(2**30), "scripts": "none", "tls_ca": "none", "extras": "lua"}
    return found


def risks(location: str = LOCATION) -> list[dict[str, Any]]:
    """Return the risks of a working cluster. Each output must show each of them once."""
    command = ("keyspace_status", "--location", location)
    found = run(*command, "--json").json["risks"]
    plain = run(*command, "--check")
    strict = run(*command, "--check", "--strict")
    assert (plain.code, strict.code) == (0, 1 if found else 0), strict.out
    assert json.loads(run(*command, "--strict", "--json").out)["risks"] == found
    for risk in found:
        for ran in (run(*command), plain, strict):
            assert ran.out.count(risk["message"]) == 1
    return found


def add(cluster: FakeCluster, name: str, role: str = "voter", **facts: Any) -> None:
    members = [*cluster.members(), member(name, role, **facts)]
    cluster.statuses[name] = status(name)
    for one in cluster.statuses.values():
        one["members"] = members


def test_equal_voters_have_no_risk(cluster: FakeCluster) -> None:
    assert risks() == risks(FIRST) == []


@pytest.mark.parametrize("word", ["max_bytes", "scripts", "tls_ca", "extras"])
def test_a_voter_that_differs(cluster: FakeCluster, word: str) -> None:
    cluster.statuses["n3"]["shared_settings"][word] = "1024"
    (risk,) = risks()
    assert f"differ in {word}" in risk["message"] and "on n1, n2; 1024" in risk["message"]


def test_a_learner_may_be_smaller_unlinked_or_down(cluster: FakeCluster) -> None:
    add(cluster, "n4", "learner", is_connected=False)
    cluster.statuses["n4"]["store"]["max_bytes"] = 2**23
    assert risks() == []
    del cluster.statuses["n4"]
    assert risks() == []


def test_nodes_on_etcd_are_compared_like_voters(cluster: FakeCluster) -> None:
    for facts in cluster.statuses.values():
        facts |= {"log": "etcd", "members": [member(name, "node") for name in cluster.statuses]}
    assert risks() == []
    cluster.statuses["n2"]["shared_settings"]["extras"] = "none"
    assert "none on n2" in risks()[0]["message"]


@pytest.mark.parametrize("location", [LOCATION, FIRST])
def test_a_voter_that_only_the_leader_reaches(cluster: FakeCluster, location: str) -> None:
    del cluster.statuses["n3"]
    (risk,) = risks(location)
    assert risk["nodes"] == ["n3"] and "firewall" in risk["message"]


@pytest.mark.parametrize("name", ["n2", "n4"])
def test_a_member_that_refuses_the_caller(cluster: FakeCluster, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    add(cluster, "n4", "learner")

    def ask(endpoint: Any, *call: Any, **options: Any) -> Any:
        if str(endpoint) == address_of(name):
            raise AuthenticationFailed("The secret differs.")
        return cluster.ask(endpoint, *call, **options)

    monkeypatch.setattr(node_client, "ask_node", ask)
    (risk,) = risks()
    assert risk["nodes"] == [name] and risk["message"].endswith("The secret differs.")


def test_voters_behind_one_address_need_not_answer_at_their_own(cluster: FakeCluster) -> None:
    cluster.statuses = {"n1": status("n1", "leader", address="127.0.0.1:7999")}
    assert risks("keyspace://127.0.0.1:7999") == []


def test_each_voter_needs_a_published_port(cluster: FakeCluster) -> None:
    cluster.statuses["n1"]["address"] = "127.0.0.1:7991"
    cluster.statuses["n2"]["address"] = "127.0.0.1:7992"
    del cluster.statuses["n3"]
    (risk,) = risks("keyspace://127.0.0.1:7991,127.0.0.1:7992")
    assert risk["nodes"] == ["n3"]


def test_a_caller_with_both_secrets_notices_a_missed_member(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = "old-" * 8
    new = "new-" * 8
    accepted = {7001: {old, new}, 7002: {old, new}, 7003: {old}}

    def ask(endpoint: Any, security: Security, *call: Any, **options: Any) -> Any:
        if accepted[endpoint.port].isdisjoint(security.secret.decode().split()):
            raise AuthenticationFailed("The secret differs.")
        return cluster.ask(endpoint, security, *call, **options)

    monkeypatch.setattr(node_client, "ask_node", ask)
    monkeypatch.setenv("KEYSPACE_SECRET", f"{new}\n{old}")
    assert risks() == []
    accepted[7001] = {new}
    (risk,) = risks()
    assert "The secret of n3 differs from that of n1" in risk["message"]


@pytest.mark.parametrize("flags", [[], ["--strict"]])
def test_two_secrets_cost_no_further_wait_for_a_silent_member(
    cluster: FakeCluster, flags: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    del cluster.statuses["n3"]
    asked = []

    def ask(endpoint: Any, *call: Any, timeout_ms: int) -> Any:
        asked.append((endpoint.port, timeout_ms))
        return cluster.ask(endpoint, *call)

    monkeypatch.setattr(node_client, "ask_node", ask)
    monkeypatch.setenv("KEYSPACE_SECRET", f"{'new-' * 8}\n{'old-' * 8}")
    run("keyspace_status", "--location", LOCATION, "--timeout=123", *flags)
    assert [port for port, _ in asked].count(7003) == 1
    assert {timeout_ms for _, timeout_ms in asked} == {123}


def test_a_voter_of_five_that_is_down_is_one_risk(cluster: FakeCluster) -> None:
    add(cluster, "n4")
    add(cluster, "n5", is_connected=False)
    del cluster.statuses["n5"]
    (risk,) = risks()
    assert risk["nodes"] == ["n5"] and "Start it" in risk["message"]


def test_followers_without_a_link(cluster: FakeCluster) -> None:
    cluster.statuses["n2"]["members"][2]["is_connected"] = False
    cluster.statuses["n3"]["members"][1]["is_connected"] = False
    (risk,) = risks()
    assert risk["nodes"] == ["n2", "n3"] and "no link" in risk["message"]


def test_a_lone_voter_is_a_risk_only_with_learners(cluster: FakeCluster) -> None:
    cluster.statuses = {"n1": status("n1", "leader", members=[member("n1")])}
    assert risks(FIRST) == []
    add(cluster, "n2", "learner")
    (risk,) = risks(FIRST)
    assert risk["nodes"] == ["n1"] and "only voter" in risk["message"]


def test_a_replacement_that_was_not_promoted(cluster: FakeCluster) -> None:
    add(cluster, "n4")
    add(cluster, "n5", "learner")
    (risk,) = risks()
    assert "keyspace_members add n5" in risk["message"]


def test_a_location_needs_two_members(cluster: FakeCluster) -> None:
    assert risks(f"{FIRST},127.0.0.1:7002,127.0.0.1:7009") == []
    cluster.statuses["n8"] = status("n8", "removed", leader=None)
    (risk,) = risks(f"{FIRST},127.0.0.1:7008,127.0.0.1:7009")
    assert "lists 127.0.0.1:7008, 127.0.0.1:7009" in risk["message"]
    assert LOCATION.removeprefix("keyspace://") in risk["message"]


@pytest.mark.parametrize("term", [1, 9])
def test_a_location_with_two_clusters_prefers_neither(cluster: FakeCluster, term: int) -> None:
    cluster.statuses["n8"] = status("n8", "leader", cluster="c2", term=term, leader="n8", members=[member("n8")])
    location = f"{LOCATION},127.0.0.1:7008"
    (risk,) = risks(location)
    assert risk["nodes"] == ["n1", "n2", "n3", "n8"]
    assert "cluster c1 (n1 at 127.0.0.1:7001, n2 at 127.0.0.1:7002, n3 at 127.0.0.1:7003)" in risk["message"]
    assert "cluster c2 (n8 at 127.0.0.1:7008)" in risk["message"]
    assert "different clusters" not in run("keyspace_status", "--location", location).out


def test_a_location_with_a_cluster_and_a_single_node(cluster: FakeCluster) -> None:
    cluster.statuses["n8"] = alone("n8")
    (risk,) = risks(f"{LOCATION},127.0.0.1:7008")
    assert "a single node (n8 at 127.0.0.1:7008)" in risk["message"]


def test_single_nodes_are_told_apart_by_more_than_their_names(monkeypatch: pytest.MonkeyPatch) -> None:
    created_ms = {7001: 5, 7002: 5, 7003: 5}

    def ask(endpoint: Any, security: Security, name: str, timeout_ms: int) -> Any:
        facts = alone()
        facts["store"]["created_ms"] = created_ms[endpoint.port]
        return facts

    monkeypatch.setattr(node_client, "ask_node", ask)
    assert risks() == []
    created_ms[7003] = 6
    (risk,) = risks()
    assert "(n1 at 127.0.0.1:7001, n1 at 127.0.0.1:7002); a single node (n1 at 127.0.0.1:7003)" in risk["message"]


@pytest.mark.slow
@pytest.mark.node
def test_the_location_of_each_alias_is_checked(three_nodes: RunningCluster, settings: Any) -> None:
    settings.CACHES = {
        "default": alias_at(three_nodes.location),
        "records": alias_at(f"keyspace://{three_nodes.addresses['n1']},127.0.0.1:1/1"),
    }
    assert "LOCATION lists 127.0.0.1:1," in run("keyspace_status", "--strict").out


@pytest.mark.parametrize("is_alone", [True, False])
def test_a_nodes_own_warning(cluster: FakeCluster, is_alone: bool) -> None:
    if is_alone:
        cluster.statuses = {"n1": alone()}
    cluster.statuses["n1"]["warnings"] = ["A certificate ends."]
    assert risks(FIRST) == [{"nodes": ["n1"], "message": "n1: A certificate ends."}]


def test_strict_does_not_soften_an_outage(cluster: FakeCluster) -> None:
    cluster.statuses = {"n2": status("n2", leader=None, warnings=["A certificate has ended."])}
    ran = run("keyspace_status", "--location", LOCATION, "--strict")
    assert ran.code == 2 and "Risk: n2: A certificate has ended." in ran.out


def test_the_sites_own_certificates(tmp_path: Path) -> None:
    files = Certificates(tmp_path)
    ending, _ = files.issue("site", "site", not_after=datetime.now(UTC) + timedelta(days=3))
    bundle = tmp_path / "bundle.pem"
    bundle.write_text(Path(ending).read_text() + Path(files.ca).read_text())

    def messages(**tls: str) -> str:
        group = NodeGroup((), Security(tls=Tls(**tls)), "")
        return " ".join(risk.message for risk in risks_of(answers_of(alone()), group))

    assert messages(ca=str(bundle), cert=files.cert) == ""
    assert f"{ending} ends in 3 days" in messages(cert=ending)
    assert f"CA certificate in {ending} ends in 3 days" in messages(ca=ending)


@pytest.mark.parametrize("names_serial", [False, True])
def test_an_ending_ca_beside_its_renewal_counts_if_the_site_names_it(names_serial: bool, tmp_path: Path) -> None:
    files = Certificates(tmp_path)
    ending = root_pem(files.authority, 5)
    Path(files.ca).write_bytes(ending + root_pem(files.authority, 900))
    if names_serial:
        name_issuer_by_serial(files.cert, files.authority, ending)
    group = NodeGroup((), Security(tls=Tls(files.ca, files.cert)), "")
    found = risks_of(answers_of(alone()), group)
    assert ["ends in 5 days" in risk.message for risk in found] == ([True] if names_serial else [])


@pytest.mark.parametrize(
    ("options", "runs_with", "syncs_on_request", "advice"),
    [
        ({"durability": "commit", "evictable": False}, "interval", True, None),
        ({"durability": "commit", "evictable": False}, "none", False, "Start the node with --durability commit"),
        ({"durability": "commit", "evictable": True}, "interval", True, "OPTIONS['evictable'] = False needs no flag"),
        ({"durability": "commit", "evictable": True}, "commit", False, None),
        ({"durability": "interval"}, "interval", False, None),
    ],
)
@pytest.mark.parametrize("cluster_id", [None, "c1"])
def test_a_single_node_that_does_not_sync(
    options: dict[str, Any],
    runs_with: str,
    syncs_on_request: bool,
    advice: str | None,
    cluster_id: str | None,
    settings: Any,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    settings.CACHES = {"default": alias_at(FIRST, **options)}
    hello = SimpleNamespace(node="n1", cluster=cluster_id, syncs_on_request=syncs_on_request, answers_early=False)
    monkeypatch.setattr(node_durability, "meet_node", lambda *_, **more: hello)
    monkeypatch.setattr(node_durability, "ask_node", lambda *_, **more: {"durability": runs_with})
    group = NodeGroup((node_client.endpoint_of(address_of("n1")),), Security(), FIRST)
    found = durability_risks(["default"], group)
    if advice is None or cluster_id is not None:
        assert found == ()
    else:
        assert [(risk.nodes, advice in risk.message) for risk in found] == [(("n1",), True)]


@pytest.mark.parametrize(
    ("options", "answers_early", "is_risk"),
    [
        ({"durability": "commit", "evictable": True}, True, True),
        ({"durability": "commit", "evictable": True}, False, False),
        ({"durability": "commit", "evictable": False}, True, False),
        ({"evictable": True}, True, False),
    ],
)
def test_a_cluster_that_may_forget_an_alias_with_commit(
    options: dict[str, Any], answers_early: bool, is_risk: bool, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    endpoints = tuple(node_client.endpoint_of(address_of(name)) for name in ("n1", "n2"))

    def meet_node(endpoint: Any, **more: Any) -> Any:
        if endpoint == endpoints[0]:
            raise NoConnection("It is down.")
        return SimpleNamespace(node="n2", cluster="c1", answers_early=answers_early)

    location = f"keyspace://{address_of('n1')},{address_of('n2')}/0"
    settings.CACHES = {"default": alias_at(location, **options)}
    monkeypatch.setattr(node_durability, "meet_node", meet_node)
    risks = durability_risks(["default"], NodeGroup(endpoints, Security(), location))
    assert ["the cluster's nodes with --durability commit" in risk.message for risk in risks] == [True] * is_risk
    assert [message.id for message in check_durability("default", entry_config("default"))] == [
        "keyspace.W023"
    ] * is_risk


@pytest.mark.node
@pytest.mark.slow
def test_the_strict_check_names_each_durable_alias_that_it_covers(settings: Any) -> None:
    with running_node(durability="none") as node:
        durable = {
            "BACKEND": "django_keyspace.backend.DurableCache",
            "LOCATION": node.location.removesuffix("/0") + "/1",
        }
        settings.CACHES = {"default": alias_at(node.location, durability="none"), "records": durable}
        for flags in ([], ["--alias", "records"]):
            strict = run("keyspace_status", "--strict", *flags)
            assert strict.code == 1
            for ran in (strict, run("keyspace_status", *flags)):
                assert ran.out.count("The alias 'records' needs synced writes") == 1
        for flags in (["--check"], ["--strict", "--alias", "default"], ["--strict", "--location", node.location]):
            assert run("keyspace_status", *flags).code == 0
        settings.SILENCED_SYSTEM_CHECKS = ["keyspace.W023"]
        assert run("keyspace_status", "--strict").code == 0


@pytest.mark.node
def test_the_admin_names_a_durable_alias_on_a_node_that_does_not_sync(settings: Any) -> None:
    with running_node(durability="none") as node:
        settings.CACHES = {
            "default": alias_at(node.location, durability="interval"),
            "records": alias_at(node.location.removesuffix("/0") + "/1", durability="commit"),
        }
        for alias in settings.CACHES:  # each page describes the whole store
            verdict, _ = health_and_nodes(target_from({"using": alias}))
            (risk,) = verdict.risks
            assert risk.message.startswith("The alias 'records' needs synced writes, but n1 runs with")
