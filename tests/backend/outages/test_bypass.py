"""``on_error="miss"``: a process waits once for a store that does not answer, and skips nothing that would work."""

import asyncio
import contextlib
import os
import signal
import sys
import threading
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.backend import DjangoRedisCache, KeyspaceCache
from django_keyspace.backend.outages import bypass
from django_keyspace.exceptions import DeadlineExceeded, KeyspaceError, LockTimeout, NoSpace, TooStale
from django_keyspace.operations import CHANGES, Call, unwrap
from django_keyspace.store.environment.locking import WriterLock
from django_keyspace.store.files.folder import LOCK_FILE
from django_keyspace.testing import RunningNode, running_cluster
from tests.backend.outages.networks import Network, cache_of, network, node  # noqa: F401
from tests.support.waiting import await_condition

# ruff: noqa: F811 - the fixtures
pytestmark = [pytest.mark.slow, pytest.mark.node]
posix = pytest.mark.skipif(sys.platform == "win32", reason="needs clusters, fork or SIGSTOP")


@pytest.mark.parametrize("consistency", ["safe", "session", "dirty"])
@pytest.mark.parametrize("is_async", [False, True])
def test_a_process_waits_once(
    node: RunningNode, network: Network, consistency: str, is_async: bool, caplog: pytest.LogCaptureFixture
) -> None:
    cache, other = cache_of(node.location, consistency=consistency), cache_of(node.location.removesuffix("/0") + "/1")
    cache.set_many({"price": "old", "menu": "tea"})
    network.cut()
    assert not (asyncio.run(cache.aset("first", 1)) if is_async else cache.set("first", 1))
    for each in (cache, other):
        assert each.get("menu") is asyncio.run(each.aget("menu")) is None
        assert not each.set("price", "new") and not each.invalidate_tags("prices")
        assert each.get_or_set("k", 1, lock=True, tags="prices") == 1
    assert network.waits == ["set"]
    network.mend()
    assert await_condition(lambda: cache.get_many(["price", "menu"])) == {"menu": "tea"}
    await_condition(lambda: "is back" in caplog.text)
    assert caplog.text.count("is bypassed") == caplog.text.count("is back") == 1


def test_a_durable_alias_on_the_same_node_does_not_wait_again(node: RunningNode, network: Network) -> None:
    cache = cache_of(node.location)
    durable = cache_of(node.location.removesuffix("/0") + "/1", durability="commit")
    durable.set("menu", "tea")
    network.cut()
    assert cache.get("menu") is durable.get("menu") is None
    assert network.waits == ["get"]
    network.mend()
    await_condition(lambda: durable.get("menu") == "tea")


def test_a_miss_while_skipped_writes_are_being_invalidated_logs_no_further_error(
    node: RunningNode, network: Network, caplog: pytest.LogCaptureFixture
) -> None:
    cache, is_sending, may_send = cache_of(node.location), threading.Event(), threading.Event()
    cache.set("price", "old")
    network.cut()
    assert not cache.set("price", "new") and cache.get("price") is None

    def delays_the_deletes(call: Call) -> bool:
        if threading.current_thread().name == "keyspace-deletes":
            is_sending.set()
            may_send.wait()
        return False

    network.hangs = delays_the_deletes
    try:
        await_condition(lambda: "is back" in caplog.text and is_sending.is_set())
        caplog.clear()
        assert (cache.get("price"), caplog.text) == (None, "")
    finally:
        may_send.set()


@pytest.mark.parametrize("options", [{"on_error": "raise"}, {"leader_timeout_ms": 100}])
def test_other_aliases_wait_in_every_call(node: RunningNode, network: Network, options: dict[str, Any]) -> None:
    network.cut()
    for cache in (cache_of(node.location), *[cache_of(node.location, **options)] * 3):
        with contextlib.suppress(DeadlineExceeded):
            cache.get("k")
    assert len(network.waits) == 4


def test_health_checks_and_locks_ask_the_store(node: RunningNode, network: Network) -> None:
    pytest.importorskip("redis")
    cache = cache_of(node.location)
    twin = DjangoRedisCache(node.location, {"OPTIONS": {"on_error": "miss", "timeout_ms": 60_000}})
    client, lock = twin.client.get_client(), cache.lock("job")
    client.ping()
    network.cut()
    assert not cache.set("k", 1)
    locks = [lock.acquire, lambda: asyncio.run(lock.aacquire()), twin.lock("job").acquire, lambda: client.setnx("l", 1)]
    for ask in (cache.status, cache.members, client.ping, *locks):
        network.waits.clear()
        with pytest.raises(DeadlineExceeded):
            ask()
        assert len(network.waits) == 1


@pytest.mark.parametrize("error_class", [DeadlineExceeded, NoSpace])
def test_reads_continue_while_writes_fail(
    node: RunningNode, network: Network, monkeypatch: pytest.MonkeyPatch, error_class: type[KeyspaceError]
) -> None:
    monkeypatch.setattr(bypass, "GRACE_S", 60)
    cache = cache_of(node.location)
    cache.set("menu", "tea")
    network.hangs, network.error_class = lambda call: call[0] in CHANGES, error_class
    assert not cache.set("price", "new")
    assert cache.get("menu") == "tea" == cache.get_or_set("menu", "computed", stale_timeout=1)
    with cache.batch() as batch:
        menu = batch.get("menu")
    assert menu.result == "tea"


def test_one_lost_call_causes_one_miss(node: RunningNode, network: Network, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bypass, "GRACE_S", 60)
    cache = cache_of(node.location)
    network.hangs = lambda call: call[0] == "get"
    assert cache.get("k") is None
    assert cache.set("k", 1)


def test_an_oversized_call_leaves_the_cache_on(node: RunningNode, network: Network) -> None:
    cache, is_done = cache_of(node.location), threading.Event()
    # The probe's first call is still waiting for the busy node.
    network.hangs = lambda call: unwrap(call)[0] == "batch" or (call[:2] == ("at", "dirty") and not is_done.wait(60))
    with cache.batch() as batch:
        for number in range(1000):
            batch.get(number)
    try:
        assert network.waits and cache.set("k", 1)
    finally:
        is_done.set()


@pytest.mark.parametrize("options", [{"consistency": "session"}, {"consistency": "dirty", "max_staleness_ms": 100}])
@pytest.mark.parametrize(("error_class", "waits"), [(TooStale, 1), (DeadlineExceeded, 2)])
def test_reads_stop_waiting_if_the_remaining_nodes_lag(
    node: RunningNode, network: Network, options: dict[str, Any], error_class: type[KeyspaceError], waits: int
) -> None:
    cache, dirty = cache_of(node.location, **options), cache_of(node.location, consistency="dirty")
    cache.set("menu", "tea")
    network.hangs, network.error_class = lambda call: call[:4] != ("at", "dirty", 0, None), error_class
    for _ in range(3):
        assert cache.get("menu") is None
        await_condition(lambda: dirty.get("menu"))
    assert len(network.waits) == waits


def test_session_reads_resume_before_there_is_a_leader(node: RunningNode, network: Network) -> None:
    cache = cache_of(node.location, consistency="session")
    cache.set("menu", "tea")
    network.cut()
    assert cache.get("menu") is None
    network.hangs = lambda call: call[0] != "at"
    await_condition(lambda: cache.get("menu"))


@posix
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_recovers(node: RunningNode, network: Network) -> None:
    cache = cache_of(node.location)
    network.cut()
    assert cache.get("k") is None
    if not (pid := os.fork()):
        try:
            network.mend()
            await_condition(lambda: cache.has_key("k") or cache.last_status.name != "NOSERVICE")
            os._exit(0)
        finally:
            os._exit(1)
    assert os.waitpid(pid, 0) == (pid, 0)


def is_bypassed(cache: KeyspaceCache) -> bool:
    with pytest.raises(KeyspaceError) as raised, cache.atomic() as block:
        block.set("price", "new")
    return "is bypassed" in str(raised.value)


@posix
def test_local_reads_continue_beside_a_frozen_node(node: RunningNode) -> None:
    cache = cache_of(node.location, timeout_ms=500, replica="auto")
    await_condition(lambda: cache.set_many({"price": "old", "menu": "tea"}) == [])
    await_condition(lambda: cache.get("menu") and cache._alias_state.replica.reads)
    os.kill(node.pid, signal.SIGSTOP)
    try:
        await_condition(lambda: not cache.set("price", "new"))
        assert is_bypassed(cache)
        assert (cache.get("price"), cache.get("menu")) == (None, "tea")
    finally:
        os.kill(node.pid, signal.SIGCONT)
    await_condition(lambda: cache.set("price", "newer"))


@posix
def test_dirty_and_session_reads_continue_without_a_leader() -> None:
    with running_cluster() as cluster:
        dirty, session = (
            cache_of(cluster.location, timeout_ms=1000, consistency=level) for level in ("dirty", "session")
        )
        await_condition(lambda: dirty.set("menu", "tea"))
        for follower in cluster.followers():
            follower.kill()
        await_condition(lambda: is_bypassed(dirty))
        await_condition(lambda: dirty.get("menu") and session.get("menu"))


def test_calls_that_are_cancelled_before_their_timeout_start_the_bypass(store_folder: Path) -> None:
    async def is_skipped() -> bool:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0.02):
                return not await cache.aset("price", "new")
        return False

    cache = cache_of(store_folder, timeout_ms=400)
    await_condition(lambda: cache.set("price", "old"))
    with contextlib.closing(WriterLock(str(store_folder / LOCK_FILE))) as writer:
        writer.acquire(60)
        try:
            await_condition(lambda: asyncio.run(is_skipped()))
        finally:
            writer.release()
    await_condition(lambda: cache.set("price", "new"))


def test_a_cancelled_call_starts_no_bypass_of_a_healthy_node(node: RunningNode, network: Network) -> None:
    async def main() -> None:
        call = asyncio.create_task(cache.aget("price"))
        await asyncio.sleep(0)
        call.cancel()
        await asyncio.wait([call])
        assert call.cancelled()

    cache = cache_of(node.location)
    engine = cache._alias_state.pending._bypass
    asyncio.run(main())
    assert not engine.is_active
    await_condition(lambda: not engine._probers)
    assert not engine.is_active


def test_a_folder_with_a_paused_writer(store_folder: Path) -> None:
    cache = cache_of(store_folder, timeout_ms=200)
    await_condition(lambda: cache.set_many({"price": "old", "menu": "tea"}) == [])
    with contextlib.closing(WriterLock(str(store_folder / LOCK_FILE))) as writer:
        writer.acquire(60)
        try:
            assert not cache.set("price", "new")
            with pytest.raises(LockTimeout, match="is bypassed"), cache.atomic() as block:
                block.set("k", 1)
            assert (cache.get("price"), cache.get("menu")) == (None, "tea")
            assert cache.get_or_set("menu", "computed", stale_timeout=1) == "tea"
        finally:
            writer.release()
    assert await_condition(lambda: cache.get_many(["price", "menu"])) == {"menu": "tea"}
