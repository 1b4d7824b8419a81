"""A rollback reads only the keys that were written, and still finds every change."""

from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import pytest
from django.core.cache import caches

from django_keyspace import kv  # noqa: F401 - objects are rolled back only once this is imported
from django_keyspace.operations import MODELS_BASE
from django_keyspace.store import open_store
from django_keyspace.store.writes import write_logs
from django_keyspace.testing import isolated_caches, rollback
from django_keyspace.testing.database_copy import DatabaseCopy

type Write = Callable[[Any], object]


def write_object(cache: Any, key: bytes, value: bytes) -> None:
    cache._execute(("set_many", MODELS_BASE, [(key, (1, 0, value))], None))


def write_in_block(cache: Any) -> None:
    with cache.atomic() as block:
        block.incr("counter")
        block.delete("plain")


NAMING_WRITES: dict[str, Write] = {
    "nothing": lambda cache: None,
    "set": lambda cache: cache.set("plain", "changed"),
    "new key": lambda cache: cache.add("new", 0),
    "incr": lambda cache: cache.incr("counter"),
    "delete": lambda cache: cache.delete("plain"),
    "touch": lambda cache: cache.touch("plain", 5),
    "rename": lambda cache: cache.incr_version("plain"),
    "value in pieces": lambda cache: cache.set("plain", bytes(range(256)) * 4000),
    "new tag": lambda cache: cache.set("new", 1, tags="rates"),
    "invalidation": lambda cache: cache.invalidate_tags("prices"),
    "collection": lambda cache: cache.lset("list", 500, "changed"),
    "two collections": lambda cache: cache.smove("colours", "taken", "red"),
    "block": write_in_block,
    "changed object": lambda cache: write_object(cache, b"r", b"changed"),
    "new object": lambda cache: write_object(cache, b"r2", b""),
}
OTHER_WRITES: dict[str, Write] = {
    "clear": lambda cache: cache.clear(),
    "expiry of a key": lambda cache: cache.set_expiry("plain", 5),
    "prune": lambda cache: cache._execute(("prune", MODELS_BASE, b"r")),
    "eviction": lambda cache: store_of(cache).write("evict", [(cache._database, cache._key("plain", None))]),
}


def store_of(cache: Any) -> Any:
    return open_store(cache._alias_state.config.location)


@pytest.fixture
def own_store() -> Iterator[None]:
    """Keep out the records that other test modules have left in the default store."""
    with isolated_caches():
        yield


@pytest.fixture
def cache(own_store: None) -> Any:
    cache: Any = caches["default"]
    cache.set_many({"plain": "old", "counter": 0}, None)
    cache.set("tagged", 1, tags="prices")
    cache.rpush("list", *range(1000))
    cache.sadd("colours", "red", "blue")
    write_object(cache, b"r", b"old")
    rollback.snapshot()
    return cache


@pytest.fixture
def comparisons(cache: Any) -> Iterator[mock.Mock]:
    """Notes each database whose records are all read."""
    with mock.patch.object(DatabaseCopy, "_compare_all", autospec=True, side_effect=DatabaseCopy._compare_all) as spy:
        yield spy


def require_fixture_state(cache: Any) -> None:
    assert cache.get_many(["plain", "counter", "tagged", "new"]) == {"plain": "old", "counter": 0, "tagged": 1}
    assert cache.ttl("plain") is None
    assert cache.lrange("list", 0, -1) == list(range(1000))
    assert (cache.smembers("colours"), cache.smembers("taken")) == ({"red", "blue"}, set())
    rows, _ = cache._execute(("list", MODELS_BASE, b"", b"", False, True, 10, True))
    assert [(key, record[-3:]) for key, record in rows] == [(b"r", b"old")]


@pytest.mark.parametrize("name", NAMING_WRITES)
def test_only_the_written_keys_are_read(cache: Any, comparisons: mock.Mock, name: str) -> None:
    for _ in range(2):
        with rollback.rolled_back():
            NAMING_WRITES[name](cache)
        require_fixture_state(cache)
    compared_locations = {call.args[0].config.location for call in comparisons.call_args_list}
    assert cache._alias_state.config.location not in compared_locations


@pytest.mark.parametrize("name", NAMING_WRITES | OTHER_WRITES)
def test_the_written_keys_give_the_same_copy_as_a_listing(cache: Any, name: str) -> None:
    with rollback.rolled_back():
        (NAMING_WRITES | OTHER_WRITES)[name](cache)
        config = cache._alias_state.config
        snapshot = rollback.snapshot()
        for number in (config.database, rollback.models_number(config)):
            listed = DatabaseCopy(config, number, rollback.setup_engine)
            listed.refresh()
            assert snapshot[config.location, number] == listed.records
    require_fixture_state(cache)


def test_a_commit_that_its_thread_has_not_noted_yet_is_found(cache: Any) -> None:
    with rollback.rolled_back():
        with mock.patch.object(write_logs.WriteLogs, "note"):
            write_object(cache, b"r", b"changed")
        cache.incr("counter")
    require_fixture_state(cache)


def test_a_log_that_is_not_read_stays_short(cache: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(write_logs, "_COMMITS_MAX", 3)
    with rollback.rolled_back():
        write_object(cache, b"r", b"changed")
        for _ in range(10):
            cache.incr("counter")
        assert len(store_of(cache).write_logs[MODELS_BASE]) <= 3
    require_fixture_state(cache)


def test_an_outer_rollback_undoes_what_an_inner_one_has_restored(cache: Any) -> None:
    with rollback.rolled_back():
        cache.set("tagged", 2, tags="prices")
        with rollback.rolled_back():
            cache.invalidate_tags("prices")
        assert cache.get("tagged") == 2
    require_fixture_state(cache)
