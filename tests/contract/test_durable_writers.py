"""A record that an alias without eviction changes is no longer evictable, whatever it was before."""

from collections.abc import Callable
from typing import Any

import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.protocol.link import Link
from tests.contract.engines import Place

LARGE_TEXT = "".join(map(str, range(10_000)))
MANY = [f"member {number}" for number in range(2000)]


def value(stored: object) -> Callable[[KeyspaceCache], object]:
    return lambda cache: cache.set("key", stored, 3600)


CHANGES: dict[str, tuple[Callable[[Any], object], Callable[[Any], object], Callable[[Any], object], object]] = {
    "incr": (value(1), lambda face: face.incr("key"), lambda cache: cache.get("key"), 2),
    "incr_float": (value(1.5), lambda face: face.incr_float("key", 1.0), lambda cache: cache.get("key"), 2.5),
    "append": (
        value(LARGE_TEXT),
        lambda face: face.append("key", "!"),
        lambda cache: cache.get("key"),
        LARGE_TEXT + "!",
    ),
    "touch": (value([LARGE_TEXT]), lambda face: face.touch("key", 60), lambda cache: cache.get("key"), [LARGE_TEXT]),
    "rename": (value(1), lambda face: face.rename("key", "new"), lambda cache: cache.get("new"), 1),
    "hset": (
        lambda cache: cache.hset("key", "a", 1),
        lambda face: face.hset("key", "b", 2),
        lambda cache: cache.hgetall("key"),
        {"a": 1, "b": 2},
    ),
    "a pop from many pages": (
        lambda cache: cache.rpush("key", *MANY),
        lambda face: face.lpop("key"),
        lambda cache: cache.lrange("key", 0, -1),
        MANY[1:],
    ),
}


@pytest.mark.parametrize("name", CHANGES)
def test_a_changed_record_survives_clear(make_face: Any, name: str) -> None:
    store, change, read, expected = CHANGES[name]
    cache = make_face()
    store(cache)
    cache.set("untouched", 1)
    change(make_face(evictable=False))
    cache.clear()
    assert read(cache) == expected
    assert not cache.has_key("untouched")


@pytest.mark.parametrize("name", CHANGES)
@pytest.mark.parametrize("has_extra", [True, False])
def test_so_does_one_that_a_connected_alias_changes_with_or_without_the_nodes_guard(
    place: Place, monkeypatch: pytest.MonkeyPatch, name: str, has_extra: bool
) -> None:
    store, change, read, expected = CHANGES[name]
    cache = place.cache()
    records = place.cache(evictable=False)
    records.set("connected", 1)
    store(cache)
    if not has_extra:  # as in a retry, or after a failover to a node of an earlier release
        monkeypatch.setattr(Link, "knows", lambda link, extra_name: False)
    change(records)
    cache.clear()
    assert read(cache) == expected


@pytest.mark.parametrize("kind", ["batch", "atomic"])
def test_a_block_keeps_its_results_and_the_record_its_deadline(place: Place, kind: str) -> None:
    cache = place.cache()
    cache.set("key", 1, 3600)
    with getattr(place.cache(evictable=False), kind)() as block:
        total = block.incr("key")
    cache.clear()
    assert total.result == cache.get("key") == 2
    assert cache.ttl("key") == pytest.approx(3600, abs=100)


def test_a_collection_that_is_only_read_stays_evictable(place: Place) -> None:
    cache = place.cache()
    cache.sadd("source", "a")
    place.cache(evictable=False).sunionstore("copy", "source")
    cache.clear()
    assert (cache.smembers("source"), cache.smembers("copy")) == (set(), {"a"})
