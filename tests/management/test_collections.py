"""The commands treat a hash, set, sorted set or list as one key."""

import pickle
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
import redis
from django.core.cache import cache, caches
from django_redis.cache import RedisCache

from django_keyspace.tools.transfer import collection_copy
from django_keyspace.tools.transfer.record_pages import Database
from tests.backend.django_redis.conftest import redis_url  # noqa: F401
from tests.management.conftest import Place, alias_at, run

pytestmark = [pytest.mark.node, pytest.mark.slow]
LARGE = 2500


def fill(target: Any, size: int = LARGE) -> None:
    target.hset("hash", mapping={number: Decimal(number) for number in range(size)})
    target.sadd("set", *range(size))
    target.zadd("zset", {f"m{number}": number / 3 for number in range(size)})
    target.rpush("list", *([number] for number in range(size)))
    target.sadd("small", "a", (1, 2))
    target.expire("small", 5000)
    target.expire("zset", 5000)


def contents(target: Any) -> list[Any]:
    expiries = {key: (left := target.ttl(key)) and round(left, -3) for key in target.keys("*")}
    members = [target.hgetall("hash"), target.smembers("set"), target.smembers("small"), target.lrange("list", 0, -1)]
    return [expiries, *members, target.zrange("zset", 0, -1, withscores=True)]


def succeed(*words: object) -> Any:
    ran = run(*words)
    assert (ran.error, ran.code) == (None, 0)
    return ran


def test_copy_merge_and_replace(place: Place, settings: Any, tmp_path: Path) -> None:
    settings.CACHES = {"default": alias_at(place.location), "source": alias_at(tmp_path / "source")}
    fill(caches["source"])
    wanted, backup = contents(caches["source"]), tmp_path / "backup"
    cache.set("set", "another type")
    cache.rpush("list", "stale")
    succeed("keyspace_copy", "source", "default", "--yes", "--keep-existing")
    assert cache.get("set") == "another type" and cache.llen("list") == 1 and cache.hlen("hash") == LARGE
    succeed("keyspace_copy", "source", "default", "--yes")
    assert contents(cache) == wanted and cache._execute(("clear", cache._database, False)) == 0

    succeed("keyspace_backup", "--alias", "default", "--to", backup)
    for flags in (["--replace"], []):
        cache.lset("list", 1200, [1201])
        cache.delete("hash")
        cache.sadd("small", "extra")
        succeed("keyspace_restore", backup, *flags, "--alias", "default", "--yes")
        assert contents(cache) == wanted
    assert not Database(place.engine.execute, 0).has_prefix(b"\xffpartial")


def test_an_interrupted_copy_keeps_the_old_collection(place: Place, settings: Any) -> None:
    def words() -> Any:
        yield from (b"%d" % number for number in range(7000))
        raise KeyboardInterrupt

    settings.CACHES = {"default": alias_at(place.location)}
    cache.rpush("list", "old")
    target = Database(place.engine.execute, 0)
    with pytest.raises(KeyboardInterrupt):
        collection_copy.CollectionWriter(target).put(b":1:list", "list", words(), 0, None)
    assert cache.lrange("list", 0, -1) == ["old"] and not target.has_prefix(b"\xff")


def test_resign(place: Place, settings: Any) -> None:
    settings.CACHES, old = {"default": alias_at(place.location)}, settings.SECRET_KEY
    fill(cache, 1200)
    wanted = contents(cache)
    settings.SECRET_KEY = "n" * 50
    assert "cannot read 2 records" in run("keyspace_resign").error
    settings.SECRET_KEY_FALLBACKS = [old]
    for flags, records in ((["--dry-run"], 2), ([], 2), ([], 0)):
        assert succeed("keyspace_resign", "--json", *flags).json == {"default": {"records": records, "unknown": 0}}
    settings.SECRET_KEY_FALLBACKS = []
    assert contents(cache) == wanted


def test_get_and_keys_show_the_first_members(place: Place, settings: Any) -> None:
    settings.CACHES = {"default": alias_at(place.location)}
    fill(cache, 200)
    assert "hash of 200 members (the first 100 are shown)" in succeed("keyspace_get", "hash").out
    assert "[[0], [1], " in succeed("keyspace_get", "list").out
    assert "pickle: not decoded" in succeed("keyspace_get", ":1:list", "--location", place.location).out
    shown = succeed("keyspace_get", "zset", "--json").json
    assert (shown["type"], shown["length"], shown["value"][3]) == ("zset", 200, ["m3", 1.0])
    assert "['a', (1, 2)]" in succeed("keyspace_keys").out


def test_import_from_redis(redis_url: str, settings: Any, tmp_path: Path) -> None:  # noqa: F811
    settings.CACHES = {"default": alias_at(tmp_path / "store")}
    with redis.Redis.from_url(redis_url) as server:
        old = RedisCache(redis_url, {})
        old.sadd("tags", "a", 1, (2, 3))
        old.hset("cart", "item", {"id": 1})
        old.zadd("scores", {"ann": 1.5, 7: float("inf")})
        server.rpush(":1:queue", *range(LARGE), '{"raw": true}')
        server.expire(":1:queue", 5000)
        server.sadd(":1:objects", pickle.dumps(Decimal(1)))
        server.xadd(":1:stream", {"a": 1})
        words = ("keyspace_import", redis_url, "--strip", ":1:")
        assert "Would import 1 record" in succeed(*words, "--dry-run").out and cache.count() == 0
        said = succeed(*words, "--trust-pickles").out
        assert "Left out 4: there already" in succeed(*words, "--trust-pickles", "--keep-existing").out
        old.client.do_close_clients()
    assert "Imported 4 records" in said and "Decimal cannot be a member" in said and "Left out 1: streams" in said
    assert cache.smembers("tags") == {"a", 1, (2, 3)} and cache.hgetall("cart") == {"item": {"id": 1}}
    assert cache.zrange("scores", 0, -1, withscores=True) == [("ann", 1.5), (7, float("inf"))]
    assert cache.lrange("queue", 0, -1) == [*range(LARGE), '{"raw": true}'] and 4000 < cache.ttl("queue") <= 5000
