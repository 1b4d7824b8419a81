"""The records that a durable alias has inherited from a cache are reported, and can be made durable."""

import os
import re
from pathlib import Path
from typing import Any

import pytest
from django.core.cache import caches

from django_keyspace.exceptions import NoConnection
from django_keyspace.management.commands import keyspace_status
from django_keyspace.tools.records.evictable_records import EvictableRecords
from tests.management.conftest import Place, Ran, alias_at, run
from tests.support.doc_pages import read

pytestmark = pytest.mark.node


def use(settings: Any, entry: dict[str, Any], **others: Any) -> Any:
    settings.CACHES = {"default": settings.CACHES["default"], "records": entry, **others}
    return caches["records"]


def check() -> Ran:
    return run("keyspace_status", "--check", "--alias", "records")


def make_durable() -> Ran:
    (line,) = re.findall("manage.py (keyspace_make_durable.*)", read("docs/operate/storage.md"))
    return run(*line.split())


def test_every_kind_of_record_survives_clear(place: Place, settings: Any) -> None:
    cache = use(settings, alias_at(place.location, evictable=True))
    values = {"count": 7, "pickle": {1}, "large": [os.urandom(100_000)]}
    cache.set_many(values)
    cache.set("old", 1, 600, version=2)
    cache.set("tagged", 1, tags=["prices"])
    cache.hset("hash", "a", [1]), cache.sadd("set", 1), cache.zadd("zset", {"a": 1.5})
    cache.rpush("list", *range(5000)), cache.touch("list", 600)
    assert "evictable record" not in check().out and "is evictable" in str(make_durable().error)
    cache = use(settings, alias_at(place.location))
    assert check().code == 1 and "has 8 evictable records" in check().out
    assert make_durable().out == "8 records made durable.\n"
    assert "evictable record" not in check().out and make_durable().out == "0 records made durable.\n"
    cache._execute(("clear", cache._database, False))  # as an evictable alias would
    assert cache.get_many([*values, "tagged"]) == values and cache.lrange("list", 0, -1) == list(range(5000))
    assert (cache.hgetall("hash"), cache.smembers("set"), cache.zscore("zset", "a")) == ({"a": [1]}, {1}, 1.5)
    assert cache.ttl("list") and cache.ttl("old", version=2) and cache.ttl("hash") is None


@pytest.mark.parametrize("how", ["copy", "restore", "replace"])
def test_what_is_copied_into_a_durable_alias_is_durable(how: str, place: Place, tmp_path: Path, settings: Any) -> None:
    pages = alias_at(place.location, evictable=True) | {"KEY_PREFIX": "pages"}
    old = alias_at(tmp_path / "old", evictable=True)
    records = use(settings, alias_at(place.location), old=old, old_pages=old | {"KEY_PREFIX": "pages"}, pages=pages)
    values = {"count": 7, "large": [os.urandom(100_000)]}
    caches["old"].set_many(values)
    caches["old"].rpush("list", *range(5000))
    caches["old_pages"].set("page", 1)
    backup = str(tmp_path / "old.keyspace")
    assert run("keyspace_backup", "--alias", "old", "--to", backup).code == 0
    restore = ["keyspace_restore", backup, "--alias", "records", "--yes"]
    commands = {"copy": ["keyspace_copy", "old", "records"], "restore": restore, "replace": [*restore, "--replace"]}
    ran = run(*commands[how], *(["--database", "0"] if how == "replace" else []))
    assert ran.code == 0, ran.error
    caches["pages"].clear()
    assert records.get_many(values) == values and records.llen("list") == 5000
    assert not caches["pages"].has_key("page")


def test_old_keys_of_a_redis_client(tmp_path: Path, settings: Any) -> None:
    redis = {"BACKEND": "django_keyspace.backend.DjangoRedisCache"}
    use(settings, alias_at(tmp_path, evictable=True) | redis).client.get_client().incr("invoice")
    cache = use(settings, alias_at(tmp_path) | redis)
    assert "has 1 evictable record" in check().out and make_durable().code == 0
    assert cache.status()["kept_records_by_database"][0] == 1 and cache.client.get_client().get("invoice") == b"1"


@pytest.mark.parametrize("prefix", ["", "shop"])
def test_a_django_redis_cache_converts_only_the_keys_of_its_client(prefix: str, tmp_path: Path, settings: Any) -> None:
    entry = {"BACKEND": "django_keyspace.backend.DjangoRedisCache", "LOCATION": str(tmp_path), "KEY_PREFIX": prefix}
    pages = alias_at(tmp_path, evictable=True) | {"KEY_PREFIX": "pages"}
    use(settings, entry | {"OPTIONS": {"evictable": True}}).client.get_client().rpush("queue", "job")
    cache = use(settings, entry, pages=pages)
    cache.set("prices", {"pear": 3}, None)
    caches["pages"].set("page", 1)
    assert make_durable().out == "1 record made durable.\n"
    cache.clear()
    assert (cache.get("prices"), caches["pages"].get("page")) == (None, None)
    assert cache.client.get_client().llen("queue") == 1
    use(settings, entry, pages=pages | {"KEY_FUNCTION": lambda key, prefix, version: key})
    assert "'pages' is evictable and makes its own keys" in str(make_durable().error)


@pytest.mark.parametrize("prefix", ["", "pages"])
def test_a_cache_in_the_same_database_is_left_alone(prefix: str, tmp_path: Path, settings: Any) -> None:
    use(settings, alias_at(tmp_path), pages=alias_at(tmp_path, evictable=True) | {"KEY_PREFIX": prefix})
    caches["pages"].set("page", 1)
    assert "evictable record" not in check().out and make_durable().code == (not prefix)
    caches["pages"].clear()
    assert caches["pages"].get("page") is None


def test_a_record_beyond_the_end_of_the_scan(tmp_path: Path, settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    use(settings, alias_at(tmp_path, evictable=True)).set("z", 1)
    use(settings, alias_at(tmp_path)).set_many(dict.fromkeys(map(str, range(3000)), 1))
    monkeypatch.setattr(keyspace_status, "SIGNATURE_SCAN_S", -1)
    assert check().code == 0 and "may have 1 evictable record" in check().out
    use(settings, alias_at(tmp_path, evictable=True)).set("!", 1)
    use(settings, alias_at(tmp_path))
    assert check().code == 1 and "has 2 evictable records" in check().out


@pytest.mark.parametrize("races", [2, 100])
def test_concurrent_writes_are_kept(races: int, tmp_path: Path, settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    cache = use(settings, alias_at(tmp_path, evictable=True))
    cache.rpush("list", cache.incr("count", default=0))
    use(settings, alias_at(tmp_path))  # the writer is a worker that still has the old settings
    rewrite, numbers = EvictableRecords._rewrite, [1]

    def write_first(*arguments: Any) -> Any:
        if len(numbers) <= races:
            numbers.append(cache.incr("count"))
            cache.rpush("list", numbers[-1])
        return rewrite(*arguments)

    monkeypatch.setattr(EvictableRecords, "_rewrite", write_first)
    ran = make_durable()
    assert ran.out == "2 records made durable.\n" if races == 2 else "2 keys kept changing" in str(ran.error)
    assert cache.get("count") == len(numbers) and cache.lrange("list", 0, -1) == numbers


def test_it_asks_before_it_risks_evictions(tmp_path: Path, settings: Any) -> None:
    cache = use(settings, alias_at(tmp_path, evictable=True, max_bytes=8 << 20))
    for number in range(700):  # three quarters of the store, but they grow once they are stored whole
        cache.set(number, os.urandom(8300))
    cache = use(settings, alias_at(tmp_path, max_bytes=8 << 20))
    refused = make_durable()
    assert cache.count() == 700 and "raise max_bytes" in str(refused.error)
    assert "is full and evicted" in run("keyspace_make_durable", "--alias", "records", "--yes").out
    assert make_durable().out == "0 records made durable.\n"


def migrate() -> str:
    ran = run("migrate", verbosity=0)
    assert ran.code == 0, ran.error
    return ran.out


@pytest.mark.django_db(transaction=True)
def test_migrate_makes_them_durable(place: Place, settings: Any) -> None:
    cache = use(settings, alias_at(place.location, evictable=True))
    cache.set("invoice", 7, None)
    cache.set("session", "ada", 600)
    assert migrate() == ""
    cache = use(settings, alias_at(place.location))
    assert migrate() == "Made 2 records of the alias 'records' durable.\n"
    with cache.lock("deploy"):
        assert migrate() == ""
    cache._execute(("clear", cache._database, False))  # as an evictable alias would
    assert cache.get_many(["invoice", "session"]) == {"invoice": 7, "session": "ada"}
    assert cache.ttl("session")


@pytest.mark.django_db(transaction=True)
def test_migrate_leaves_a_full_store_to_the_command(tmp_path: Path, settings: Any) -> None:
    cache = use(settings, alias_at(tmp_path, evictable=True, max_bytes="2M"))
    for number in range(2000):
        cache.set(f"session:{number}", os.urandom(1000))
    session_count = cache.count()
    cache = use(settings, alias_at(tmp_path, max_bytes="2M"))
    assert "more than half full. Run manage.py keyspace_make_durable --alias records." in migrate()
    assert cache.count() == session_count


@pytest.mark.django_db(transaction=True)
def test_migrate_creates_no_store_and_outlasts_a_failing_one(
    tmp_path: Path, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*arguments: object) -> None:
        raise NoConnection("No node answers.")

    cache = use(settings, alias_at(tmp_path / "records"))
    assert (migrate(), (tmp_path / "records").exists()) == ("", False)
    cache.set("invoice", 7)
    monkeypatch.setattr(EvictableRecords, "count", fail)
    assert "could not be checked for evictable records: No node answers." in migrate()
