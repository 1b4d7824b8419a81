"""One ``keyspace_import`` moves a site from a real Redis, which django-redis, its client and Celery share."""

import json
import pickle
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import cache, caches

from django_keyspace.backend import KeyspaceCache
from tests.management.conftest import alias_at, run
from tests.tools.importers.real_servers import servers

__all__ = ["servers"]
VALUES = {"text": "h\xe4llo", "digits": "12", "number": 7, "off": False, "list": [1, "a" * 200]}
CLIENTS = {b"user:7:name": b'"ann"', b"hits": b"41", b"blob": pickle.dumps([1]), b"\xff": b"\xfe"}
MESSAGE = json.dumps({"body": "W10=", "properties": {"delivery_info": {}, "delivery_tag": "7"}})


class Site:
    """A site whose aliases are on django-redis until :meth:`switch`."""

    def __init__(self, settings: Any, folder: Path, client: Any, url: str) -> None:
        self.settings, self.folder, self.client, self.url = settings, folder, client, url
        settings.SESSION_ENGINE = "django.contrib.sessions.backends.cache"

    def start(self, **aliases: dict[str, Any]) -> None:
        self.aliases = aliases
        old = {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": self.url}
        self.settings.CACHES = {name: old | entry for name, entry in aliases.items()}
        self.session = SessionStore()
        self.session["user"] = 7
        self.session.save()
        cache.set_many(VALUES, 600)
        cache.set("text", "second", None, version=2)
        self.client.mset(CLIENTS)
        self.client.hset("cart:7", "pear", 2)
        self.client.set(cache.make_key("token"), "abc")
        self.client.set("celery-task-meta-7", "{}")
        self.client.sadd("_kombu.binding.mail", "mail")
        self.client.lpush("mail", MESSAGE)

    def switch(self, **changes: Any) -> None:
        for name in self.aliases:
            caches[name].client.do_close_clients()
        new = {"BACKEND": "django_keyspace.backend.DjangoRedisCache", **changes}
        self.settings.CACHES = {
            name: entry | new | {"LOCATION": self.folder / name} for name, entry in self.aliases.items()
        }

    def run(self, *flags: str) -> str:
        ran = run("keyspace_import", self.url, "--trust-pickles", *flags)
        return ran.error or ran.out

    def assert_moved(self) -> None:
        assert SessionStore(self.session.session_key).get("user") == 7
        assert cache.get_many(VALUES) == VALUES and 500 < cache.ttl("text") <= 600
        assert cache.get("text", version=2) == "second"
        client = cache.client.get_client()
        assert client.mget(CLIENTS) == [*CLIENTS.values()] and client.hgetall("cart:7") == {b"pear": b"2"}
        assert client.exists("mail", "celery-task-meta-7", "_kombu.binding.mail") == 0


@pytest.fixture
def site(servers: dict[str, int], settings: Any, tmp_path: Path) -> Iterator[Site]:
    if "redis-server" not in servers:
        pytest.skip("redis-server is not installed")
    pytest.importorskip("django_redis")
    url = f"redis://127.0.0.1:{servers['redis-server']}/3"
    with pytest.importorskip("redis").Redis.from_url(url) as client:
        client.flushall()
        yield Site(settings, tmp_path, client, url)


def reversed_key(key: str, prefix: str, version: int) -> str:
    return f"{key[::-1]}/{version}"


@pytest.mark.parametrize(
    "entry",
    [
        {},
        {"KEY_PREFIX": "shop:live"},
        {"KEY_FUNCTION": reversed_key},
        {"OPTIONS": {"COMPRESSOR": "django_redis.compressors.zlib.ZlibCompressor"}},
        {"OPTIONS": {"SERIALIZER": "django_redis.serializers.json.JSONSerializer"}},
        {"OPTIONS": {"SERIALIZER": "django_redis.serializers.msgpack.MSGPackSerializer"}},
    ],
    ids=["plain", "prefix", "function", "zlib", "json", "msgpack"],
)
def test_one_run_moves_everything(site: Site, entry: dict[str, Any]) -> None:
    site.start(default=entry)
    if "KEY_FUNCTION" in entry:
        site.client.delete("blob")  # such an alias takes every pickle for its own
    else:
        cache.sadd("tags", "a", 1)
    site.switch()
    assert "Left out 3: Celery's" in site.run()
    if "KEY_FUNCTION" in entry:
        cache.client.get_client().set("blob", CLIENTS[b"blob"])
    else:
        assert cache.smembers("tags") == {"a", 1}
    site.assert_moved()
    if "SERIALIZER" not in entry.get("OPTIONS", {}):
        assert cache.client.get_client().get(cache.make_key("token")) == b"abc"


@pytest.mark.parametrize("prefix", ["", "sessions"])
@pytest.mark.parametrize("engine", [SessionStore.__module__, "django_keyspace.sessions"])
def test_sessions_go_to_their_alias(site: Site, prefix: str, engine: str) -> None:
    site.settings.SESSION_ENGINE = engine
    site.settings.SESSION_CACHE_ALIAS = "sessions"
    site.start(default={}, sessions={"KEY_PREFIX": prefix})
    site.switch()
    assert "without --alias" in site.run("--alias", "default") and caches["sessions"].keys("*") == []
    assert "Cache keys of the alias 'sessions': 1." in site.run("--yes")
    site.assert_moved()


def give_sessions_an_alias(site: Site, **entry: Any) -> None:
    """Add the alias that the README recommends."""
    durable = {"BACKEND": "django_keyspace.backend.DurableCache", "LOCATION": site.folder / "sessions"}
    site.settings.CACHES = site.settings.CACHES | {"sessions": durable | entry}
    site.settings.SESSION_ENGINE = "django_keyspace.sessions"
    site.settings.SESSION_CACHE_ALIAS = "sessions"


def slashed_key(key: str, prefix: str, version: int) -> str:
    return f"site/{version}/{key}"


@pytest.mark.parametrize(
    ("default", "sessions"),
    [
        ({"KEY_PREFIX": "shop"}, {}),
        ({"KEY_PREFIX": "shop"}, {"KEY_PREFIX": "shop"}),
        ({}, {"KEY_PREFIX": "sessions"}),
        ({"KEY_PREFIX": "shop", "VERSION": 3}, {}),
        ({"KEY_FUNCTION": slashed_key}, {}),
        ({"KEY_PREFIX": "shop"}, {"KEY_FUNCTION": slashed_key}),
        ({"KEY_PREFIX": "shop", "OPTIONS": {"SERIALIZER": "django_redis.serializers.json.JSONSerializer"}}, {}),
        ({"KEY_PREFIX": "shop", "OPTIONS": {"SERIALIZER": "django_redis.serializers.msgpack.MSGPackSerializer"}}, {}),
    ],
)
def test_sessions_move_from_the_default_cache_to_a_new_alias(
    site: Site, default: dict[str, Any], sessions: dict[str, Any]
) -> None:
    site.start(default=default)
    site.switch()
    give_sessions_an_alias(site, **sessions)
    assert "--alias" not in site.run()
    assert SessionStore(site.session.session_key).get("user") == 7
    assert caches["sessions"].ttl(site.session.cache_key) > 0
    assert caches["sessions"].status()["records"] == 1
    assert cache.get_many([*VALUES, site.session.cache_key]) == VALUES


def test_sessions_move_along_with_a_changed_key_prefix(site: Site) -> None:
    site.start(default={"KEY_PREFIX": "old"})
    site.switch(KEY_PREFIX="new")
    give_sessions_an_alias(site)
    assert "--key-prefix 'old'" in site.run("--dry-run")
    site.run("--key-prefix", "old")
    site.assert_moved()


def test_naming_the_sessions_alias_does_not_copy_the_cache_there(site: Site) -> None:
    site.start(default={"KEY_PREFIX": "shop"})
    site.switch()
    give_sessions_an_alias(site)
    site.run("--alias", "sessions")
    assert SessionStore(site.session.session_key).get("user") == 7
    assert caches["sessions"].keys("*text") == []


@pytest.mark.parametrize("head", ["blog:2:", "shop:1:"], ids=["another site", "an earlier version"])
def test_sessions_that_the_site_did_not_read_log_nobody_in(site: Site, head: str) -> None:
    site.start(default={"KEY_PREFIX": "shop", "VERSION": 2})
    cookie = "c" * 32
    site.client.set(head + SessionStore.cache_key_prefix + cookie, pickle.dumps({"user": 1}))
    site.switch()
    give_sessions_an_alias(site)
    site.run()
    assert SessionStore(site.session.session_key).get("user") == 7
    assert SessionStore(cookie).get("user") is None


@pytest.mark.parametrize("sessions", [{}, {"KEY_PREFIX": "blog"}, {"KEY_FUNCTION": slashed_key}])
def test_a_key_prefix_for_the_sessions_alias_admits_no_other_session(site: Site, sessions: dict[str, Any]) -> None:
    site.start(default={"KEY_PREFIX": "shop"})
    cookies = {"blog:1:": "a" * 32, ":1:": "b" * 32, "": "c" * 32, "site/1/": "d" * 32}
    for head, cookie in cookies.items():
        site.client.set(head + SessionStore.cache_key_prefix + cookie, pickle.dumps({"user": 1}))
    site.switch(KEY_PREFIX="shop" if "KEY_FUNCTION" in sessions else "blog")
    give_sessions_an_alias(site, **sessions)

    assert "No key of the source has the KEY_PREFIX 'typo'" in site.run("--alias", "sessions", "--key-prefix", "typo")
    assert caches["sessions"].status()["records"] == 0

    assert "Left out 4: sessions that lack the prefix" in site.run("--alias", "sessions", "--key-prefix", "shop")
    assert SessionStore(site.session.session_key).get("user") == 7
    assert [cookie for cookie in cookies.values() if SessionStore(cookie).get("user")] == []


def test_a_key_prefix_admits_no_session_of_a_longer_prefix(site: Site) -> None:
    def piped_key(key: str, prefix: str, version: int) -> str:
        return f"{prefix}|{version}|{key}"

    site.start(default={"KEY_PREFIX": "shop-blog"})
    site.switch()
    give_sessions_an_alias(site, KEY_PREFIX="shop", KEY_FUNCTION=piped_key)
    own_cookie = "a" * 32
    site.client.set(caches["sessions"].make_key(SessionStore.cache_key_prefix + own_cookie), pickle.dumps({"user": 1}))

    site.run("--alias", "sessions", "--key-prefix", "shop")
    assert SessionStore(own_cookie).get("user") == 1
    assert SessionStore(site.session.session_key).get("user") is None


def test_the_keys_of_another_alias_do_not_excuse_a_wrong_key_prefix(site: Site) -> None:
    site.start(default={"KEY_PREFIX": "shop"}, pages={"KEY_PREFIX": "pages"})
    caches["pages"].set("home", "<p>")
    site.switch()
    assert "No key of the source has the KEY_PREFIX 'typo'" in site.run("--key-prefix", "typo")


def test_an_alias_of_another_kind_is_written_only_if_named(site: Site) -> None:
    site.start(default={"KEY_PREFIX": "shop"})
    site.client.set(":1:invoice", pickle.dumps("stray"))
    site.switch()
    site.settings.CACHES = site.settings.CACHES | {"records": alias_at(site.folder / "records")}
    caches["records"].set("invoice", "mine")
    assert "--alias records" in site.run() and caches["records"].get("invoice") == "mine"
    site.assert_moved()


def test_another_key_prefix_is_moved_on_request(site: Site) -> None:
    site.start(default={"KEY_PREFIX": "old"})
    site.switch(KEY_PREFIX="new")
    assert "--key-prefix 'old'" in site.run("--dry-run")
    assert "No key of the source has the KEY_PREFIX 'typo'" in site.run("--key-prefix", "typo")
    site.client.set("new:1:text", pickle.dumps("of another site"))
    site.run("--key-prefix", "old")
    site.assert_moved()


@pytest.mark.parametrize("backend", ["DjangoRedisCache", "KeyspaceCache"])
def test_raw_keeps_the_cache_readable(site: Site, backend: str) -> None:
    site.start(default={})
    site.switch(BACKEND=f"django_keyspace.backend.{backend}")
    site.run("--raw", "--yes")
    assert SessionStore(site.session.session_key).get("user") == 7
    site.settings.SESSION_ENGINE = "django.contrib.sessions.backends.db"
    said = site.run("--raw", "--yes")
    assert cache.get_many(VALUES) == VALUES and ("instead of --raw" in said) == (backend == "KeyspaceCache")


def test_clear_deletes_the_keys_that_raw_has_imported_for_a_redis_client(site: Site) -> None:
    site.start(default={"KEY_PREFIX": "shop"})
    site.switch()
    site.run("--raw", "--yes")
    client = cache.client.get_client()
    assert client.exists("cart:7", *CLIENTS) == 1 + len(CLIENTS)
    assert cache.status()["kept_records_by_database"][0] > len(CLIENTS)
    cache.clear()
    assert client.keys() == []


def test_raw_stores_all_but_the_caches_values_for_good(site: Site) -> None:
    site.start(default={"KEY_PREFIX": "shop"})
    site.client.mset({"shop:1:price": "9.5", "shop:42:price": "7.5"})
    site.client.rpush("shop:42:log", pickle.dumps([1]))
    site.switch()
    site.run("--raw", "--yes")
    KeyspaceCache.clear(caches["default"])  # which deletes only evictable records
    client = cache.client.get_client()
    assert client.mget("shop:1:price", "shop:42:price") == [b"9.5", b"7.5"] and client.exists("mail")
    assert client.lrange("shop:42:log", 0, -1) == [pickle.dumps([1])] and cache.get("list") is None


@pytest.mark.parametrize(
    ("backend", "other"),
    [("DjangoRedisCache", "shop:42:price"), ("DjangoRedisCache", ":1:stray"), ("KeyspaceCache", "shop:1:own")],
)
def test_plain_keys_become_cache_keys(site: Site, settings: Any, backend: str, other: str) -> None:
    site.client.mset({"greeting": "hello", other: 1})
    entry = {"BACKEND": f"django_keyspace.backend.{backend}", "LOCATION": site.folder / "store", "KEY_PREFIX": "shop"}
    settings.CACHES = {"default": entry}
    assert "Imported 2 records" in site.run("--no-input") and cache.get("greeting") == "hello"


def test_a_hash_that_lists_a_cache_key_keeps_its_name(site: Site) -> None:
    site.start(default={"KEY_PREFIX": "shop"})
    hashes = {"prices": {b"shop:42:pear": b"2"}, "index": {b"shop:1:text": b"a", b"other": b"b"}}
    for name, fields in hashes.items():
        site.client.hset(name, mapping=fields)
    site.switch()
    site.run()
    assert {name: cache.client.get_client().hgetall(name) for name in hashes} == hashes


def test_a_hash_of_django_redis_6_is_converted(site: Site) -> None:
    site.start(default={"KEY_PREFIX": "shop"})
    site.client.hset("basket", mapping={"shop:1:pear": pickle.dumps([2]), "shop:1:fig": 3})
    site.switch()
    site.run()
    assert cache.hgetall("basket") == {"pear": [2], "fig": 3}


def test_what_the_site_will_not_find_is_explained(site: Site) -> None:
    site.start(default={"KEY_PREFIX": "shop"})
    site.client.set("blog:1:post", pickle.dumps([1]))
    site.switch(VERSION=5)
    said = site.run("--dry-run")
    assert "reads VERSION 5" in said and "--key-prefix 'blog'" in said
    assert "No key begins with ':1:'. Leave out --strip" in site.run("--strip", ":1:")
    assert "use --strip 'shop:1:'" in site.run("--strip", "shop:")
    site.url = site.url.replace("/3", "/0")
    assert "These databases have keys: 3." in site.run()


def test_a_second_import_says_what_it_replaces(site: Site) -> None:
    site.start(default={})
    site.switch()
    assert "Would import 13" in site.run("--dry-run") and not (site.folder / "default").exists()
    first = site.run()
    assert "Replaced" not in first and "Changed" not in first and "--non-evictable" not in first
    assert cache.incr("number") == 8 and cache.client.get_client().hincrby("cart:7", "pear") == 3
    cache.delete("off")
    misses = cache.status()["misses"]
    assert "Would replace 12 records" in site.run("--dry-run")
    assert "Would import 1 record." in site.run("--dry-run", "--keep-existing")
    assert cache.status()["misses"] == misses
    for flags in ([], ["--no-input"]):
        assert "Nothing was changed. Add --yes" in site.run(*flags)
        assert cache.get("number") == 8 and not cache.has_key("off")
    assert "Replaced" not in site.run("--keep-existing") and cache.get("number") == 8
    last = site.run("--yes").splitlines()[-1]
    assert last.startswith("Replaced 13 records") and "--keep-existing" in last
    site.assert_moved()


def test_an_import_from_a_folder_says_what_it_replaces(settings: Any, tmp_path: Path) -> None:
    settings.CACHES = {name: alias_at(tmp_path / name) for name in ("default", "old")}
    caches["old"].set_many({"invoice": 5, "order": 1})
    first = run("keyspace_import", tmp_path / "old")
    cache.delete("order")
    second = run("keyspace_import", tmp_path / "old", "--yes")
    assert "Replaced" not in first.err and second.err.splitlines()[-1].startswith("Replaced 1 record that")
    assert second.out == first.out


def test_changed_types_are_counted(site: Site) -> None:
    site.start(default={})
    cache.set_many({"long": 2**70, "pair": (1, 2), "nested": {1: "a"}, "longest": 2**63 - 1})
    cache.sadd("ids", 1, -(2**70))
    site.client.set("digits of a client", 2**70)
    site.switch(OPTIONS={"serializer": "json"})
    out = site.run()
    assert "Changed the type of 2 values" in out and "tuple became list" in out and "contents of a dict" in out, out
    site.settings.CACHES = {"default": {**site.settings.CACHES["default"], "OPTIONS": {}}}
    out = site.run("--yes")
    assert "Changed the type of 2 values" in out and ":1:long'" in out and ":1:ids'" in out, out


def test_non_evictable_records(site: Site) -> None:
    site.start(default={})
    site.switch()
    assert "--non-evictable" not in site.run("--non-evictable")
    cache.clear()
    site.assert_moved()


@pytest.mark.parametrize("flags", [[], ["--raw"]])
def test_the_client_finds_its_long_keys(site: Site, flags: list[str]) -> None:
    site.start(default={})
    site.client.set("s" * 2000, "text")
    site.client.rpush("l" * 2000, "item")
    site.switch()
    site.run(*flags)
    client = cache.client.get_client()
    assert (client.get("s" * 2000), client.lpop("l" * 2000)) == (b"text", b"item")
