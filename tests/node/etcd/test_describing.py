"""What nodes, their probes and ``keyspace_status`` report when etcd is down or full."""

import io
import logging
from collections.abc import Iterator
from pathlib import Path

import pytest
from django.core.management import CommandError, call_command

from django_keyspace.node.process import RunningNode
from django_keyspace.testing.cluster import RunningCluster, await_found, running_cluster
from django_keyspace.tools.cluster.diagnosis import why_no_leader
from django_keyspace.tools.cluster.health import Health, health_of_nodes
from tests.management.fakes import answers_of, member, status
from tests.node.etcd.fleet import Fleet
from tests.node.etcd.servers import RealEtcd, needs_etcd
from tests.node.server.pages import fetch


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[Fleet]:
    fleet = Fleet(tmp_path)
    fleet.start()
    fleet.settle()
    yield fleet
    fleet.close()


def test_restarted_leader_is_not_reported_as_leader_before_it_leads(fleet: Fleet) -> None:
    node = fleet.leader()
    node.end()
    node.start()
    fleet.until(lambda: node.runtime.directory.leader == node.id)
    assert not node.leads
    assert node.runtime.describe()["leader"] is node.runtime.members()["leader"] is None


def test_no_node_names_a_leader_while_etcd_is_silent(fleet: Fleet) -> None:
    fleet.etcd.silence()
    fleet.until(lambda: not any(node.leads for node in fleet))
    for said in (node.runtime.describe() for node in fleet):
        assert said["leader"] is None and "cannot reach etcd" in said["no_leader"]
    fleet.etcd.speak()
    fleet.until(lambda: {node.runtime.describe()["leader"] for node in fleet} == {fleet.leader().name})
    assert not any(node.runtime.describe()["etcd_trouble"] for node in fleet)


def test_nodes_say_that_a_full_quota_keeps_them_from_leading(fleet: Fleet) -> None:
    leader, model = fleet.leader(), fleet.etcd.model
    model.quota_bytes = model.size_bytes
    leader.end()
    for lease in (leader.runtime.leadership._lease, leader.runtime.registration._lease):
        fleet.etcd.lose_lease(lease)
    leader.start()
    fleet.until(lambda: all("alarm disarm" in (node.runtime.describe()["no_leader"] or "") for node in fleet))
    model.quota_bytes = 2**31
    model.defragment()
    fleet.settle()
    fleet.until(lambda: not any(node.runtime.describe()["etcd_trouble"] for node in fleet))


# --- Real nodes and a real etcd ---------------------------------------------------------------------------------------


@pytest.fixture
def etcd(tmp_path: Path) -> Iterator[RealEtcd]:
    (tmp_path / "etcd").mkdir()
    server = RealEtcd(tmp_path / "etcd", flags=("--quota-backend-bytes=1000000",))
    yield server
    server.stop()


@pytest.fixture
def cluster(tmp_path: Path, etcd: RealEtcd) -> Iterator[RunningCluster]:
    with running_cluster(2, data=tmp_path, log=etcd.address(), http="127.0.0.1:0") as running:
        for node in running.nodes.values():  # a follower may not have read the log yet
            await_readiness(node, 200)
        yield running


def await_readiness(node: RunningNode, code: int) -> None:
    assert await_found(lambda: fetch(node, "/readyz")[0] == code or None), fetch(node, "/readyz")
    assert await_found(lambda: fetch(node, "/readyz?voter")[0] == code or None)


def status_of(cluster: RunningCluster) -> tuple[str, str]:
    """What ``keyspace_status`` prints, and the error that it ends with."""
    out = io.StringIO()
    try:
        call_command("keyspace_status", "--location", cluster.location, stdout=out, no_color=True)
    except CommandError as error:
        return out.getvalue(), str(error)
    return out.getvalue(), ""


@pytest.mark.slow
@needs_etcd
@pytest.mark.node
@pytest.mark.exhaustive
def test_nodes_are_not_ready_while_etcd_is_down(cluster: RunningCluster, etcd: RealEtcd) -> None:
    for go, come in ((etcd.kill, etcd.start), (etcd.pause, etcd.resume)):
        go(0)
        for node in cluster.nodes.values():
            assert await_found(
                lambda node=node: "no leader. The node cannot reach etcd" in fetch(node, "/readyz")[2] or None
            )
            assert (fetch(node, "/readyz")[0], fetch(node, "/healthz")[0]) == (503, 200)
            assert "cluster_has_leader 0" in fetch(node, "/metrics")[2]
        assert f"127.0.0.1:{etcd.ports[0]}" in status_of(cluster)[1]
        come(0)
        for node in cluster.nodes.values():
            await_readiness(node, 200)


@pytest.mark.slow
@needs_etcd
@pytest.mark.node
def test_a_full_quota_is_not_called_a_full_disk(cluster: RunningCluster, etcd: RealEtcd) -> None:
    with pytest.raises(RuntimeError, match="space exceeded"):
        etcd.control("put", "filler", given="x" * 1_100_000)
    assert await_found(lambda: "alarm disarm" in status_of(cluster)[1] or None), status_of(cluster)
    assert "disk is full" not in "".join(status_of(cluster))
    out = io.StringIO()
    with pytest.raises(SystemExit) as ended:
        call_command("keyspace_status", "--check", "--location", cluster.location, stdout=out)
    assert ended.value.code == 2 and "quota is used up" in out.getvalue()


# --- What the commands make of it -------------------------------------------------------------------------------------


def answer(name: str, role: str = "follower", **facts: object) -> dict[str, object]:
    return status(name, role, log="etcd", members=[member(f"n{number}", "node") for number in (1, 2, 3)], **facts)


def test_a_full_disk_is_named_when_no_node_leads() -> None:
    full = answer("n1", leader=None, no_leader="No node has taken the lead yet.", is_full=True)
    assert "n1: The disk is full." in health_of_nodes(answers_of(full)).sentence


def test_one_node_cut_off_from_etcd_is_a_warning() -> None:
    health, sentence, _ = health_of_nodes(answers_of(answer("n1", "leader"), answer("n2", etcd_trouble="Cut off.")))
    assert health is Health.WARNING and sentence.endswith("n2: Cut off.")


@pytest.mark.parametrize(
    ("heard_ms_ago", "applied", "expected"),
    [(None, 9, Health.OK), (None, 5, Health.WARNING), (5_000, 9, Health.WARNING)],
)
def test_a_new_node_that_has_all_entries_is_not_called_behind(heard_ms_ago, applied, expected) -> None:
    new = answer("n2", is_caught_up=False, heard_ms_ago=heard_ms_ago, commit=9, applied=applied)
    assert health_of_nodes(answers_of(answer("n1", "leader", commit=9, applied=9), new)).health is expected


def test_a_refused_compaction_is_shown_without_failing_the_check() -> None:
    health, sentence, _ = health_of_nodes(answers_of(answer("n1", "leader", etcd_warning="Not compacted.")))
    assert health is Health.OK and sentence.endswith("n1: Not compacted.")


def test_a_long_log_fails_the_check_before_writes_are_refused() -> None:
    health, sentence, _ = health_of_nodes(answers_of(answer("n1", "leader", etcd_warning="Slow.", is_log_long=True)))
    assert health is Health.WARNING and sentence.endswith("n1: Slow.")


def test_missing_leader_always_has_a_reason() -> None:
    assert why_no_leader(answers_of(answer("n1", no_leader="Away."), answer("n2", no_leader="Away."))) == [
        "n1, n2: Away."
    ]
    assert why_no_leader(answers_of(answer("n1", is_full=True))) == ["n1: The disk is full."]
    assert why_no_leader(answers_of("n1", answer("n2"))) == [
        "The node that the others name as their leader does not answer.",
        "n1: Nobody is there.",
    ]


def test_nodes_that_join_and_leave_are_logged(fleet: Fleet, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "django_keyspace.node.audit")
    node = fleet.leader()
    who = f"Node {node.id} at {node.runtime.directory.address_of(node.id)}"
    node.end()
    fleet.until(lambda: f"{who} is no longer registered in etcd." in caplog.messages)
    assert f"{who} is registered in etcd." not in caplog.messages
    node.start()
    fleet.until(lambda: f"{who} is registered in etcd." in caplog.messages)
