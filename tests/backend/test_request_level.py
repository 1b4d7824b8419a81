"""``"consistency": "request"``: reads come from memory, and see every write that finished before the request began."""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.backend import KeyspaceCache, request_reads
from django_keyspace.backend.alias import forget_runtimes
from django_keyspace.backend.tagging import computations
from django_keyspace.client import own_writes
from django_keyspace.exceptions import KeyspaceError, UnknownOperation
from django_keyspace.store import forget_store, open_store, recent_changes
from django_keyspace.testing import running_cluster, running_node
from tests.backend.lines import Interrupted, at_line, interrupt
from tests.waiting import await_condition

pytestmark = pytest.mark.node
LONG = {"consistency": "request", "max_staleness_ms": 600_000, "timeout_ms": 60_000}


class OtherProcess:
    """A cache whose writes this process does not count as its own."""

    def __init__(self, location: str) -> None:
        self.cache = KeyspaceCache(location, {"OPTIONS": {"timeout_ms": 50_000}})

    def __getattr__(self, name: str) -> Any:
        def call(*args: Any, **kwargs: Any) -> Any:
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(own_writes, "note", lambda call: None)
                return getattr(self.cache, name)(*args, **kwargs)

        return call


def begin_request() -> None:
    request_reads._note_request(environ={})


def connect(location: str, **options: Any) -> tuple[KeyspaceCache, list[str]]:
    """Return a cache, and a list that gets each of its round trips."""
    cache, trips = KeyspaceCache(location, {"OPTIONS": LONG | options}), []
    engine = cache._alias_state.engine
    execute = engine.engine.execute
    engine._execute = lambda call: trips.append(call[0]) or execute(*call)
    return cache, trips


@pytest.fixture(autouse=True)
def _new_process() -> Iterator[None]:
    token = request_reads._own_request.set(0)
    yield
    request_reads._own_request.reset(token)
    forget_runtimes()


@pytest.fixture
def address(lasting_node: Any) -> str:
    other = OtherProcess(lasting_node.location)
    connect(lasting_node.location)[0].get("first")
    other.clear(everything=True)
    forget_runtimes()
    return lasting_node.location


def test_a_request_costs_one_round_trip(address: str) -> None:
    (cache, trips), other = connect(address), OtherProcess(address)
    other.set_many({"a": 1, "b": [2]})
    other.set("tagged", 3, tags="t")
    for _ in range(2):
        begin_request()
        trips.clear()
        assert [cache.get("a"), cache.get("tagged"), cache.get_many("abc"), cache.has_key("c")] == [
            1, 3, {"a": 1, "b": [2]}, False,
        ]  # fmt: skip
    assert len(trips) == 1
    assert cache.get("b") is not cache.get("b")


WRITES = {
    "set": lambda cache: cache.set("k", 2),
    "set_many": lambda cache: cache.set_many({"k": 2}),
    "incr": lambda cache: cache.incr("k"),
    "cas": lambda cache: cache.cas("k", 1, 2),
    "delete": lambda cache: cache.delete("k"),
    "delete_many": lambda cache: cache.delete_many(["k"]),
    "pop": lambda cache: cache.pop("k"),
    "touch": lambda cache: cache.touch("k", 0),
    "set_expiry": lambda cache: cache.set_expiry("k", 0),
    "rename from": lambda cache: cache.rename("k", "l"),
    "rename to": lambda cache: cache.set("l", 2) and cache.rename("l", "k"),
    "prune": lambda cache: cache.prune("k"),
    "delete_pattern": lambda cache: cache.delete_pattern("?"),
    "clear": lambda cache: cache.clear(),
    "script": lambda cache: (
        cache.load_script("function f(a) return db:increment(a.k, 1) end") and cache.script("f", {"k": "k"})
    ),
    "more keys than the list holds": lambda cache: [
        cache.set("k", 2),
        *(cache.set_many({f"x{n}": n for n in range(recent_changes.CHANGES_MAX)}) for _ in range(3)),
    ],
}


@pytest.mark.parametrize("write", WRITES)
def test_a_write_is_seen_by_the_next_request_and_at_once_by_its_process(address: str, write: str) -> None:
    (cache, _), other = connect(address), OtherProcess(address)
    for writer in (other, cache, other.cache):
        other.set("k", 1)
        begin_request()
        assert cache.get("k") == 1
        WRITES[write](writer)
        if writer is other:
            assert cache.get("k") == 1
            begin_request()
            cache.get("asks")
        assert cache.get("k") == other.get("k") != 1


def test_the_signal_of_a_request_reaches_async_views(address: str) -> None:
    from django.core.signals import request_started

    (cache, _), other = connect(address), OtherProcess(address)

    async def request(value: int) -> None:
        other.set("k", value)
        await request_started.asend(sender=None, scope={})
        assert await asyncio.gather(cache.aget("k"), cache.aget_many(["k"])) == [value, {"k": value}]

    begin_request()
    for value in range(3):
        asyncio.run(request(value))


def test_records_expire_and_staleness_is_bounded_without_requests(address: str) -> None:
    (cache, _), (brief, _) = connect(address), connect(address, max_staleness_ms=None)
    other = OtherProcess(address)
    other.set("k", 1)
    other.set("expiring", 1, 0.3)
    assert brief.get("k") == 1
    cache.get("expiring")
    other.set("k", 2)
    await_condition(lambda: other.get("expiring") is None)
    assert (cache.get("expiring"), brief.get("k")) == (None, 2)


def test_a_page_does_not_keep_a_fragment_that_was_invalidated_during_its_request(address: str) -> None:
    (cache, _), other = connect(address), OtherProcess(address)
    computations.note_use()
    other.get_or_set("fragment", "old", tags="t")
    begin_request()
    assert cache.get("fragment") == "old"
    other.invalidate_tags("t")
    cache.get_or_set("page", lambda: cache.get("fragment"))
    begin_request()
    assert "old" not in cache.get_many(["page", "fragment"]).values()


def test_locks_and_conditional_writes_stay_safe(address: str) -> None:
    (cache, _), other = connect(address), OtherProcess(address)
    assert cache.get_many(["k", "lock:job"]) == {}
    other.set_many({"k": [1], "lock:job": "theirs"})
    assert cache.lock("job").locked() and cache.get_or_set("k", "ours", lock=True) == [1]
    assert cache.cas("k", [1], 2)


def test_memory_is_bounded_and_local_hits_are_counted(address: str) -> None:
    (cache, _), other = connect(address, read_cache_bytes=50_000), OtherProcess(address)
    other.set_many({str(number): "x" * 1000 for number in range(200)})
    before = cache.status()
    for number in [*range(200), *[0] * 99, "missing"]:
        cache.get(number)
    after = cache.status()
    assert (after["hits"] - before["hits"], after["misses"] - before["misses"]) == (299, 1)
    assert 0 < cache._alias_state.engine._held.used_bytes <= 50_000


def test_reads_are_safe_with_a_node_of_an_earlier_release(address: str) -> None:
    (cache, _), other = connect(address), OtherProcess(address)
    engine = cache._alias_state.engine

    def execute(call: Any) -> Any:
        if call[0] == "at" and call[4][0] == "changes":
            raise UnknownOperation("There is no operation 'changes'.")
        return engine.engine.execute(*call)

    engine._execute = execute
    for value in range(3):
        other.set("k", value, tags="t")
        assert cache.get("k") == value


def test_a_folder_accepts_the_option(store_folder: Path) -> None:
    cache = KeyspaceCache(str(store_folder), {"OPTIONS": LONG})
    assert cache.get_or_set("k", 1, tags="t", lock=True) == cache.get("k") == 1


@pytest.mark.slow
def test_an_interrupt_at_any_line_leaves_no_old_record(address: str) -> None:
    (cache, _), other = connect(address), OtherProcess(address)
    number, line = 0, None
    while line is None or line.left <= 0:
        number += 1
        other.set_many({"a": number, "b": number})
        begin_request()
        with at_line(number, interrupt) as line, contextlib.suppress(Interrupted):
            cache.get("a")
        assert (cache.get("b"), cache.get("a")) == (number, number)


@pytest.mark.slow
def test_popular_keys_are_not_evicted_and_evicted_ones_can_be_deleted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(request_reads, "_REPORT_INTERVAL_NS", 0)
    with running_node(max_bytes=2**21) as node:
        (cache, _), other = connect(node.location), OtherProcess(node.location)
        popular, idle = ([f"{word}{number}" for number in range(10)] for word in ("popular", "idle"))
        other.set_many({key: os.urandom(5000) for key in popular + idle})
        assert len(cache.get_many(idle)) == 10
        for turn in range(300):
            begin_request()
            cache.get("asks")
            cache.get_many(popular)
            other.set_many({f"{turn}:{number}": os.urandom(5000) for number in range(8)})
        assert len(other.get_many(popular)) == 10 > len(other.get_many(idle))
        other.delete_many(idle)
        begin_request()
        assert cache.get_many(idle) == {}


@pytest.mark.slow
def test_restarts_and_writes_into_the_nodes_folder_are_noticed() -> None:
    with running_node() as node:
        (cache, _), other = connect(node.location), OtherProcess(node.location)
        for value in range(3):
            other.set("k", value)
            begin_request()
            assert cache.get("k") == value
        store = open_store(cache.status()["path"])
        store.write("delete", 0, b":1:k")
        forget_store(store)
        other.set("unrelated", 1)
        begin_request()
        assert cache.get("k") is None
        other.set("k", "before the restart")
        node.stop()
        node.start()
        begin_request()
        assert cache.get("k") == "before the restart"


@pytest.mark.slow
def test_a_restore_is_noticed(address: str, tmp_path: Path) -> None:
    def manage(*arguments: object) -> None:
        command = [sys.executable, "-m", "django_keyspace.management", *arguments, "--location", address]
        subprocess.run(command, check=True, capture_output=True)

    (cache, _), other = connect(address), OtherProcess(address)
    other.set("k", "last night")
    manage("keyspace_backup", "--to", tmp_path / "backup")
    other.set_many({"k": "today", "l": "today"})
    assert cache.get_many("kl") == {"k": "today", "l": "today"}
    manage("keyspace_restore", tmp_path / "backup", "--replace", "--yes")
    begin_request()
    assert "today" not in cache.get_many("kl").values()


@pytest.mark.slow
@pytest.mark.stress
def test_threads_see_every_finished_write_through_a_failover(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(own_writes, "note", lambda call: None)
    written, reads, stale, stop = dict.fromkeys("abc", 0), [], [], threading.Event()

    def serve() -> None:
        while not stop.is_set():
            expected = dict(written)
            begin_request()
            with contextlib.suppress(KeyspaceError):
                found = {"a": cache.get("a", 0), **cache.get_many("bc")}
                stale.extend(key for key in expected if found.get(key, 0) < expected[key])
                reads.append(1)

    with running_cluster() as cluster:
        (cache, _), writer = connect(cluster.location), OtherProcess(cluster.location).cache
        threads = [threading.Thread(target=serve) for _ in range(4)]
        for thread in threads:
            thread.start()
        try:
            for value in range(1, 200):
                key = "abc"[value % 3]
                writer.set(key, value)
                written[key] = value
                if value == 100:
                    cluster.leader().kill()
            count = len(reads)
            await_condition(lambda: len(reads) > count + 4)
        finally:
            stop.set()
            for thread in threads:
                thread.join()
    assert stale == []
