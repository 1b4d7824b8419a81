"""Redis' clients of a cluster: any node serves them, also while the leader changes."""

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.testing import RunningCluster, running_cluster
from tests.support.certificates import Certificates

redis = pytest.importorskip("redis")
pytestmark = [pytest.mark.exhaustive, pytest.mark.node]
SECRET = "a secret of more than sixteen letters"


@pytest.fixture(scope="module")
def cluster() -> Iterator[RunningCluster]:
    with running_cluster(3, redis="127.0.0.1:0", secret=SECRET) as cluster:
        yield cluster


def clients_of(cluster: RunningCluster, stack: contextlib.ExitStack) -> dict[str, Any]:
    return {
        name: stack.enter_context(redis.Redis.from_url(node.facts["redis"], password=SECRET))
        for name, node in cluster.nodes.items()
        if node.is_running()
    }


def test_every_node_answers_as_the_leader_does(cluster: RunningCluster) -> None:
    with contextlib.ExitStack() as stack:
        clients = clients_of(cluster, stack)
        roles = []
        for number, (name, client) in enumerate(clients.items(), 1):
            assert client.set("latest", name)
            assert {one.get("latest") for one in clients.values()} == {name.encode()}
            assert client.incr("n") == number
            with client.pipeline() as pipeline:
                assert pipeline.mset({"a": name, "b": 2}).expire("a", 90).incr("b").get("a").execute()[2:] == [
                    3,
                    name.encode(),
                ]
            with client.pipeline(transaction=False) as pipeline:
                for place in range(500):
                    pipeline.append("order", f"{place} ").strlen("order")
                pipeline.getdel("order")
                assert pipeline.execute()[-1].split() == [b"%d" % place for place in range(500)]
            assert client.eval("return redis.call('INCRBY', KEYS[1], 10)", 1, f"by-{name}") == 10
            assert sorted(client.scan_iter("[ab]")) == [b"a", b"b"]
            roles.append(client.info()["role"])
        assert sorted(roles) == ["master", "slave", "slave"]


def test_with_tls(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path)
    options = certificates.node_options() | {"tls_peer_ca": certificates.ca}
    with running_cluster(2, redis="127.0.0.1:0", secret=SECRET, **options) as cluster:
        for node in cluster.nodes.values():
            url = node.facts["redis"]
            assert url.startswith("rediss://")
            with redis.Redis.from_url(url, password=SECRET, ssl_ca_certs=certificates.ca) as client:
                assert client.incr(f"by-{node.node_id}") == 1


def test_remaining_nodes_keep_serving_when_the_leader_dies(cluster: RunningCluster) -> None:
    with contextlib.ExitStack() as stack:
        clients = clients_of(cluster, stack)
        leader = cluster.leader()
        assert all(client.set("kept", 1) for client in clients.values())
        leader.kill()
        try:
            cluster.leader(other_than=leader.node_id)
            others = [client for name, client in clients.items() if name != leader.node_id]
            ends_at_s = time.monotonic() + 30
            for client in others:
                while time.monotonic() < ends_at_s:
                    with contextlib.suppress(redis.RedisError):
                        client.set("after", 1)
                        break
                assert client.mget("kept", "after") == [b"1", b"1"]
        finally:
            cluster.start()
