"""Which calls wait for a node that restarts, and what visitors notice."""

from __future__ import annotations

import asyncio
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from typing import Any
from urllib.parse import urlparse

import pytest

from django_keyspace.backend import DjangoRedisCache, KeyspaceCache
from django_keyspace.exceptions import NoConnection, NoLeader
from django_keyspace.testing import running_cluster, running_node
from tests.deploy.run import restart_under_traffic

pytestmark = [pytest.mark.slow, pytest.mark.node]
PATIENT = {"timeout_ms": 600_000}
"""A call that waits by mistake runs into the test's time limit."""


@pytest.mark.skipif(find_spec("gunicorn") is None, reason="gunicorn is not installed")
def test_visitors_do_not_notice_a_restart() -> None:
    with running_node() as node:
        assert restart_under_traffic(node, "gunicorn", restarts=2, timeout_ms=50_000).problems == []


def test_which_calls_wait() -> None:
    pytest.importorskip("redis")
    with running_node() as node, ThreadPoolExecutor() as threads:
        KeyspaceCache(node.location, {}).set("k", 1)
        node.stop()
        cache = DjangoRedisCache(node.location, {"OPTIONS": PATIENT})
        client = cache.client.get_client()
        waiting = [threads.submit(cache.get, "k"), threads.submit(client.exists, ":1:k")]
        try:
            for health_check in (cache.status, client.ping, client.info, client.info):
                with pytest.raises(NoConnection):
                    health_check()
            assert KeyspaceCache(node.location, {"OPTIONS": PATIENT | {"on_error": "miss"}}).get("k") is None
            with pytest.raises(NoLeader):
                KeyspaceCache(node.location, {"OPTIONS": PATIENT | {"leader_timeout_ms": 20}}).get("k")
        finally:
            node.start()
        assert [future.result() for future in waiting] == [1, 1]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports a hang-up behind unread input")
def test_a_pipeline_whose_client_has_given_up_is_not_applied() -> None:
    with running_cluster(3, redis="127.0.0.1:0") as cluster:
        leader, (ours, other) = cluster.leader(), cluster.followers()
        other.kill()
        leader.kill()
        with socket.create_connection(("127.0.0.1", urlparse(ours.facts["redis"]).port), timeout=60) as client:
            client.sendall(b"GET k\r\nINCR k\r\nEXPIRE k 60\r\n")
            client.shutdown(socket.SHUT_WR)
            with client.makefile("rb") as replies:
                assert [reply.split()[0] for reply in replies] == [b"-CLUSTERDOWN"], "the writes were never started"


def test_calls_wait_for_a_name_that_does_not_resolve(monkeypatch: pytest.MonkeyPatch) -> None:
    errors: list[OSError] = []
    resolve = socket.getaddrinfo

    def flaky(host: str, *arguments: Any, **options: Any) -> Any:
        if errors:
            raise errors.pop()
        return resolve("127.0.0.1", *arguments, **options)

    with running_node() as node:
        monkeypatch.setattr(socket, "getaddrinfo", flaky)
        cache = KeyspaceCache(node.location.replace("127.0.0.1", "localhost"), {"OPTIONS": PATIENT})
        cache.set("k", 1)
        for get in (cache.get, lambda key: asyncio.run(cache.aget(key))):
            cache.shutdown()
            errors += [socket.gaierror(socket.EAI_NONAME, "Name or service not known")] * 5
            assert get("k") == 1 and not errors
