"""The keys of Redis clients are not evicted, and ``clear()`` deletes exactly those."""

import os
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.backend import DjangoRedisCache, DurableCache
from django_keyspace.backend.writes.durable_writer import make_durable_call
from django_keyspace.kyoto import KyotoTycoon
from django_keyspace.store.reads.digest import _comparable
from django_keyspace.store.records.record import REDIS_KEY, ValueType, record_of
from django_keyspace.testing import running_node

redis = pytest.importorskip("redis")


def make_cache(folder: Path, **options: Any) -> DjangoRedisCache:
    return DjangoRedisCache(folder, {"OPTIONS": {"max_bytes": "1M", "durability": "none", **options}})


@pytest.mark.parametrize(("options", "policy"), [({}, "noeviction"), ({"evictable": True}, "allkeys-lfu")])
def test_keys_stay_unless_the_alias_says_that_they_are_evictable(
    store_folder: Path, options: dict[str, bool], policy: str
) -> None:
    cache = make_cache(store_folder, **options)
    client = cache.client.get_client()
    client.rpush("mails", "welcome")
    client.setex("lock", 600, "held")
    assert client.config_get("maxmemory-policy") == {"maxmemory-policy": policy}
    assert cache.status()["kept_records_by_database"][0] == (0 if options else 2)


def test_a_client_does_not_make_a_cached_value_permanent(store_folder: Path) -> None:
    cache = make_cache(store_folder)
    client = cache.client.get_client()
    cache.set_many({"count": 1, "text": "a"})
    client.incr(":1:count")
    client.append(":1:text", "b")
    client.expire(":1:text", 600)
    assert cache.get_many(["count", "text"]) == {"count": 2, "text": "ab"}
    assert cache.status()["kept_records_by_database"][0] == 0


def test_clear_deletes_the_keys_of_redis_clients_and_no_other_durable_record(store_folder: Path) -> None:
    cache = make_cache(store_folder, max_bytes="8M")
    client = cache.client.get_client()
    records = DurableCache(store_folder, {"KEY_PREFIX": "books", "OPTIONS": {"max_bytes": "8M", "durability": "none"}})
    records.set("last", 1041)
    records.hset("totals", "pear", 2)
    KyotoTycoon(store_folder).set("invoice", "paid")
    client.hset("books:1:totals", "plum", 3)
    client.incr("books:1:last")
    kept_keys = sorted(client.keys())

    cache.set("page", "text")
    client.mset({f"many:{number}": number for number in range(1500)})
    client.incr("count")
    client.incrbyfloat("count", 0.5)
    client.append("log", "a")
    client.setrange("log", 1, "b")
    client.rpush("long", *[os.urandom(500) for _ in range(100)])
    client.lmove("long", "moved")
    client.copy("long", "copied")
    client.pipeline().sadd("set", 1).sunionstore("union", ["set"]).rename("set", "renamed").expire("log", 600).execute()
    cache.clear()
    assert sorted(client.keys()) == kept_keys


def test_members_agree_on_a_collection_whose_mark_an_earlier_release_has_dropped() -> None:
    assert _comparable(0, record_of((ValueType.LIST, REDIS_KEY, b"x"))) == record_of((ValueType.LIST, 0, b"x"))
    marked_text = record_of((ValueType.TEXT, REDIS_KEY, b"x"))
    assert _comparable(0, marked_text) == marked_text


@pytest.mark.parametrize("is_made_durable_first", [False, True])
def test_clear_spares_a_durable_text_that_was_once_compressed(
    store_folder: Path, monkeypatch: pytest.MonkeyPatch, is_made_durable_first: bool
) -> None:
    cache = make_cache(store_folder)
    records = DurableCache(store_folder, {"OPTIONS": {"max_bytes": "1M", "durability": "none"}})
    monkeypatch.setattr(cache._alias_state.codec, "_lacks_room", lambda: True)
    text = "a line of the log\n" * 2000
    cache.set("log", text, 600)
    engine = cache._alias_state.safe_engine
    record = engine.execute("get", 0, b":1:log")
    assert len(record) < len(text)
    if is_made_durable_first:
        engine.execute(*make_durable_call(0, b":1:log", record))

    records.append("log", "the end")
    cache.clear()
    assert records.get("log") == text + "the end"
    assert records.ttl("log") is not None


@pytest.mark.slow
def test_clear_deletes_the_keys_of_a_nodes_redis_port() -> None:
    with running_node(redis="127.0.0.1:0") as node, redis.Redis.from_url(node.facts["redis"], protocol=2) as client:
        client.set("limit", 10)
        client.hset("cart", "pear", 2)
        DjangoRedisCache(node.location, {}).clear()
        assert client.keys() == []
