"""``on_error="miss"``: a store that passes its probes is bypassed too, if one real call after another is slow."""

import asyncio
import contextvars
import functools
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.backend.outages import bypass
from django_keyspace.backend.outages.slow_streaks import LagMonitor, Streak
from django_keyspace.backend.per_request import running_requests, serving
from django_keyspace.client.remote import RemoteEngine
from django_keyspace.operations import CHANGES, Call
from django_keyspace.testing import RunningNode
from tests.backend.outages.networks import Network, cache_of, network, node  # noqa: F401
from tests.support.waiting import await_condition

# ruff: noqa: F811 - the fixtures
pytestmark = [pytest.mark.slow, pytest.mark.node]
TIMEOUT_S = 60


class SlowNetwork:
    """Lets chosen calls take time on a clock of its own."""

    def __init__(self, network: Network) -> None:
        self.now_s, self.slow_calls, self._network = 1000.0, 0, network

    def delay(self, is_slow: Callable[[Call], bool], seconds: float = TIMEOUT_S / 2) -> None:
        def carry(call: Call) -> bool:
            if not is_slow(call):
                return False
            self.now_s += seconds
            self.slow_calls += 1
            return seconds >= TIMEOUT_S

        self._network.hangs = carry


@pytest.fixture
def slow(network: Network, monkeypatch: pytest.MonkeyPatch) -> SlowNetwork:
    found = SlowNetwork(network)
    monkeypatch.setattr(bypass, "steady_s", lambda: found.now_s)
    monkeypatch.setattr(LagMonitor, "blames_store", lambda monitor, took_s: took_s > 0)
    monkeypatch.setattr(serving, "_unfollowed_request", None)
    return found


@pytest.fixture
def _request() -> Iterator[None]:
    running_requests._start()
    yield
    running_requests._finish()


@pytest.fixture
def cache(node: RunningNode, network: Network) -> KeyspaceCache:
    found = cache_of(node.location)
    found.set("menu", "tea")
    return found


@pytest.mark.usefixtures("_request")
@pytest.mark.parametrize("is_async", [False, True])
def test_requests_bypass_a_slow_store_for_three_timeouts(
    cache: KeyspaceCache, slow: SlowNetwork, is_async: bool, caplog: pytest.LogCaptureFixture
) -> None:
    get = (lambda key: asyncio.run(cache.aget(key))) if is_async else cache.get
    slow.delay(lambda call: True)
    assert [get("menu") for _ in range(5)] == ["tea"] * 3 + [None] * 2
    assert slow.slow_calls == 3 and caplog.text.count("is bypassed for 180 seconds") == 1
    assert contextvars.Context().run(cache.set, "task", 1)
    slow.now_s += 2 * TIMEOUT_S
    assert get("menu") is None
    slow.now_s += TIMEOUT_S
    assert get("menu") == "tea"


def test_the_request_that_creates_the_cache_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(serving, "follow_requests", functools.cache(serving.follow_requests.__wrapped__))
    monkeypatch.setattr(serving, "sandboxes", [])
    monkeypatch.setattr(serving.Outage, "serves_requests", False)
    serving._note_request()
    serving.follow_requests()
    assert serving.in_request()
    serving._note_end()
    assert not serving.in_request()


@pytest.mark.usefixtures("_request")
def test_reads_continue_while_writes_are_slow(cache: KeyspaceCache, slow: SlowNetwork) -> None:
    cache.set("price", "old")
    slow.delay(lambda call: call[0] == "set")
    assert [(cache.set("k", 1), cache.get("menu")) for _ in range(4)] == [(True, "tea")] * 3 + [(False, "tea")]
    assert not cache.set("price", "new") and cache.get("price") is None


@pytest.mark.usefixtures("_request")
def test_a_quick_answer_ends_a_streak(cache: KeyspaceCache, slow: SlowNetwork) -> None:
    slow.delay(lambda call: b":1:cold" in call)
    assert [cache.get(key) for key in ["cold", "cold", "menu"] * 5] == [None, None, "tea"] * 5
    assert slow.slow_calls == 10


@pytest.mark.usefixtures("_request")
def test_large_calls_may_be_slow(cache: KeyspaceCache, slow: SlowNetwork) -> None:
    slow.delay(lambda call: True)
    assert all("menu" in cache.list_keys() for _ in range(10))


@pytest.mark.parametrize("name", ["get", "set"])
def test_calls_that_time_out_are_skipped_although_the_probes_pass(
    cache: KeyspaceCache, slow: SlowNetwork, name: str
) -> None:
    slow.delay(lambda call: call[0] == name, TIMEOUT_S)
    for _ in range(5):
        assert not getattr(cache, name)("k", 0)
        await_condition(lambda: not cache._alias_state.pending._bypass._probers)
    assert slow.slow_calls == 2
    assert cache.has_key("menu") is (name in CHANGES)


def test_overlapping_calls_count_once() -> None:
    streak = Streak(5, range(1, 4))
    for thread in range(16):  # all wait for one failover
        streak.add(3, 100 + thread / 10, 104)
    assert not streak.pause_if_long(3, 104)
    streak.add(3, 104, 108)
    assert streak.pause_if_long(3, 108)


@pytest.mark.usefixtures("_request")
@pytest.mark.parametrize("cause", ["slow store", "blocked loop"])
def test_a_blocked_event_loop_is_not_a_slow_store(
    node: RunningNode, network: Network, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    async def answer(engine: RemoteEngine, *call: Any) -> bool:
        if cause == "blocked loop":
            asyncio.get_running_loop().call_soon(time.sleep, 0.3)
        await asyncio.sleep(0.3 if cause == "slow store" else 0)
        return True

    monkeypatch.setattr(RemoteEngine, "aexecute", answer)
    cache = cache_of(node.location, timeout_ms=300)
    if cause == "slow store":
        await_condition(lambda: not asyncio.run(cache.aset("k", 1)))
    else:
        assert all(asyncio.run(cache.aset("k", 1)) for _ in range(4))


def test_a_thread_that_only_waits_blames_the_store() -> None:
    monitor = LagMonitor(0.05, None)
    await_condition(lambda: monitor.blames_store(0.05))
    monitor.stop()
    assert not monitor.blames_store(1000)
