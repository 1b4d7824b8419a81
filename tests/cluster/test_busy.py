"""Real nodes whose event loop is held up: a busy leader keeps its place, and a blocked one is replaced."""

import signal
from pathlib import Path

import pytest

from django_keyspace.testing import running_cluster
from django_keyspace.testing.cluster import await_found
from tests.node.etcd.conftest import one_server as one_server

pytestmark = [pytest.mark.exhaustive, pytest.mark.node, pytest.mark.slow]

HOLD_UP = """
import signal, sys, time

def compute(*_):
    end = time.monotonic() + 4  # twice the longest election timeout, and twice the lease in etcd
    while time.monotonic() < end:
        pass
    print("computed", file=sys.stderr, flush=True)

signal.signal(signal.SIGUSR1, compute)
signal.signal(signal.SIGUSR2, lambda *_: time.sleep(3_600))
"""


@pytest.mark.parametrize("log", ["bundled", "etcd"])
def test_busy_members_cause_no_election_and_a_blocked_leader_is_replaced(
    log: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    (tmp_path / "sitecustomize.py").write_text(HOLD_UP)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    flags = {"election_timeout_ms": 1_000}
    if log == "etcd":
        flags = {"log": request.getfixturevalue("one_server").address()}
    with running_cluster(3, **flags) as cluster:
        leader = cluster.leader()
        assert await_found(lambda: len(cluster.ask(leader.node_id, "members")["nodes"]) == 3 or None)
        term = cluster.ask(leader.node_id, "node_status")["term"]
        for busy in ([leader], cluster.followers()):
            for node in busy:
                node.send_signal(signal.SIGUSR1)
            assert await_found(lambda busy=busy: all("computed" in node.errors() for node in busy) or None)
            assert cluster.ask(cluster.leader().node_id, "node_status")["term"] == term
        assert not any("No data received" in node.errors() for node in cluster.nodes.values())

        leader.send_signal(signal.SIGUSR2)
        try:
            cluster.leader(other_than=leader.node_id)
        finally:
            leader.kill()
