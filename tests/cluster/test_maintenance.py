"""Adding TLS, correcting a certificate and removing the leader, on real nodes."""

from contextlib import closing
from pathlib import Path

import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.node.process import option_flags
from django_keyspace.testing import RunningCluster, running_cluster
from tests.cluster.commands import run
from tests.support.certificates import Certificates
from tests.support.waiting import await_condition

pytestmark = [pytest.mark.slow, pytest.mark.node]


def tls_flags(files: Certificates) -> list[str]:
    return option_flags(files.node_options() | {"tls_peer_ca": files.ca})


def test_adding_tls_keeps_the_data(tmp_path: Path) -> None:
    files, options = Certificates(tmp_path), {"timeout_ms": 60_000}
    with running_cluster() as cluster:
        KeyspaceCache(cluster.location, {"OPTIONS": options}).set("kept", 1)
        for node in cluster.nodes.values():
            node.stop()
            node._flags += tls_flags(files)
        cluster.start()
        cluster.leader()
        assert KeyspaceCache(cluster.location, {"OPTIONS": options | {"tls": {"ca": files.ca}}}).get("kept") == 1


def test_nodes_that_wait_for_each_other_load_a_corrected_certificate(tmp_path: Path) -> None:
    files = Certificates(tmp_path)
    files.issue("node", "127.0.0.1", files.strangers)
    with closing(RunningCluster(tmp_path / "data", 2, None, tls_flags(files))) as cluster:
        for node in cluster.nodes.values():
            node.launch()
        await_condition(lambda: all("Waiting to reach" in node.errors() for node in cluster.nodes.values()))
        files.issue("node", "127.0.0.1")
        for node in cluster.nodes.values():
            node.await_ready()
        cluster.leader()


def test_leaders_are_removed_until_one_voter_is_left() -> None:
    with running_cluster() as cluster:
        for _ in range(2):
            leader = cluster.leader()
            out, error = run("keyspace_members", "remove", leader.node_id, "--location", leader.address)
            assert error is None and "is no longer a member" in out
            leader.kill()
        last = cluster.leader().node_id
        assert [node["name"] for node in cluster.ask(last, "members")["nodes"]] == [last]
