"""With default options, popular values come from memory, and a read still sees every completed write."""

import asyncio
import contextlib
import itertools
import multiprocessing
import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import django
import pytest
import redis

from django_keyspace.backend import KeyspaceCache
from django_keyspace.backend.alias_state import forget_alias_states
from django_keyspace.backend.values.read_cache import shared_read_cache
from django_keyspace.client import copies
from django_keyspace.client.leased_engine import LeasedEngine
from django_keyspace.client.sync_pool import BlockingPool
from django_keyspace.exceptions import ForeignStore, KeyspaceError, NoSpace
from django_keyspace.protocol.link import ClaimRequest
from django_keyspace.store import forget_store, open_store
from django_keyspace.testing import running_cluster, running_node
from django_keyspace.tools.targets import target_from
from django_keyspace.tools.top import measure_top
from tests.backend.lines import Interrupted, at_line, interrupt
from tests.node.etcd.servers import RealEtcd, needs_etcd
from tests.support.copies import is_from_memory, make_popular, round_trips
from tests.support.doc_pages import codes, read, table_rows
from tests.support.waiting import await_condition

pytestmark = pytest.mark.node
_prefixes = (f"test{number}" for number in itertools.count())


def connect(location: str, **options: Any) -> tuple[KeyspaceCache, KeyspaceCache]:
    """Return a cache with keys of its own, and another one for the same keys that keeps no copies."""
    prefix = next(_prefixes)
    options = {"timeout_ms": 60_000, **options}
    return (
        KeyspaceCache(location, {"KEY_PREFIX": prefix, "OPTIONS": options}),
        KeyspaceCache(location, {"KEY_PREFIX": prefix, "OPTIONS": options | {"read_cache_bytes": 0}}),
    )


@pytest.fixture(autouse=True)
def _new_process() -> Iterator[None]:
    yield
    forget_alias_states()


@pytest.fixture(scope="module")
def node() -> Iterator[Any]:
    with running_node(redis="127.0.0.1:0") as running:
        yield running


@pytest.fixture(
    scope="module",
    params=[
        "node",
        pytest.param("cluster", marks=pytest.mark.slow),
        pytest.param("etcd", marks=[pytest.mark.slow, needs_etcd]),
    ],
)
def location(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with contextlib.ExitStack() as stack:
        if request.param == "node":
            yield request.getfixturevalue("node").location
            return
        options = {}
        if request.param == "etcd":
            etcd = RealEtcd(tmp_path_factory.mktemp("etcd"))
            stack.callback(etcd.stop)
            options["log"] = etcd.address()
        yield stack.enter_context(running_cluster(**options)).location


def write_in_batch(cache: KeyspaceCache) -> None:
    with cache.batch() as batch:
        batch.set("k", 2)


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
    "clear everything": lambda cache: cache.clear(everything=True),
    "batch": write_in_batch,
    "script": lambda cache: (
        cache.load_script("function f(a) return db:increment(a.k, 1) end") and cache.script("f", {"k": "k"})
    ),
}


@pytest.mark.parametrize("write", WRITES)
def test_a_read_sees_every_kind_of_write(location: str, write: str) -> None:
    cache, other = connect(location)
    other.set("k", 1)
    make_popular(cache, lambda: cache.get("k"))
    values = set()
    thread = threading.Thread(target=WRITES[write], args=(other,))
    thread.start()
    while thread.is_alive():  # these reads keep the lease alive
        values.add(cache.get("k"))
    assert cache.get("k") == other.get("k") != 1
    assert values <= {1, other.get("k")}


def test_a_read_sees_a_write_through_the_redis_port(node: Any) -> None:
    cache, other = connect(node.location)
    other.set("k", "old")
    with redis.Redis.from_url(node.facts["redis"]) as client:
        make_popular(cache, lambda: cache.get("k"))
        client.delete(cache.make_key("k"))
        assert cache.get("k") is None


@pytest.mark.parametrize("options", [{}, {"on_error": "miss"}], ids=str)
@pytest.mark.parametrize(
    "value", [1, {"a": [1]}, os.urandom(50_000), "text " * 100_000], ids=lambda v: type(v).__name__
)
def test_every_way_to_read_comes_from_memory(location: str, options: dict[str, Any], value: object) -> None:
    cache, other = connect(location, **options)
    other.set_many({"a": value, "b": value, "c": value, "d": value})
    make_popular(cache, lambda: cache.get("a"))
    make_popular(cache, lambda: cache.get_many("bc"))
    make_popular(cache, lambda: cache.has_key("d"))
    assert cache.get("a") == value and cache.get_many("bc") == {"b": value, "c": value}


async def test_async_reads_come_from_memory(location: str) -> None:
    cache, other = connect(location)
    await other.aset_many({"a": 1, "b": 2})
    async with asyncio.timeout(60):
        before = None
        while before != round_trips(cache):
            before = round_trips(cache)
            assert (await cache.aget("a"), await cache.aget_many("ab")) == (1, {"a": 1, "b": 2})
    await other.aset("a", 3)
    assert await cache.aget("a") == 3


def test_a_caller_cannot_change_the_copy(node: Any) -> None:
    cache, other = connect(node.location)
    other.set("k", {"items": [1]})
    make_popular(cache, lambda: cache.get("k")["items"].append(2))
    assert cache.get("k") == {"items": [1]}


def test_a_tagged_value_comes_from_memory_until_its_tag_is_invalidated(location: str) -> None:
    cache, other = connect(location)
    other.set("k", 1, tags=["a", "b"])
    make_popular(cache, lambda: cache.get("k"))
    other.invalidate_tags("b")
    assert cache.get("k") is None


@pytest.mark.parametrize("read", ["get", "get_many"])
def test_an_invalidated_copy_counts_as_a_miss(location: str, read: str) -> None:
    def hits_and_misses_of_reads() -> tuple[int, int]:
        before = cache.status()
        for _ in range(50):
            getattr(cache, read)("k")
        after = cache.status()
        return after["hits"] - before["hits"], after["misses"] - before["misses"]

    cache, other = connect(location)
    other.set("k", 1, tags=["a"])
    make_popular(cache, lambda: getattr(cache, read)("k"))
    # In a cluster, a read that the followers do not confirm in time is made again, and then counts twice.
    about_fifty = range(50, 60) if "," in location else [50]
    hits, misses = hits_and_misses_of_reads()
    assert hits in about_fifty and misses == 0
    other.invalidate_tags("a")
    hits, misses = hits_and_misses_of_reads()
    assert hits == 0 and misses in about_fifty


async def start_waiting_write(location: str) -> tuple[KeyspaceCache, asyncio.Task[Any]]:
    """Start a write of a popular key. Returns its cache, and its task once it is sent."""
    cache, _ = connect(location)
    await cache.aset("k", "old")
    make_popular(cache, lambda: cache.get("k"))
    write = asyncio.create_task(cache.aset("k", "new"))
    await asyncio.sleep(0.001)
    return cache, write


async def test_an_async_lock_passes_a_write_that_waits_for_leases(location: str) -> None:
    async with asyncio.timeout(30):
        has_passed = False
        while not has_passed:  # on a busy machine, the wait may end first
            cache, write = await start_waiting_write(location)
            async with cache.lock("sale") as lock:
                await lock.aextend()
            has_passed = not write.done()
            await write


async def test_the_release_of_a_lock_does_not_pass_a_cancelled_write(location: str) -> None:
    for _ in range(3):
        cache, write = await start_waiting_write(location)
        async with cache.lock("sale"):
            write.cancel()
            await asyncio.wait([write])
        assert await cache.aget("k") == "new"


def test_a_copy_expires_with_its_record(location: str) -> None:
    cache, other = connect(location)
    other.set("k", 1, 0.5)
    while other.has_key("k"):
        cache.get("k")
    assert cache.get("k") is None


def test_a_session_that_was_ended_is_not_saved_again(node: Any, settings: Any) -> None:
    from django.contrib.sessions.backends.base import UpdateError
    from django.contrib.sessions.backends.cache import SessionStore
    from django.core.cache import caches

    settings.CACHES = {"default": {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": node.location}}
    session = SessionStore()
    session["user"] = 7
    session.create()
    make_popular(caches["default"], SessionStore(session.session_key).load)
    connect(node.location)[1].clear(everything=True)
    with pytest.raises(UpdateError):
        session.save()


@pytest.mark.parametrize(
    "options",
    [{"read_cache_bytes": 0}, {"evictable": False}, {"consistency": "session"}, {"consistency": "dirty"}],
    ids=str,
)
def test_these_aliases_keep_no_copies(node: Any, options: dict[str, Any]) -> None:
    cache, _ = connect(node.location, **options)
    engine = cache._alias_state.pending.engine
    assert not isinstance(engine, LeasedEngine) and not isinstance(getattr(engine, "engine", None), LeasedEngine)


def test_locks_and_durable_records_are_not_copied(node: Any) -> None:
    cache, _ = connect(node.location)
    durable = KeyspaceCache(node.location, {"KEY_PREFIX": cache.key_prefix, "OPTIONS": {"evictable": False}})
    durable.set("order", 1)
    with cache.lock("sale"):
        assert not any(is_from_memory(cache, lambda: cache.get("order")) for _ in range(100))
        assert not any(is_from_memory(cache, lambda: cache.has_key("sale")) for _ in range(100))


@pytest.mark.slow
def test_the_grant_of_an_unconfirmed_leader_is_not_used(monkeypatch: pytest.MonkeyPatch) -> None:
    with running_cluster() as cluster:
        cache, other = connect(cluster.location)
        other.set("k", 1)
        blocking = cache._alias_state.safe_engine._blocking
        await_condition(lambda: other.get("missing") is None and blocking.witnesses.confirmed)
        make_popular(cache, lambda: cache.get("k"))
        ask, refusals = BlockingPool.ask, []

        def ask_for_leases_only_with_claims(pool: BlockingPool, asked: Any, extra: Any = None, **options: Any) -> Any:
            # Without a claim, as when a witness has no connection, the leader asks a majority, and its grant is valid.
            return ask(pool, asked, extra=extra if isinstance(extra, ClaimRequest) else None, **options)

        def refuse(claim: Any, *arguments: Any) -> bool:
            if claim is not None:
                refusals.append(claim)
            return False

        monkeypatch.setattr(BlockingPool, "ask", ask_for_leases_only_with_claims)
        monkeypatch.setattr(blocking.witnesses, "accepts", refuse)
        await_condition(lambda: cache.get("k") and refusals)
        assert not any(is_from_memory(cache, lambda: cache.get("k")) for _ in range(50))


def test_memory_is_bounded_and_reads_from_it_are_counted(node: Any) -> None:
    cache, other = connect(node.location, read_cache_bytes=50_000)
    other.set_many({str(number): os.urandom(1000) for number in range(100)})
    before, trips = cache.status(), round_trips(cache)
    numbers = [*[0] * 500, *list(range(100)) * 12, "missing"]
    for number in numbers:
        cache.get(number)
    after = cache.status()
    assert (after["hits"] - before["hits"], after["misses"] - before["misses"]) == (len(numbers) - 1, 1)
    assert round_trips(cache) - trips < len(numbers)
    read_cache = shared_read_cache(50_000)
    assert 0 < read_cache.copy_memory.used_bytes <= 50_000 - read_cache.used_bytes


@pytest.mark.slow
def test_keyspace_top_counts_reads_from_memory(node: Any) -> None:
    cache, other = connect(node.location)
    other.set_many({"popular": 1})
    make_popular(cache, lambda: cache.get("popular"))
    ends = threading.Event()

    def use() -> None:
        while not ends.wait(0.001):
            cache.get("missing")
            for _ in range(20):
                cache.get("popular")

    thread = threading.Thread(target=use)
    thread.start()
    try:
        hottest = measure_top(target_from({"location": node.location}), 1000).keys
    finally:
        ends.set()
        thread.join()
    assert str(hottest[0]["key"]).endswith("popular")


def test_an_interrupt_at_any_line_leaves_no_old_copy(node: Any) -> None:
    cache, other = connect(node.location)
    number, line = 0, None
    while line is None or line.left <= 0:
        number += 7
        keys = [f"a{number}", f"b{number}"]
        other.set_many(dict.fromkeys(keys, "old"))
        make_popular(cache, lambda keys=keys: cache.get_many(keys))
        other.set_many(dict.fromkeys(keys, "new"))
        with at_line(number, interrupt) as line, contextlib.suppress(Interrupted):
            cache.get(keys[0])
        cache.get("renews-the-lease")
        assert [cache.get(key) for key in keys] == ["new", "new"]


def test_popular_keys_are_not_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copies, "REPORT_INTERVAL_NS", 0)
    with running_node(max_bytes=2**21) as node:
        cache, other = connect(node.location)
        popular, idle = ([f"{word}{number}" for number in range(10)] for word in ("popular", "idle"))
        other.set_many({key: os.urandom(5000) for key in popular + idle})
        make_popular(cache, lambda: cache.get_many(popular))
        for turn in range(300):
            cache.get_many(popular)
            other.set_many({f"{turn}:{number}": os.urandom(5000) for number in range(8)})
        assert len(other.get_many(popular)) == 10 > len(other.get_many(idle))


@pytest.mark.slow
@pytest.mark.parametrize("running", [running_node, partial(running_cluster, 1)], ids=["node", "cluster"])
def test_durable_records_displace_popular_values(running: Any) -> None:
    with running(max_bytes=2**22) as nodes:
        cache, other = connect(nodes.location)
        durable, _ = connect(nodes.location, evictable=False)
        keys = [f"page{number}" for number in range(100)]
        other.set_many({key: os.urandom(2100) for key in keys})
        make_popular(cache, lambda: cache.get_many(keys))
        with pytest.raises(NoSpace, match="No evictable records"):
            for turn in itertools.count():
                durable.set_many({f"{turn}:{number}": os.urandom(900) for number in range(20)})
                cache.get_many(keys)
        assert other.get_many(keys) == {}


def test_a_restart_revokes_all_copies() -> None:
    with running_node() as node:
        cache, other = connect(node.location)
        other.set_many({"k": "old", "popular": 1})
        make_popular(cache, lambda: cache.get_many(["k", "popular"]))
        node.stop()
        node.start()
        other.set("k", "new")
        make_popular(cache, lambda: cache.get("popular"))
        assert cache.get("k") == "new"


@pytest.mark.parametrize("name", ["node", "too-long-for-a-socket" * 6], ids=["socket", "no socket"])
def test_the_store_of_a_running_node_is_refused(store_folder: Path, name: str) -> None:
    with running_node(data=store_folder.parent / name) as node:
        cache, _ = connect(node.location)
        cache.set("k", 1)
        path = cache.status()["path"]
        store = open_store(path)
        try:
            with pytest.raises(ForeignStore, match=r"store of a running node.*keyspace://127\.0\.0\.1:\d+"):
                store.write("delete", 0, cache.make_key("k").encode())
            assert target_from({"location": path}).engine.execute("status")["records"] == 1, "through the node"
            node.kill()
            assert store.write("delete", 0, cache.make_key("k").encode())
        finally:
            forget_store(store)


def test_a_node_grants_no_leases_on_a_folder_that_a_site_has_open(store_folder: Path) -> None:
    site = KeyspaceCache(str(store_folder), {"OPTIONS": {"durability": "interval"}})
    site.set("k", 1)
    with running_node(data=store_folder, durability="interval") as node:
        cache = KeyspaceCache(node.location, {})
        assert not any(is_from_memory(cache, lambda: cache.get("k")) for _ in range(100))
        site.set("k", 2)
        assert cache.get("k") == 2


@pytest.mark.slow
def test_a_restore_revokes_all_copies(node: Any, tmp_path: Path) -> None:
    def manage(*arguments: object) -> None:
        command = [sys.executable, "-m", "django_keyspace.management", *arguments, "--location", node.location]
        subprocess.run(command, check=True, capture_output=True)

    cache, other = connect(node.location)
    other.set("k", "last night")
    manage("keyspace_backup", "--to", tmp_path / "backup")
    other.set_many({"k": "today", "l": "today"})
    make_popular(cache, lambda: cache.get_many("kl"))
    manage("keyspace_restore", tmp_path / "backup", "--replace", "--yes")
    cache.get("renews-the-lease")
    assert "today" not in cache.get_many("kl").values()


@pytest.mark.slow
def test_threads_see_every_finished_write_through_a_failover() -> None:
    written, stale, stop = {f"k{number}": 0 for number in range(40)}, [], threading.Event()

    def serve() -> None:
        while not stop.is_set():
            for key in list(written):
                expected = written[key]
                with contextlib.suppress(KeyspaceError):
                    if cache.get(key, 0) < expected:
                        stale.append(key)

    with running_cluster() as cluster:
        cache, writer = connect(cluster.location)
        writer.set_many(written)
        threads = [threading.Thread(target=serve) for _ in range(3)]
        for thread in threads:
            thread.start()
        try:
            for number, key in enumerate(written):
                await_condition(lambda key=key: key_is_copied(cache, key))
                if number == 20:
                    cluster.leader().kill()
                writer.set(key, 1)
                written[key] = 1
        finally:
            stop.set()
            for thread in threads:
                thread.join()
    assert stale == []


def key_is_copied(cache: KeyspaceCache, key: str) -> bool:
    return cache._alias_state.engine._copies.get(cache.make_key(key).encode()) is not None


def sell_tickets(location: str, level: str, lock: str, stock: str) -> int:
    """Sell tickets: check the stock, acquire the lock, and check again."""
    cache, sold = KeyspaceCache(location, {"OPTIONS": {"timeout_ms": 60_000, "consistency": level}}), 0
    cache.incr(f"{stock}-sellers")
    await_condition(lambda: cache.incr(f"{stock}-sellers", 0) == 2)
    while all(cache.get(stock) != 0 for _ in range(10)):
        with cache.lock("sale", wait=60, sleep=0.001) if lock == "lock" else lock_by_add(cache):
            if left := cache.get(stock):
                cache.set(stock, left - 1)
                sold += 1
    return sold


@contextlib.contextmanager
def lock_by_add(cache: KeyspaceCache) -> Iterator[None]:
    while not cache.add("mutex", 1):
        time.sleep(0.001)
    yield
    cache.delete("mutex")


@pytest.mark.slow
def test_a_lock_protects_a_stock_at_every_level_that_is_documented_for_locks() -> None:
    rows = table_rows(read("docs/deploy/consistency.md"), "Level")
    levels = [codes(cells[0])[0] for cells in rows if cells[3] != "no"]
    assert levels == ["safe", "session"]
    with (
        running_cluster() as cluster,
        multiprocessing.get_context("spawn").Pool(2, django.setup) as pool,
    ):
        cache = KeyspaceCache(cluster.location, {"OPTIONS": {"timeout_ms": 60_000}})
        for level, lock in itertools.product(levels, ["lock", "add"]):
            cache.set(stock := f"{level}-{lock}", 20)
            cache.set(f"{stock}-sellers", 0)
            assert sum(pool.starmap(sell_tickets, [(cluster.location, level, lock, stock)] * 2, 1)) == 20, stock
