"""A client of a node is interrupted, and called again, at every line of its calls."""

import asyncio
import gc
import threading
from collections.abc import Callable, Iterator
from functools import partial
from itertools import count
from typing import Any

import pytest

from django_keyspace._utils.redirects import sandboxes
from django_keyspace.backend import KeyspaceCache
from django_keyspace.backend.alias_state import forget_alias_states
from django_keyspace.client.sync_pool import BlockingPool
from django_keyspace.testing import running_node
from django_keyspace.testing.cluster import running_cluster
from tests.backend.lines import Interrupted, at_line, interrupt

pytestmark = pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning")

LARGE = "x" * 200_000


@pytest.fixture(autouse=True)
def _own_sandbox_locks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Unlike a signal handler, a tracer can raise between a ``with`` block and its exit, which leaves the lock held."""
    for sandbox in sandboxes:
        monkeypatch.setattr(sandbox, "_lock", threading.RLock())


@pytest.fixture(scope="module", params=["node", "cluster"])
def location(request: pytest.FixtureRequest) -> Iterator[str]:
    with running_node() if request.param == "node" else running_cluster(1) as found:
        yield found.location


@pytest.fixture
def cache(location: str) -> KeyspaceCache:
    # Python code at each line is slow: no call may run out of time, and none may wait for long.
    made = KeyspaceCache(location, {"OPTIONS": {"timeout_ms": 20_000, "consistency": "session"}})
    made.set_many({"count": 0, "large": LARGE})
    return made


def pools(cache: KeyspaceCache) -> list[BlockingPool]:
    blocking = cache._alias_state.safe_engine._blocking
    return [blocking] if isinstance(blocking, BlockingPool) else list(blocking._pools.values())


def check_nothing_is_left(cache: KeyspaceCache) -> None:
    """No sequence number is outstanding, and every pooled connection is idle and clean."""
    session = cache._alias_state.safe_engine._sessions._current
    assert session is None or session.lowest() is None
    for pool in pools(cache):
        for connection in pool._idle:
            assert connection.usable and not connection.is_hurried and not connection.is_stale()
            assert connection._socket.gettimeout() == connection._own_timeout_s


CALLS: dict[str, Callable[[KeyspaceCache], Any]] = {
    "get": lambda cache: cache.get("large"),
    "set": lambda cache: cache.set("large", LARGE),
    "count": lambda cache: cache.incr("count"),
    "get_many": lambda cache: cache.get_many(["large", "count"]),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", CALLS)
def test_an_interrupt_at_any_line_leaves_nothing_behind(name: str, cache: KeyspaceCache) -> None:
    counted = cache.get("count")
    for number in count(1):
        with at_line(number, interrupt) as line:
            try:
                CALLS[name](cache)
            except Interrupted:
                pass
        check_nothing_is_left(cache)
        before, counted = counted, cache.incr("count")
        assert counted - before in ((1, 2) if name == "count" else (1,))
        assert cache.get("large") == LARGE
        if line.left > 0:
            break
    assert number > 30


@pytest.mark.parametrize("name", CALLS)
def test_reentrant_call_at_any_line(name: str, cache: KeyspaceCache) -> None:
    counted = cache.get("count")
    for number in count(1):
        with at_line(number, lambda: (cache.incr("count"), cache.get("large"))) as line:
            CALLS[name](cache)
        counted += (name == "count") + (line.left <= 0)
        assert cache.get("count") == counted
        check_nothing_is_left(cache)
        if line.left > 0:
            break


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("act", [interrupt, None], ids=["interrupted", "called again"])
def test_the_first_call_of_a_process(act: Callable[[], None] | None, location: str) -> None:
    def make(number: int) -> KeyspaceCache:
        return KeyspaceCache(location, {"OPTIONS": {"timeout_ms": 20_000, "max_staleness_ms": number}})

    for number in count(1, 3):
        with at_line(number, act or partial(make(number).set, "other", number)) as line:
            try:
                make(number).set("first", number)
            except Interrupted:
                pass
        cache = make(number)
        cache.set("first", -number)
        assert cache.get("first") == -number
        check_nothing_is_left(cache)
        cache._alias_state.safe_engine.close()
        if line.left > 0:
            break
    forget_alias_states()


@pytest.mark.slow
async def test_a_blocking_call_within_an_asynchronous_one(cache: KeyspaceCache) -> None:
    """What an object's ``__del__`` does when the garbage collector runs in an event loop."""
    counted = await cache.aget("count")
    for number in count(1):
        with at_line(number, lambda: cache.incr("count")) as line:
            await cache.aincr("count")
        counted += 1 + (line.left <= 0)
        assert await cache.aget("count") == counted
        if line.left > 0:
            break


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # interrupts while a generator is closed
@pytest.mark.exhaustive
def test_a_loop_that_is_interrupted(cache: KeyspaceCache) -> None:
    async def use() -> list[int]:
        return await asyncio.gather(*(cache.aincr("count") for _ in range(3)))

    for number in count(1, 2):
        with at_line(number, interrupt) as line:
            try:
                asyncio.run(use())
            except Interrupted:
                pass
        counted = asyncio.run(use())
        assert len(set(counted)) == 3 and max(counted) == cache.get("count")
        if line.left > 0:
            break
    gc.collect()
