"""A client clears a database with non-evictable records in many requests."""

from collections.abc import Iterator
from typing import Any

import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.client.remote import remote_engine
from django_keyspace.exceptions import NoConnection
from django_keyspace.operations import Call
from django_keyspace.operations.sliced_clear import pack_slice
from django_keyspace.testing import RunningNode, running_node

pytestmark = [pytest.mark.node, pytest.mark.slow]
KEYS = 2_500


@pytest.fixture(scope="module")
def node() -> Iterator[RunningNode]:
    with running_node() as running:
        yield running


@pytest.fixture
def cache(node: RunningNode) -> KeyspaceCache:
    cache = KeyspaceCache(node.location, {"OPTIONS": {"timeout_ms": 60_000, "on_error": "raise"}})
    cache.clear(everything=True)
    cache.set_many({f"page:{number:04}": number for number in range(KEYS)})
    KeyspaceCache(node.location, {"OPTIONS": {"timeout_ms": 60_000, "evictable": False}}).set("session", "kept")
    return cache


def watch(cache: KeyspaceCache, error: Exception | None = None, slices: int = 0) -> list[Call]:
    """Return the list of the calls that a cache sends. With an error, all but the first slices fail with it."""
    calls: list[Call] = []
    send = cache._send_operation

    def note(*call: Any) -> Any:
        calls.append(call)
        if error and call[0] == "clear_slice" and len(calls) > slices:
            raise error
        return send(*call)

    cache._send_operation = note
    return calls


def test_each_slice_is_a_request(cache: KeyspaceCache) -> None:
    calls = watch(cache)
    assert cache.clear() == KEYS
    assert [name for name, *_ in calls] == ["clear_slice"] * 3 + ["clear"]
    assert cache.list_keys() == ["session"]


async def test_async_clear_counts_all_slices(cache: KeyspaceCache) -> None:
    assert await cache.aclear() == KEYS
    assert await cache.alist_keys() == ["session"]


def test_a_database_without_durable_records_is_left_to_one_atomic_clear(
    cache: KeyspaceCache, node: RunningNode
) -> None:
    cache.delete("session")
    assert remote_engine(node.location).execute("clear_slice", 0, b"") == pack_slice(0, None)
    assert cache.clear() == KEYS


def test_an_error_says_how_many_keys_are_gone(cache: KeyspaceCache) -> None:
    watch(cache, NoConnection("The node is gone. Nothing was changed."), slices=2)
    with pytest.raises(NoConnection, match=r"^The node is gone\. Keys deleted before this error: 2,000\.$"):
        cache.clear()


def test_a_retry_gets_the_first_result_and_deletes_nothing(cache: KeyspaceCache, node: RunningNode) -> None:
    engine = remote_engine(node.location)
    session = cache.status()["log_time_ms"].to_bytes(8) + b"s" * 16
    first, again = (
        engine.execute("once", session, 1, 1, is_retry, ("clear_slice", 0, b""), None) for is_retry in (False, True)
    )
    assert first == again == pack_slice(1_000, b":1:page:1000")
    assert cache.count("page:") == KEYS - 1_000


def test_a_retried_first_slice_leaves_a_database_without_durable_records_whole(
    cache: KeyspaceCache, node: RunningNode
) -> None:
    cache.delete("session")
    session = cache.status()["log_time_ms"].to_bytes(8) + b"t" * 16
    answer = remote_engine(node.location).execute("once", session, 1, 1, True, ("clear_slice", 0, b""), None)
    assert answer == pack_slice(0, None)
    assert cache.count("page:") == KEYS, "the clear that follows is atomic"
