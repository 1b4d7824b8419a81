"""A pool keeps a limited number of connections after a burst of calls."""

import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.client import sync_pool
from django_keyspace.client.sync_connection import BlockingConnection
from django_keyspace.testing import running_node
from tests.support.waiting import WAIT_S

pytestmark = [pytest.mark.slow, pytest.mark.node]
THREADS = 4


def test_reused_connections_to_a_single_node_count_for_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    together, exchange = threading.Barrier(THREADS), BlockingConnection.exchange
    used: set[BlockingConnection] = set()

    def exchange_together(connection: BlockingConnection, name: str, *arguments: Any) -> Any:
        if name == "get":
            used.add(connection)
            together.wait(WAIT_S)
        return exchange(connection, name, *arguments)

    monkeypatch.setattr(BlockingConnection, "exchange", exchange_together)
    with running_node() as node, ThreadPoolExecutor(THREADS) as threads:
        cache = KeyspaceCache(node.location, {"OPTIONS": {"timeout_ms": 60_000}})
        for limit in (THREADS, 0):
            monkeypatch.setattr(sync_pool, "IDLE_CONNECTIONS_MAX", limit)
            list(threads.map(cache.get, ["k"] * THREADS))
            assert sum(connection.usable for connection in used) == limit
