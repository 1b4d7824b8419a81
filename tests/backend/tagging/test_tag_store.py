"""A value with tags is stored by one operation, or by several where one cannot do it. Both ways follow the same rules."""

from collections.abc import Callable
from typing import Any

import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.backend.tagging import tag_store
from django_keyspace.exceptions import ValueTooLarge
from django_keyspace.store.records.tag_records import tag_key
from tests.support.aliases import DATABASE, KEY_PREFIX, alias_params


def spy(cache: KeyspaceCache) -> list[str]:
    """Return a list that gets the name of each operation."""
    names, send = [], cache._send_operation

    def sending(*call: Any) -> Any:
        names.append(call[0])
        return send(*call)

    cache._send_operation = sending
    return names


@pytest.fixture(params=["one operation", "several"])
def either_way(request: pytest.FixtureRequest, cache: KeyspaceCache, monkeypatch: pytest.MonkeyPatch) -> KeyspaceCache:
    if request.param == "several":
        monkeypatch.setattr(tag_store, "as_one_operation", lambda call, limit_bytes: None)
    return cache


def test_a_set_with_tags_is_one_operation(cache: KeyspaceCache) -> None:
    names = spy(cache)
    assert cache.set("k", [1], tags=["a", "b"]) and cache.add("l", 2, tags=["b", "c"])
    assert names == ["set_tagged"] * 2
    assert not cache.add("k", 3, tags="a") and not cache.set("m", 3, xx=True, tags="a")
    assert cache.get_many("klm") == {"k": [1], "l": 2}
    cache.invalidate_tags("a")
    assert not cache.set("k", 4, xx=True, tags="a")
    assert cache.add("m", 5, tags="a")
    assert cache.get_many("klm") == {"l": 2, "m": 5}


def computing(meanwhile: Callable[[], object]) -> Callable[[], str]:
    return lambda: (meanwhile(), "value")[1]


@pytest.mark.parametrize("is_known", [False, True])
@pytest.mark.parametrize(("invalidated", "expected"), [("t", None), ("other", "value")])
def test_an_invalidation_during_the_computation_keeps_the_value_out(
    either_way: KeyspaceCache, is_known: bool, invalidated: str, expected: str | None
) -> None:
    cache = either_way
    if is_known:
        cache.set("earlier", 1, tags="t")
    assert cache.get_or_set("k", computing(lambda: cache.invalidate_tags(invalidated)), tags="t") == "value"
    assert cache.get("k") == expected


def test_a_refused_value_leaves_its_tag_for_the_next_attempt(
    either_way: KeyspaceCache, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tag_store, "_ENTRIES_KEPT", 2)
    monkeypatch.setattr(tag_store, "_KEYS_PER_WRITE", 4)
    cache, others = either_way, [f"other{number}" for number in range(10)]
    for expected in (None, "value"):
        cache.set("last", 1, tags=others[-1])
        cache.invalidate_tags("unrelated")
        cache.get_or_set("k", computing(lambda: cache.invalidate_tags(*others)), tags="t")
        assert (cache.get("k"), cache.get("last")) == (expected, None)


def test_tags_count_towards_the_largest_value(location: str) -> None:
    cache = KeyspaceCache(location, alias_params(value_bytes_max=1000))
    with pytest.raises(ValueTooLarge):
        cache.set("k", b"x" * 990, tags="t")
    assert cache.get("k") is None


def test_a_write_leaves_existing_tag_records_unchanged(cache: KeyspaceCache) -> None:
    def tag_record() -> bytes:
        return cache._send_operation("get", DATABASE, tag_key(KEY_PREFIX, "known"))

    cache.set("k", 1, tags="known")
    before = tag_record()
    cache.set("k", 2, tags=["known", "new"])
    assert tag_record() == before is not None
