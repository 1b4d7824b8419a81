"""How long calls take in a node: a histogram for each operation, and the latest slow ones."""

import http.client
from contextlib import closing

import pytest

from django_keyspace.node.server.monitoring.metrics import GETS_PER_TIMED_ONE
from django_keyspace.testing import RunningCluster, RunningNode, running_cluster, running_node
from tests.node.conftest import engine_for
from tests.node.redis.helpers import address_of

pytestmark = pytest.mark.node


def durations(node: RunningNode) -> dict[str, int]:
    """How many calls of each operation were counted."""
    connection = http.client.HTTPConnection(node.facts["http"].split("/")[2], timeout=30)
    connection.request("GET", "/metrics")
    lines = connection.getresponse().read().decode().splitlines()
    connection.close()
    head = 'keyspace_operation_duration_seconds_count{operation="'
    return {line.removeprefix(head).partition('"')[0]: int(line.split()[-1]) for line in lines if line.startswith(head)}


def test_each_call_is_counted_once() -> None:
    with running_node(http="127.0.0.1:0") as node:
        engine = engine_for(node)
        engine.execute("set", 0, b"k", (1, 0, b"v"), None, "always")
        for wanted in (3, 3 + 2 * GETS_PER_TIMED_ONE):
            while durations(node).get("get", 0) < wanted:
                engine.execute("get", 0, b"k")
            assert durations(node)["get"] == wanted
        engine.execute("get_many", 0, [b"k", b"none"])
        engine.execute("at", "safe", 0, None, ("exists", 0, b"k"))
        assert durations(node) == {"set": 1, "get": wanted, "get_many": 1, "exists": 1}
        engine.close()


def test_gets_of_redis_clients_and_native_ones_are_counted_once() -> None:
    redis = pytest.importorskip("redis")
    with (
        running_node(http="127.0.0.1:0", redis="127.0.0.1:0") as node,
        closing(engine_for(node)) as engine,
        redis.Redis(*address_of(node)) as client,
    ):
        for _ in range(3):
            engine.execute("get", 0, b"k")
            client.get("k")
        assert durations(node)["get"] == 6


@pytest.mark.slow
@pytest.mark.exhaustive
def test_on_the_leader_of_a_cluster() -> None:
    cluster: RunningCluster
    with running_cluster(3, http="127.0.0.1:0") as cluster:
        name = cluster.leader().node_id
        before = durations(cluster.nodes[name])
        for call in (
            ("set", 0, b"k", (1, 0, b"v"), None, "always"),
            ("get", 0, b"k"),
            ("at", "safe", 0, None, ("get", 0, b"k")),
        ):
            cluster.ask(name, *call)
        after = durations(cluster.nodes[name])
        assert after["set"] == before.get("set", 0) + 1 and after["get"] == before.get("get", 0) + 2
