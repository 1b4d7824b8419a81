"""Real nodes, one of which stops applying: the probe, the check and the metric agree, and another member takes over."""

import os
from urllib.error import HTTPError

import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.testing import running_cluster
from django_keyspace.testing.cluster import await_found
from tests.cluster.helpers import await_true, page
from tests.management.conftest import run
from tests.node.etcd.conftest import one_server as one_server

pytestmark = [pytest.mark.node, pytest.mark.slow]

HOLD_UP = """
import os, threading, time
from django_keyspace.node.state.state_machine import Machine

def apply(self, entries, real=Machine.apply):
    gate = os.path.join(os.path.dirname(__file__), str(os.getpid()))
    while threading.current_thread() is not threading.main_thread() and os.path.exists(gate):
        time.sleep(0.05)
    return real(self, entries)

Machine.apply = apply
"""


def readiness(node) -> str:
    try:
        return page(node, "/readyz")
    except HTTPError as error:
        with error:
            return error.read().decode()


@pytest.mark.parametrize("log", ["bundled", pytest.param("etcd", marks=pytest.mark.exhaustive)])
def test_a_member_that_is_behind_is_reported_and_does_not_lead(log, tmp_path, monkeypatch, request) -> None:
    (tmp_path / "sitecustomize.py").write_text(HOLD_UP)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    flags = {"log": request.getfixturevalue("one_server").address()} if log == "etcd" else {}
    with running_cluster(3, http="127.0.0.1:0", **flags) as cluster:
        assert await_found(lambda: all(readiness(node) == "ready\n" for node in cluster.nodes.values()) or None)
        leader, (slow, quick) = cluster.leader(), cluster.followers()
        cache = KeyspaceCache(cluster.location, {"OPTIONS": {"timeout_ms": 30_000, "leader_timeout_ms": 30_000}})
        gate = tmp_path / str(cluster.ask(slow.node_id, "node_status")["process"])
        gate.touch()
        cache.set("large", os.urandom(1_200_000))

        assert await_found(lambda: "has not caught up" in readiness(slow) or None), readiness(slow)
        assert page(slow, "/healthz") == "ok\n"
        assert f'keyspace_cluster_caught_up{{member="{slow.node_id}"}} 0' in page(slow, "/metrics")
        checked = run("keyspace_status", "--location", cluster.location, "--check")
        assert checked.code == 1 and f"{slow.node_id} has not caught up" in checked.out

        leader.kill()
        assert cache.incr("visits", default=0) == 1
        assert cluster.leader() is quick
        gate.unlink()
        assert await_found(lambda: readiness(slow) == "ready\n" or None)
        assert f'keyspace_cluster_caught_up{{member="{slow.node_id}"}} 1' in page(slow, "/metrics")


@pytest.mark.parametrize("log", ["bundled", "etcd"])
def test_large_writes_wait_while_both_followers_are_behind(log, tmp_path, monkeypatch, request) -> None:
    (tmp_path / "sitecustomize.py").write_text(HOLD_UP)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    flags = {"log": request.getfixturevalue("one_server").address()} if log == "etcd" else {}
    with running_cluster(3, http="127.0.0.1:0", election_timeout_ms=1_000, **flags) as cluster:
        leader = cluster.leader()
        cache = KeyspaceCache(cluster.location, {"OPTIONS": {"timeout_ms": 30_000}})
        gates = [tmp_path / str(node.pid) for node in cluster.followers()]
        for gate in gates:
            gate.touch()

        def is_delayed() -> bool:
            cache.set("large", os.urandom(1_200_000), timeout=None)  # large enough to be applied on a thread
            return "keyspace_cluster_write_delay_seconds_total 0.0\n" not in page(leader, "/metrics")

        await_true(is_delayed, "no reply was delayed")
        assert "keyspace_cluster_write_delay_seconds_total" in page(leader, "/metrics")
        for gate in gates:
            gate.unlink()
