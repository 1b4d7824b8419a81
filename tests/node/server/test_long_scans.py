"""A node answers other calls, short scans included, while long scans run."""

import asyncio
import threading
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.client.remote import RemoteEngine
from django_keyspace.client.retries import attempt_s
from django_keyspace.client.work_time import work_s
from django_keyspace.node.log.commit_log import LocalLog
from django_keyspace.node.server.server import SCAN_THREADS, Server
from django_keyspace.node.settings.config import NodeConfig
from django_keyspace.operations import MODELS_BASE, Limits, safe_read
from django_keyspace.protocol.addresses import parse_location
from django_keyspace.store import open_store
from django_keyspace.store.reads import queries
from tests.store.helpers import val
from tests.support.waiting import until


def count(prefix: bytes, time_ms: int = 3000) -> tuple[Any, ...]:
    return "scan", MODELS_BASE, prefix, ("count", [], [], 1), [], time_ms


async def test_long_scans_hold_up_no_other_call(store_folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def scan(*arguments: Any) -> tuple[bool, Any]:
        *_, prefix, _, _, time_ms = arguments
        if threading.current_thread() is threading.main_thread():
            on_loop.append(time_ms)
            return prefix == b"short", None
        return may_end.wait(60), time_ms

    on_loop, may_end = [], threading.Event()
    monkeypatch.setitem(queries.READS, "scan", scan)
    store = open_store(store_folder)
    log = LocalLog(store, asyncio.get_running_loop())
    server = Server(NodeConfig("n1", "127.0.0.1", 0, "nowhere"), store, log, Limits())
    engine = RemoteEngine(parse_location(f"keyspace://{await server.listen()}/0").endpoints, timeout_ms=60_000)
    long = asyncio.gather(*(engine.aexecute(*safe_read(count(b"long"))) for _ in range(SCAN_THREADS + 1)))
    try:
        await until(lambda: on_loop == [1] * (SCAN_THREADS + 1))
        assert await engine.aexecute("set", 0, b"k", val(b"v"), None, "always")
        assert await engine.aexecute(*count(b"short")) == (True, None)
        await asyncio.sleep(0.002)  # the queued scan loses this time
        may_end.set()
        assert min(time_ms for (_, time_ms), *_ in await long) < 3000
    finally:
        may_end.set()
        engine.close()
        await server.stop()


@pytest.mark.parametrize(("timeout_ms", "time_ms"), [(5_000, 2_000), (7_500, 3_000)])
def test_an_attempt_outlasts_its_scan(timeout_ms: int, time_ms: int) -> None:
    name, *arguments = safe_read(count(b"r", time_ms))
    assert time_ms < 1000 * (attempt_s(timeout_ms) + work_s((name, arguments))) < timeout_ms / 2
