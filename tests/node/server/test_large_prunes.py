"""Other writes continue while a node reads the data of a large ``prune``."""

from __future__ import annotations

import asyncio
import os
import threading
from pathlib import Path

import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.client.remote import RemoteEngine
from django_keyspace.node.commit_log import LocalLog
from django_keyspace.node.config import NodeConfig
from django_keyspace.node.server import scripts
from django_keyspace.node.server.server import Server
from django_keyspace.operations import Limits
from django_keyspace.protocol.addresses import parse_location
from django_keyspace.scripting.threads import ScriptThreads
from django_keyspace.store import open_store
from django_keyspace.testing import running_cluster
from tests.store.helpers import put
from tests.waiting import until


async def test_writes_do_not_wait_for_the_disk_reads(store_folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def read_slowly(*arguments: object) -> None:
        began.set()
        assert may_end.wait(60)

    began, may_end = threading.Event(), threading.Event()
    monkeypatch.setattr(scripts, "read_ahead_prune", read_slowly)
    store, loop = open_store(store_folder), asyncio.get_running_loop()
    for number in range(101):
        put(store, b"page:%d" % number, bytes(60_000))
    log = LocalLog(store, loop, may_write_inline=True)
    config = NodeConfig("n1", "127.0.0.1", 0, "nowhere")
    busy = ScriptThreads(waiting_max=0)  # running scripts must not hold a prune up
    server = Server(config, store, log, Limits(), scripts=scripts.ScriptService(store, log, loop, pool=busy))
    engine = RemoteEngine(parse_location(f"keyspace://{await server.listen()}/0").endpoints, timeout_ms=60_000)
    large = asyncio.create_task(engine.aexecute("prune", 0, b"page:"))
    try:
        await until(lambda: began.is_set() or large.done())
        assert await engine.aexecute("prune", 0, b"page:100") == 1
        may_end.set()
        assert await large == 100
    finally:
        may_end.set()
        engine.close()
        await server.stop()


@pytest.mark.slow
@pytest.mark.node
def test_on_a_cluster() -> None:
    with running_cluster() as cluster:
        cache = KeyspaceCache(cluster.location, {"OPTIONS": {"timeout_ms": 60_000}})
        cache.set_many({f"page:{number}": os.urandom(60_000) for number in range(100)} | {"pages": 1})
        assert cache.prune("page:") == 100 and cache.list_keys() == ["pages"]
