"""``keyspace_status --compare`` on real nodes."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from django_keyspace.client.remote import remote_engine
from django_keyspace.exceptions import ConfigurationError
from django_keyspace.testing import RunningCluster, running_cluster
from django_keyspace.tools.cluster import comparison
from tests.management.conftest import Place, Ran, run
from tests.node.replicas import put

pytestmark = pytest.mark.node


def compare(location: str, *flags: str, **options: Any) -> Ran:
    return run("keyspace_status", "--location", location, "--compare", "--timeout", 10_000, *flags, **options)


@pytest.fixture
def cluster() -> Iterator[RunningCluster]:
    with running_cluster(election_timeout_ms=2_000) as running:
        engine = remote_engine(running.location, timeout_ms=20_000)
        engine.execute(*put(b"price", b"one hundred euros"))
        for number in range(20):  # more than one round of markers
            engine.execute(*put(b"report-%d" % number, bytes(600_000)))
        yield running
        engine.close()


def test_only_a_cluster_has_something_to_compare(place: Place) -> None:
    place.put("weather", "rain")
    ran = compare(place.location)
    assert (ran.code, ran.error) == (0, None)
    if place.kind == "cluster":
        assert ran.out == "3 members hold the same data: n1, n2, n3.\n"
        assert place.engine.execute("status")["records"] == 1
    else:
        assert ran.out.startswith("There is nothing to compare")


@pytest.mark.parametrize("flags", [(), ("--check",), ("--using", "missing")])
def test_no_error_has_the_exit_code_of_a_difference(flags: tuple[str, ...]) -> None:
    ran = compare("keyspace://127.0.0.1:1", *flags)
    assert ran.code == 2
    assert ran.error


@pytest.mark.slow
def test_groups_and_missing_members_are_named(cluster: RunningCluster) -> None:
    assert "100%" in compare(cluster.location, on_terminal=True).err
    leader = cluster.leader().node_id
    odd, other = cluster.followers()
    odd.stop()
    ran = compare(cluster.location)
    assert ran.code == 2
    assert "2 members hold the same data" in ran.out
    assert f"{odd.node_id} was not compared: " in ran.out

    (file,) = odd.data.glob("store-*/data.mdb")
    changed = file.read_bytes().replace(b"one hundred euros", b"two hundred euros")
    file.write_bytes(changed)
    odd.start()
    ran = compare(cluster.location)
    assert ran.code == 1
    assert f"Group 2: {odd.node_id}\n" in ran.out
    assert "Members with different data" in ran.out

    other.stop()
    ran = compare(cluster.location, "--json")
    found = json.loads(ran.out)
    assert (ran.code, found["code"], found["status"]) == (1, 1, "different")
    assert sorted(found["groups"]) == sorted([[leader], [odd.node_id]])
    assert list(found["left_out"]) == [other.node_id]


@pytest.mark.slow
@pytest.mark.parametrize(("restarts", "code"), [(1, 0), (2, 2)])
def test_comparison_starts_again_once_after_a_restart(
    cluster: RunningCluster, monkeypatch: pytest.MonkeyPatch, restarts: int, code: int
) -> None:
    begin = comparison._Attempt._begin
    attempts = []

    def begin_and_restart(attempt: Any) -> int:
        rows = begin(attempt)
        attempts.append(attempt)
        if len(attempts) <= restarts:
            follower = cluster.followers()[0]
            follower.stop()
            follower.start()
        return rows

    monkeypatch.setattr(comparison._Attempt, "_begin", begin_and_restart)
    ran = compare(cluster.location)
    assert (ran.code, len(attempts)) == (code, 2), ran
    assert ("It restarted" in ran.out) is bool(code)


@pytest.mark.slow
def test_member_answers_only_for_itself(three_nodes: RunningCluster) -> None:
    other_id = three_nodes.ask("n2", "node_status")["member_id"]
    with pytest.raises(ConfigurationError, match="own address"):
        three_nodes.ask("n1", "compare_begin", other_id, b"marker")
