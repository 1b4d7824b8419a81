"""A miss of ``get_or_set`` saves steps, and still answers as Django's ``get``, ``add`` and ``get`` would."""

import asyncio
from collections.abc import Callable
from contextvars import Context
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.exceptions import UnreadableRecord
from django_keyspace.store.records.tag_records import TAG_PREFIX
from tests.support.aliases import alias_params

GetOrSet = Callable[..., Any]
WAYS = pytest.mark.parametrize("way", [{}, {"lock": True}, {"stale_timeout": 60}], ids=["plain", "lock", "stale"])


@pytest.fixture(params=["sync", "async"])
def get_or_set(request: pytest.FixtureRequest) -> GetOrSet:
    if request.param == "sync":
        return lambda cache, *args, **kwargs: cache.get_or_set(*args, **kwargs)
    return lambda cache, *args, **kwargs: asyncio.run(cache.aget_or_set(*args, **kwargs))


def outdate(cache: KeyspaceCache, key: str = "menu") -> None:
    cache.set(key, "old", tags="dishes")
    cache.invalidate_tags("dishes")


class Unloadable:
    def __reduce__(self) -> Any:
        return int, ("not a number",)


@pytest.mark.parametrize("is_outdated", [False, True])
def test_the_result_is_a_copy_as_the_serializer_shapes_it(
    location: str, get_or_set: GetOrSet, is_outdated: bool
) -> None:
    cache = KeyspaceCache(location, alias_params(serializer="json"))
    if is_outdated:
        outdate(cache)
    assert get_or_set(cache, "menu", ("tea", "jam"), tags="dishes") == ["tea", "jam"] == cache.get("menu")


def test_a_value_that_cannot_be_read_back_is_returned_itself(cache: KeyspaceCache, get_or_set: GetOrSet) -> None:
    expired, unloadable = ["tea"], Unloadable()
    assert get_or_set(cache, "expired", expired, 0) is expired
    assert get_or_set(cache, "unloadable", unloadable) is unloadable


@WAYS
@pytest.mark.parametrize("is_outdated", [False, True])
@pytest.mark.parametrize("rival", ["none", "set", "delete", "invalidate", "outdate"])
def test_a_write_during_the_computation_counts(
    cache: KeyspaceCache, get_or_set: GetOrSet, way: dict[str, Any], is_outdated: bool, rival: str
) -> None:
    rivals = {
        "none": lambda: None,
        "set": lambda: cache.set("menu", "theirs"),
        "delete": lambda: cache.delete("menu"),
        "invalidate": lambda: cache.invalidate_tags("prices"),
        "outdate": lambda: outdate(cache),
    }

    def compute() -> str:
        Context().run(rivals[rival])  # as another request, whose tags are not this value's
        return "ours"

    if is_outdated:
        outdate(cache)
    result = get_or_set(cache, "menu", compute, tags="prices", **way)
    # Only single flight notices that a missing key was written or deleted.
    after_delete = None if way else "ours"
    left = {"none": "ours", "set": "theirs", "delete": after_delete, "invalidate": None, "outdate": after_delete}
    assert cache.get("menu") == left[rival]
    assert result == ("theirs" if rival == "set" and not way else "ours")
    assert not cache.has_key("flight:menu")


@WAYS
def test_an_unreadable_record_that_is_not_evictable_stays(
    location: str, cache: KeyspaceCache, get_or_set: GetOrSet, way: dict[str, Any]
) -> None:
    durable = KeyspaceCache(location, alias_params(serializer="json", evictable=False))
    durable.set("menu", ["only copy"])
    with pytest.raises(UnreadableRecord, match="menu"):
        get_or_set(cache, "menu", "new", **way)
    assert durable.get("menu") == ["only copy"]


@pytest.mark.parametrize("way", [{}, {"lock": True}], ids=["plain", "lock"])
@pytest.mark.parametrize("location", [pytest.param("node", marks=pytest.mark.node)], indirect=True)
def test_a_dirty_read_that_saw_no_tag_replaces_nothing(location: str, way: dict[str, Any]) -> None:
    cache = KeyspaceCache(location, alias_params(consistency="dirty"))
    cache.set("menu", "current", tags="dishes")
    send = cache._send_operation

    def lag(*call: Any) -> Any:
        if call[:2] == ("at", "dirty"):  # the check of the tag
            return [None], 0, 0, "lagging"
        return send(*call)

    cache._send_operation = lag
    assert cache.get_or_set("menu", "new", **way) == "current"


def test_refills_with_new_tags_stay_within_max_entries(store_folder: Path) -> None:
    cache = KeyspaceCache(str(store_folder), {"OPTIONS": {"MAX_ENTRIES": 10}})
    for number in range(30):
        cache.get_or_set("menu", number, tags=["dishes", f"day:{number}"])
        cache.invalidate_tags("dishes")
    tag_records, _ = cache._send_operation("count", 0, TAG_PREFIX, b"", False, True, 0)
    assert 0 < tag_records <= 10


@WAYS
def test_a_new_value_counts_for_eviction_as_one_write(
    store_folder: Path, get_or_set: GetOrSet, way: dict[str, Any]
) -> None:
    cache = KeyspaceCache(str(store_folder), {"OPTIONS": {"max_bytes": 2**20, "compressor": None}})
    for number in range(100):  # uses are counted once the store begins to fill
        cache.set(f"page:{number}", "x" * 3_000)
    for key in ("once", "twice", "twice"):
        cache.set(key, 1)
    get_or_set(cache, "refilled", 1, **way)
    usage = cache._alias_state.engine.store.handle.environment.usage
    score_of = usage.scorer(0)
    assert score_of(b":1:refilled") == score_of(b":1:once") < score_of(b":1:twice")
    assert not usage.was_read(0, b":1:refilled")


# ------------------------------------------------------------------------------------------------- subclasses


class Reversing(KeyspaceCache):
    """Stores text backwards."""

    def get(self, key: Any, default: Any = None, version: Any = None) -> Any:
        value = super().get(key, default, version)
        return value if value is default else value[::-1]

    def add(self, key: Any, value: Any, timeout: Any = 60, version: Any = None) -> bool:
        return super().add(key, value[::-1], timeout, version)


@pytest.mark.parametrize("is_outdated", [False, True])
def test_a_subclass_sees_the_value_in_both_directions(location: str, get_or_set: GetOrSet, is_outdated: bool) -> None:
    plain = KeyspaceCache(location, alias_params())
    if is_outdated:
        outdate(plain)
    assert get_or_set(Reversing(location, alias_params()), "menu", "tea") == "tea"
    assert plain.get("menu") == "aet"


def test_the_other_adds_of_a_subclass_replace_nothing(store_folder: Path, tmp_path: Path, get_or_set: GetOrSet) -> None:
    """Revisions repeat: in one write of several keys, and in another store."""
    second = KeyspaceCache(str(tmp_path / "second"), {})

    class Copying(KeyspaceCache):
        def add(self, key: Any, value: Any, timeout: Any = 60, version: Any = None) -> bool:
            is_added = super().add(key, value, timeout, version)
            assert not super().add("copy", "overwritten") and not second.add(key, "overwritten")
            return is_added

    cache = Copying(str(store_folder), {})
    with cache.atomic() as block:
        block.set("menu", Unloadable())
        block.set("copy", "kept")
    second.set("menu", "kept")
    assert cache.get_with_revision("copy") == second.get_with_revision("menu")
    assert get_or_set(cache, "menu", "new") == "new"
    second.shutdown()
