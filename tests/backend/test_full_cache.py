"""A full cache keeps the records in use, on each engine: sessions, counters, guards and locks."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.exceptions import LockNotAcquired, NoSpace
from django_keyspace.testing import running_cluster, running_node

MAX_BYTES = 2 * 2**20
PAGE = "x" * 3_000


@pytest.fixture(
    params=[
        "embedded",
        pytest.param("node", marks=pytest.mark.node),
        pytest.param("cluster", marks=[pytest.mark.node, pytest.mark.exhaustive]),
    ]
)
def cache(request: pytest.FixtureRequest, store_folder: Path) -> Iterator[KeyspaceCache]:
    """A small cache."""
    with ExitStack() as stack:
        options = {"compressor": None}
        if request.param == "embedded":
            location, options = str(store_folder), options | {"max_bytes": MAX_BYTES}
        elif request.param == "node":
            location = stack.enter_context(running_node(max_bytes=MAX_BYTES)).location
        else:
            location = stack.enter_context(running_cluster(3, max_bytes=MAX_BYTES)).location
        cache = KeyspaceCache(location, {"OPTIONS": options})
        stack.callback(cache.shutdown)
        yield cache


@pytest.mark.slow
def test_records_in_use_are_not_evicted(cache: KeyspaceCache) -> None:
    sessions = [f"session:{number}" for number in range(20)]
    cache.set_many(dict.fromkeys(sessions, PAGE), 3_600)
    cache.set("guesses", 0, 600)
    assert cache.add("guard", 1, 600)
    with cache.lock("job", timeout=600):
        for turn in range(40):
            for page in range(0, 100, 10):
                cache.set_many({f"page:{turn}:{number}": PAGE for number in range(page, page + 10)}, 86_400)
            assert cache.incr("guesses") == turn + 1
            assert not cache.add("guard", 1, 600)
            assert len(cache.get_many(sessions)) == len(sessions)
        with pytest.raises(LockNotAcquired), cache.lock("job", timeout=600, wait=0):
            pass
    assert 100 < cache.count("page:") < 1_000, "most of 4,000 pages went"


@pytest.mark.slow
@pytest.mark.parametrize("method", ["set", "cas", "append", "single flight"])
def test_every_write_counts_for_max_bytes(cache: KeyspaceCache, method: str) -> None:
    value = bytes(2 * MAX_BYTES)
    with pytest.raises(NoSpace):
        if method == "single flight":
            cache.get_or_set("k", value, lock=True)
        else:
            getattr(cache, method)("k", *[None] * (method == "cas"), value)
    assert cache.keys() == []


@pytest.mark.slow
def test_a_lock_can_be_released_in_a_store_that_refuses_writes(cache: KeyspaceCache) -> None:
    config = cache._alias_state.config
    options = {"evictable": False, **({} if config.is_remote else {"max_bytes": MAX_BYTES})}
    durable = KeyspaceCache(config.location, {"OPTIONS": options})
    with durable.lock("job", timeout=600) as lock:
        for size_bytes in (100_000, 2_000):
            with pytest.raises(NoSpace):
                for number in range(1_000):
                    durable.set(f"{size_bytes}:{number}", bytes(size_bytes))
    assert not lock.locked()
