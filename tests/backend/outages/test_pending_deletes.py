"""``on_error="miss"``: no value that a failed write has outdated comes back after the outage."""

import contextlib
import random
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import pytest
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import caches

from django_keyspace.backend import KeyspaceCache
from django_keyspace.backend.outages import bypass, delete_backlog, pending_deletes
from django_keyspace.client.circuit_breaker import FAILURES_MAX
from django_keyspace.exceptions import KeyspaceError
from django_keyspace.testing import RunningNode, running_cluster, running_node
from tests.backend.lines import Interrupted, at_line, interrupt
from tests.backend.outages.folders import failing_writes, folder_cache, in_block
from tests.support.waiting import await_condition


@pytest.fixture
def node() -> Iterator[RunningNode]:
    with running_node() as found:
        yield found


def cache_of(node: RunningNode, **options: Any) -> KeyspaceCache:
    # Use another timeout than the readers below: aliases with the same options share a circuit breaker.
    return KeyspaceCache(node.location, {"OPTIONS": {"timeout_ms": 30_000, "on_error": "miss"} | options})


DELETES: dict[str, Callable[[KeyspaceCache], object]] = {
    "delete": lambda cache: cache.delete("delete"),
    "delete_many": lambda cache: cache.delete_many(["delete_many"]),
    "pop": lambda cache: cache.pop("pop"),
    "set": lambda cache: cache.set("set", "new", 0),
    "touch": lambda cache: cache.touch("touch", 0),
    "prune": lambda cache: cache.prune("prune"),
    "pattern": lambda cache: cache.delete_pattern("*ttern"),
    "overwrite": lambda cache: cache.set("overwrite", "new"),
    "bulk": lambda cache: cache.set_bulk({"bulk": "new"}),
    "cas": lambda cache: cache.cas("cas", ["an object"], "new"),
    "rename": lambda cache: cache.rename("source", "rename"),
    "batch": lambda cache: in_block(cache.batch(), "append", "batch", "new"),
    "atomic": lambda cache: in_block(cache.atomic(), "set", "atomic", "new"),
}
"""Ways to outdate the key of the same name."""


def ask_until_answered(cache: KeyspaceCache) -> None:
    """An outage is over for a client when one of its calls has been answered."""
    while not cache.set("answered", 1):
        pass


@pytest.mark.parametrize("consistency", ["safe", pytest.param("session", marks=pytest.mark.exhaustive)])
@pytest.mark.slow
def test_pending_deletes_run_before_the_next_read(
    node: RunningNode, consistency: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Otherwise a read gives up on a slow retrying thread, and misses while the deletes are still on their way.
    monkeypatch.setattr(pending_deletes, "PATIENCE_S", 60)
    cache = cache_of(node, consistency=consistency)
    reader = KeyspaceCache(node.location, {"OPTIONS": {"timeout_ms": 20_000}})
    cache.set_many(dict.fromkeys([*DELETES, "other"], "old"), None)
    node.stop()
    for delete in DELETES.values():
        assert not delete(cache)
    node.start()
    while cache.get("other") is None:
        assert cache.get_many(DELETES) == {}
    assert cache.get_many(DELETES) == {}  # a session read of another key need not have sent them
    assert reader.get_many([*DELETES, "other"]) == {"other": "old"}
    node.stop()
    cache.clear()
    node.start()
    ask_until_answered(cache)
    assert reader.get("other") is None


@pytest.mark.slow
def test_pending_deletes_reach_other_processes(node: RunningNode) -> None:
    """The cache that has deleted gets no further call, and its circuit breaker stays open."""
    cache = cache_of(node)
    reader = KeyspaceCache(node.location, {"OPTIONS": {"timeout_ms": 20_000}})
    cache.set("k", "old", None)
    node.stop()
    breaker = cache._alias_state.safe_engine._blocking._breaker
    breaker._open_s = breaker._open_s_most = 3600
    for _ in range(FAILURES_MAX):
        cache.delete("k")
    node.start()
    await_condition(lambda: reader.get("k") is None)
    assert cache.get("k") is None


@pytest.mark.slow
async def test_pending_deletes_run_in_async_calls(node: RunningNode) -> None:
    cache = cache_of(node)
    await cache.aset("k", "old", None)
    node.stop()
    assert not await cache.adelete("k")
    node.start()
    while cache.last_status.name == "NOSERVICE":
        assert await cache.aget("k") is None
    assert await cache.aget("k") is None


@pytest.mark.slow
def test_logout_during_an_outage_persists(node: RunningNode, settings: Any) -> None:
    options = {"timeout_ms": 20_000, "on_error": "miss"}
    settings.CACHES = {
        "default": {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": node.location, "OPTIONS": options}
    }
    session = SessionStore()
    session["user"] = 7
    session.create()
    key = session.session_key
    assert SessionStore(key)["user"] == 7
    node.stop()
    session.flush()
    node.start()
    ask_until_answered(caches["default"])
    assert "user" not in SessionStore(key)


@pytest.mark.slow
def test_a_value_that_is_set_after_the_delete_stays(node: RunningNode) -> None:
    cache = cache_of(node)
    cache.set("k", "old", None)
    node.stop()
    cache.delete("k")
    node.start()
    while not cache.set("k", "new", None):
        pass
    assert cache.get("k") == "new"


def test_a_value_that_does_not_fit_invalidates_the_old_one(store_folder: Path) -> None:
    cache = folder_cache(store_folder, max_bytes=2**20, compressor=None)
    assert cache.set("k", "old") and not cache.set("k", bytes(2**21))
    assert cache.get("k") is None


@pytest.mark.usefixtures("_no_retries")
def test_non_evictable_records_are_removed_only_by_explicit_deletes(store_folder: Path) -> None:
    cache = folder_cache(store_folder, evictable=False)
    cache.set_many(dict.fromkeys(DELETES, "old"))
    with failing_writes(cache):
        for write in DELETES.values():
            write(cache)
    assert DELETES.keys() - cache.keys() == {"delete", "delete_many", "set", "touch"}


def test_no_call_overtakes_inflight_deletes(store_folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cache = folder_cache(store_folder)
    cache.set_many({"a": "old", "b": "old"})
    engine, started, finish = cache._alias_state.pending, threading.Event(), threading.Event()
    write = engine.engine.engine.write
    monkeypatch.setattr(
        engine.engine.engine, "write", lambda *call: started.set() or (finish.wait(60) and write(*call))
    )
    engine.remember(("delete", 0, b":1:a"))
    with ThreadPoolExecutor(2) as pool:
        sending = pool.submit(cache.get, "a")
        assert started.wait(60)
        setting = pool.submit(cache.set, "a", "new")
        assert cache.get("a") is None and cache.get("b") == "old"
        finish.set()
        assert sending.result() != "old" and setting.result()
    assert cache.list_key_values() == {"a": "new", "b": "old"}


@pytest.mark.usefixtures("_no_retries")
@pytest.mark.slow
def test_an_interrupt_at_any_line_loses_no_delete(node: RunningNode) -> None:
    cache = cache_of(node)
    deletes = cache._alias_state.pending
    number, line = 0, None
    while line is None or line.left <= 0:
        number += 1
        assert cache.set("k", "old", None)
        deletes.remember(("delete", 0, cache._key("k", None)))
        with at_line(number, interrupt) as line:
            try:
                cache.get("other")
            except Interrupted:
                pass
        assert cache.get("k") is None and not bypass._is_repairing()


@pytest.mark.usefixtures("_no_retries")
@pytest.mark.parametrize("kind", ["node", "cluster"])
@pytest.mark.slow
def test_a_repeated_delete_spares_a_newer_record_after_a_restart(kind: str) -> None:
    with running_node() if kind == "node" else running_cluster() as servers:
        cache = cache_of(servers, evictable=False)
        other = KeyspaceCache(servers.location, {"OPTIONS": {"evictable": False, "timeout_ms": 60_000}})
        other.set_many({"older": 1, "newer": 1})
        nodes = [servers] if kind == "node" else list(servers.nodes.values())
        for node in nodes:
            node.stop()
        assert not cache.remove_bulk(["older", "newer"])
        for node in nodes:
            node.start()
        await_condition(lambda: is_stored(other, "newer", 2))
        await_condition(lambda: cache.list_key_values() == {"newer": 2})


def is_stored(cache: KeyspaceCache, key: str, value: object) -> bool:
    with contextlib.suppress(KeyspaceError):
        return cache.set(key, value)
    return False


@pytest.mark.usefixtures("_no_retries")
def test_backlog_is_deduplicated_and_does_not_block_other_keys(store_folder: Path) -> None:
    cache = folder_cache(store_folder)
    cache.set_many({f"p{number}:k": "old" for number in range(100)} | {"a:gone": 1})
    engine = cache._alias_state.pending
    with failing_writes(cache):
        for _ in range(100):
            cache.delete_pattern("*:gone")
    assert len(engine._ranges) == 1
    for number in range(100):
        engine.remember(("prune", 0, b":1:p%d:" % number))
    assert cache.set("other", 1) and cache.get("other") == 1
    assert len(engine._ranges) > 50, "the rest is left to the thread"
    assert [cache.get(f"p{number}:k") for number in range(100)] == [None] * 100
    assert cache.keys() == ["other"]


def lines_run(function: Callable[[], object]) -> int:
    events = []

    def trace(frame: Any, event: str, argument: Any) -> Any:
        events.append(event)
        return trace if frame.f_code.co_filename in (pending_deletes.__file__, delete_backlog.__file__) else None

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        function()
    finally:
        sys.settrace(before)
    return events.count("line")


@pytest.mark.usefixtures("_no_retries")
@pytest.mark.parametrize("way", ["memoize", "prune", "pattern", "suffix"])
@pytest.mark.slow
def test_a_call_does_not_scan_the_pending_ranges(node: RunningNode, way: str) -> None:
    # A dirty read is tried despite the outage, so its keys must be looked up.
    cache = cache_of(node, consistency="safe" if way == "suffix" else "dirty")
    invalidate = {
        "memoize": cache.memoize(prefix="price")(lambda number: number).invalidate,
        "prune": lambda number: cache.prune(f"product:{number}:"),
        "pattern": lambda number: cache.delete_pattern(f"product:{number}:*:de"),
        "suffix": lambda number: cache.delete_pattern(f"*:{number}"),
    }[way]
    node.stop()
    costs = []
    for numbers in (range(1000, 1020), range(1020, 2000)):
        for number in numbers:
            invalidate(number)
        costs.append(lines_run(lambda: cache.get_many([f"product:{n}:page:in:english" for n in range(50)])))
    assert len(cache._alias_state.pending._ranges) == 1000
    assert costs[0] == costs[1] > 0


@pytest.mark.usefixtures("_no_retries")
@pytest.mark.slow
def test_overlapping_ranges_hide_exactly_their_keys(store_folder: Path) -> None:
    cache, choices = folder_cache(store_folder), random.Random(1)
    keys = [f"{number:b}" for number in range(64)]
    for _ in range(20):
        cache.set_many(dict.fromkeys(keys, "old"))
        assert not cache._alias_state.pending._backlog._range_index
        patterns = [key + choices.choice(["*", "*0", "?"]) for key in choices.sample(keys, 8)]
        left = [key for key in keys if not any(fnmatchcase(key, pattern) for pattern in patterns)]
        with failing_writes(cache):
            cache.delete("first")  # while this is pending, no range is sent
            for pattern in patterns:
                cache.delete_pattern(pattern)
            assert [key for key in keys if cache.get(key)] == left
        assert cache.keys() == sorted(left)
