"""Early answers on real nodes: which calls get them, what later calls see, and what operators are told."""

import asyncio
import inspect
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from threading import Event
from typing import Any

import pytest

from django_keyspace.backend import DurableCache, KeyspaceCache
from django_keyspace.testing import RunningCluster
from tests.management.conftest import run

from .conftest import SECRET
from .helpers import await_true, page

pytestmark = [pytest.mark.node, pytest.mark.slow, pytest.mark.timeout(300)]

OPTIONS = {"secret": SECRET, "timeout_ms": 60_000, "leader_timeout_ms": 60_000}
WRITES: dict[str, tuple[tuple[Any, ...], dict[str, Any]]] = {
    "set": (("page", "text"), {}),
    "add": (("claim", "text", 0.001), {}),
    "incr": (("visits",), {}),
    "decr": (("visits",), {}),
    "touch": (("visits", 600), {}),
    "delete": (("page",), {}),
    "set_many": (({"one": 1, "two": [2]},), {}),
    "delete_many": ((["one", "two"],), {}),
    "set with tags": (("story", "text"), {"tags": ["news"]}),
    "invalidate_tags": (("news",), {}),
}


@pytest.fixture
def cache(cluster: RunningCluster) -> KeyspaceCache:
    cache = KeyspaceCache(cluster.location, {"OPTIONS": OPTIONS})
    cache.set("visits", 0, None)
    return cache


def early_answers(cluster: RunningCluster) -> int:
    return sum(cluster.ask(name, "node_status")["early_answers"] for name in cluster.nodes)


def is_early(cluster: RunningCluster, write: Callable[[], object]) -> bool:
    before = early_answers(cluster)
    write()
    return early_answers(cluster) > before


def await_early(cluster: RunningCluster, write: Callable[[], object]) -> None:
    """Repeat a write until it is answered early. The first ones are not, nor any while a busy machine delays a voter."""
    await_true(lambda: is_early(cluster, write), "no write was answered early")


@pytest.mark.parametrize("prefix", ["", "a"], ids=["sync", "async"])
@pytest.mark.parametrize("name", WRITES)
def test_a_caches_small_writes_are_answered_early(
    cluster: RunningCluster, cache: KeyspaceCache, name: str, prefix: str
) -> None:
    method = getattr(cache, prefix + name.split(maxsplit=1)[0])
    arguments, keywords = WRITES[name]

    def write() -> None:
        result = method(*arguments, **keywords)
        if inspect.iscoroutine(result):
            asyncio.run(result)

    await_early(cluster, write)


def test_durable_writes_and_locks_are_not(cluster: RunningCluster, cache: KeyspaceCache) -> None:
    records = DurableCache(cluster.location, {"OPTIONS": OPTIONS, "KEY_PREFIX": "records"})
    lock = cache.lock("job", timeout=60)
    for write in (lambda: records.set("order", 1), lambda: records.delete("missing"), lock.acquire, lock.release):
        await_early(cluster, lambda: cache.incr("visits"))
        assert not is_early(cluster, write)


def test_every_kind_of_read_sees_the_last_write(cluster: RunningCluster, cache: KeyspaceCache) -> None:
    records = DurableCache(cluster.location, {"OPTIONS": OPTIONS})
    reads: list[Callable[[str], object]] = [
        lambda key: cache.get(key) == 7,
        lambda key: cache.get_many([key, "missing"]) == {key: 7},
        lambda key: cache.has_key(key) and cache.ttl(key) > 0,
        lambda key: cache.keys(key) == [key],
        lambda key: cache.delete_pattern(key) == 1,
        # A durable alias makes a cached counter durable before it adds to it.
        lambda key: records.incr(key) == 8 and (cache.clear(), records.get(key))[1] == 8,
    ]
    for number, read in enumerate(reads * 3):
        await_early(cluster, lambda: cache.set("other", 1))
        cache.set(f"key{number}", 7)
        assert read(f"key{number}"), number


def test_the_status_and_the_metrics_say_whether_answers_are_early(
    cluster: RunningCluster, cache: KeyspaceCache, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KEYSPACE_SECRET", SECRET)

    def shows(sentence: str, metric: str) -> bool:
        status = run("keyspace_status", "--location", cluster.location).out
        return sentence in status and metric in page(cluster.leader(), "/metrics")

    await_true(lambda: shows("are answered early", "keyspace_cluster_answers_early 1\n"), "nothing says so")
    assert "keyspace_cluster_cache_emptied_total 0\n" in page(cluster.leader(), "/metrics")
    follower = cluster.followers()[0]
    follower.kill()
    obstacle = f"Node {follower.node_id} is unreachable or catching up."
    metric = f'keyspace_cluster_answers_early{{obstacle="{obstacle}"}} 0\n'
    await_true(lambda: shows(f"wait for the disks. {obstacle}", metric), "nothing names the obstacle")


def test_killing_all_members_during_a_burst_loses_nothing(cluster: RunningCluster, cache: KeyspaceCache) -> None:
    answers: list[int] = []
    is_over = Event()

    def count_visits() -> None:
        while not is_over.is_set():
            answers.append(cache.incr("visits"))

    with ThreadPoolExecutor(3) as threads:
        futures = [threads.submit(count_visits) for _ in range(3)]
        try:
            await_early(cluster, lambda: None)
            for node in cluster.nodes.values():
                node.kill()
            cluster.start()
            await_early(cluster, lambda: None)
        finally:
            is_over.set()
    for future in futures:
        future.result()
    assert sorted(answers) == list(range(1, cache.get("visits") + 1))
    assert not any("The cache was emptied" in node.errors() for node in cluster.nodes.values())
