"""Collections on nodes: replies that are too large, and a cluster that is upgraded from a release without them."""

import contextlib
from random import Random
from typing import Any

import pytest

from django_keyspace.client.remote import RemoteEngine
from django_keyspace.exceptions import CommandError, ValueTooLarge, WrongType
from django_keyspace.operations.collections import collection_call
from django_keyspace.protocol.addresses import parse_location
from django_keyspace.testing import running_cluster, running_node
from django_keyspace.testing.cluster import await_found
from tests.cluster.upgrading import digests
from tests.store.collections.drawing import draw_command

pytestmark = [pytest.mark.node, pytest.mark.slow, pytest.mark.timeout(400)]


def engine_of(location: str) -> Any:
    return contextlib.closing(RemoteEngine(parse_location(location).endpoints, timeout_ms=60_000))


def test_a_pop_whose_reply_would_be_too_large_is_refused_before_it_removes_anything() -> None:
    pop = collection_call(0, "lpop", [b"list"])
    with running_node(value_bytes_max=2**20) as node, engine_of(node.location) as engine:
        for _ in range(40):
            engine.execute(*collection_call(0, "rpush", [b"list", bytes(2**19)]))
        for call in (collection_call(0, "lpop", [b"list", b"40"]), ("atomic", [], [pop] * 40)):
            with pytest.raises(ValueTooLarge, match="Nothing was changed"):
                engine.execute(*call)
        with pytest.raises(ValueTooLarge):
            engine.execute(*collection_call(0, "lrange", [b"list", b"0", b"-1"]))
        assert engine.execute(*pop) == bytes(2**19)
        assert engine.execute(*collection_call(0, "llen", [b"list"])) == 39


@pytest.mark.exhaustive
def test_a_new_cluster_takes_collections_after_it_restarts_without_one_member() -> None:
    add, random = collection_call(0, "sadd", [b"set", *(b"%d" % number for number in range(5000))]), Random(0)
    with running_cluster(3) as cluster, engine_of(cluster.location) as engine:
        for node in cluster.nodes.values():
            node.stop()
        for name in ("n2", "n3"):
            cluster.nodes[name].start()
        cluster.leader()
        assert engine.execute(*add) == 5000
        for _ in range(150):
            name, *words = draw_command(random, 300)
            with contextlib.suppress(CommandError, WrongType):
                engine.execute(*collection_call(0, name.decode(), words))
        assert len(engine.execute(*collection_call(0, "spop", [b"set", b"3000"]))) == 3000
        cluster.nodes["n1"].start()
        assert await_found(lambda: len(digests(cluster)) == 1 or None)
