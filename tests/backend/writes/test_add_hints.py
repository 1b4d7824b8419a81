"""On a node, an ``add`` that is likely to be refused reads first."""

import asyncio
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from django_keyspace.backend import DjangoRedisCache, KeyspaceCache
from django_keyspace.backend.alias_state import forget_alias_states
from django_keyspace.backend.writes import add_hints
from django_keyspace.client.remote import RemoteEngine
from django_keyspace.testing import running_cluster
from tests.node.etcd.conftest import one_server  # noqa: F401

pytestmark = pytest.mark.node


@pytest.fixture
def trips() -> list[str]:
    return []


@pytest.fixture(params=[KeyspaceCache, DjangoRedisCache])
def cache(request: pytest.FixtureRequest, lasting_node: Any, trips: list[str]) -> Iterator[KeyspaceCache]:
    """A cache whose last ``add``, of ``hits:1``, was refused."""
    cache = request.param(lasting_node.location, {"OPTIONS": {"timeout_ms": 60_000}})
    engine: RemoteEngine = cache._alias_state.engine
    cache.clear()
    cache.set("hits:1", 0)
    assert not cache.add("hits:1", 0)
    cache._send_operation = lambda name, *more: trips.append(name) or engine.execute(name, *more)
    cache._asend_operation = lambda name, *more: trips.append(name) or engine.aexecute(name, *more)
    yield cache
    forget_alias_states()


def test_a_refusal_is_one_read(cache: KeyspaceCache, trips: list[str]) -> None:
    cache.set_many({"hits:2": 0, "hits:zoe": 0})
    trips.clear()
    answers = [cache.add("hits:2", 5), asyncio.run(cache.aadd("hits:1", 5)), cache.set("hits:zoe", 5, nx=True)]
    assert (answers, trips) == ([False] * 3, ["at"] * 3)


def test_a_run_of_successes_reads_only_once(cache: KeyspaceCache, trips: list[str]) -> None:
    assert all(cache.add(f"hits:{number}", 0) for number in range(2, 7))
    assert trips == ["at", *["set"] * 5]


def test_a_page_with_a_counter_and_a_lock_takes_one_call_for_each(cache: KeyspaceCache, trips: list[str]) -> None:
    for name in ("ann", "joe", "zoe"):
        trips.clear()
        assert not cache.add("hits:1", 0) and cache.add(f"lock:{name}", 1)
    assert trips == ["at", "set"]


def test_get_or_set_writes_first_and_keeps_the_hint(cache: KeyspaceCache, trips: list[str]) -> None:
    cache.get_or_set("hits:2", trips.clear)
    assert not cache.add("hits:1", 0)
    assert trips == ["set", "at"]


def test_a_value_that_counts_as_missing_is_replaced(cache: KeyspaceCache) -> None:
    cache.set("hits:1", "old", tags="t")
    cache.invalidate_tags("t")
    assert cache.add("hits:1", "new") and cache.get("hits:1") == "new"


def test_one_of_many_callers_wins(cache: KeyspaceCache) -> None:
    with ThreadPoolExecutor(4) as pool:
        assert sum(pool.map(lambda number: cache.add(f"lock:{number // 4}", 1), range(100))) == 25


def test_the_hints_are_bounded() -> None:
    hints = add_hints.AddHints()
    for length in range(1000):
        hints.note(b"x" * length, None, True)
    assert len(hints._was_refused) <= add_hints._PATTERNS_MAX


def test_the_rate_limits_of_one_view_have_their_own_hints() -> None:
    hints = add_hints.AddHints()
    hints.note(b"rl:1f", 86_400_000, True)
    hints.note(b"rl:2e", 6_000, False)
    assert hints.expects_refusal(b"rl:3d", 86_399_000) and not hints.expects_refusal(b"rl:4c", 6_000)


def calls_of_a_second_refusal(location: str, **options: Any) -> list[tuple[Any, ...]]:
    cache, calls = KeyspaceCache(location, {"OPTIONS": {"timeout_ms": 60_000, **options}}), []
    cache.set("hits", 0)
    assert not cache.add("hits", 1)
    send, asend = cache._send_operation, cache._asend_operation
    cache._send_operation = lambda *call: calls.append(call[:2]) or send(*call)
    cache._asend_operation = lambda *call: calls.append(call[:2]) or asend(*call)
    assert not cache.add("hits", 1) and not asyncio.run(cache.aadd("hits", 1))
    return calls


@pytest.mark.parametrize("level", ["safe", "session", "dirty"])
def test_the_read_is_safe_at_any_level(lasting_node: Any, level: str) -> None:
    assert calls_of_a_second_refusal(lasting_node.location, consistency=level) == [("at", "safe")] * 2


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="needs clusters")
@pytest.mark.parametrize(("log", "first_call"), [("raft", ("at", "safe")), ("etcd", ("set", 0))])
def test_only_a_log_with_exact_expiry_is_read_first(request: pytest.FixtureRequest, log: str, first_call: Any) -> None:
    options = {"log": request.getfixturevalue("one_server").address()} if log == "etcd" else {}
    with running_cluster(1, **options) as cluster:
        assert calls_of_a_second_refusal(cluster.location)[0] == first_call
