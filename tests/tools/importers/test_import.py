"""``keyspace_import``: imported and skipped records, resuming, and errors for bad input."""

import io
import json
import os
import pickle
import sys
import time
import zlib
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from django.core.cache import caches
from django.core.management import call_command
from django.core.management.base import CommandError

from django_keyspace.backend import KeyspaceCache
from django_keyspace.tools.importers.sources import PAGE_KEYS, SOURCES
from tests.tools.importers.servers import FakeKyoto, FakeMemcached, FakeRedis, FakeTokyo, serving

REDIS_RECORDS = {b"k:%02d" % number: (b"value %d" % number, -1) for number in range(20)} | {
    b"count": (b"-42", -1),
    b"padded": (b"007", -1),
    b"soon": (b"gone in a minute", 60_000),
    b"binary": (b"\xff\xfe", -1),
    b"a stream": (None, -1),
    b"k:\xff": (b"its key is not UTF-8", -1),
}


@pytest.fixture
def cache(store_folder: Path, settings) -> Iterator:
    settings.CACHES = {
        "default": {
            "BACKEND": "django_keyspace.backend.KeyspaceCache",
            "LOCATION": str(store_folder),
            "KEY_PREFIX": "p",
        },
        "elsewhere": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"},
    }
    yield caches["default"]


@pytest.fixture
def redis() -> Iterator:
    with serving(FakeRedis, dict(REDIS_RECORDS)) as server:
        yield server


def imported(source: str, **options) -> str:
    out, err = io.StringIO(), io.StringIO()
    call_command("keyspace_import", source, stdout=out, stderr=err, no_color=True, **options)
    return out.getvalue() + err.getvalue()


def test_strings_of_a_redis_become_values_of_the_alias(cache, redis) -> None:
    said = imported(f"redis://{redis.address}/0")
    assert "Imported 24 records." in said
    assert "Left out 1: streams and other unsupported types." in said
    assert "Left out 1: refused." in said
    assert "not UTF-8" in said
    assert cache.get("k:07") == "value 7"
    assert cache.incr("count") == -41
    assert cache.get("padded") == "007"
    assert cache.get("binary") == b"\xff\xfe"
    assert 0 < cache.ttl("soon") <= 60
    assert cache.ttl("k:07") is None


def test_raw_keys_stay_as_they_are_and_are_never_evicted(cache, redis) -> None:
    assert "Imported 25 records." in imported(f"redis://{redis.address}/0", raw=True)
    assert cache._execute(("exists", 0, b"k:\xff"))
    assert cache.get("k:07") is None
    assert cache.clear() == 0


def test_prefix_is_stripped(cache, redis) -> None:
    said = imported(f"redis://{redis.address}/0", strip="k:", key_version=3)
    assert "Left out 4: without the prefix." in said
    assert cache.get("07", version=3) == "value 7"


def test_values_as_bytes(cache, redis) -> None:
    imported(f"redis://{redis.address}/0", values="bytes")
    assert cache.get("count") == b"-42"


def test_text_only_refuses_binary_values(cache, redis) -> None:
    assert "--values bytes" in imported(f"redis://{redis.address}/0", values="text", strip="b")
    assert cache.get("inary") is None


def test_existing_keys_can_be_kept(cache, redis) -> None:
    cache.set("k:07", "mine")
    assert "Left out 1: there already." in imported(f"redis://{redis.address}/0", keep_existing=True)
    assert cache.get("k:07") == "mine"


def test_a_dry_run_writes_nothing(cache, redis, tmp_path: Path) -> None:
    mark = tmp_path / "mark"
    assert "Would import 24 records." in imported(f"redis://{redis.address}/0", dry_run=True, mark=mark)
    assert cache.keys() == []
    assert not mark.exists()


def test_import_resumes_where_it_stopped(cache, redis, tmp_path: Path) -> None:
    mark = tmp_path / "mark"
    source = f"redis://:secret@{redis.address}/0"
    redis.breaks_at = sorted(REDIS_RECORDS)[17]
    with pytest.raises(CommandError, match="it resumes"):
        imported(source, mark=mark)
    noted = json.loads(mark.read_text())
    assert noted["mark"] == "14"
    assert "secret" not in noted["source"]
    redis.breaks_at, redis.scanned = None, []
    assert "Resuming after the first 14 keys" in imported(source, mark=mark)
    assert redis.scanned[0] == 14
    assert len(cache.keys()) == 24
    assert not mark.exists()


def test_resume_mark_of_another_source_is_refused(cache, redis, tmp_path: Path) -> None:
    mark = tmp_path / "mark"
    mark.write_text(json.dumps({"source": "redis://elsewhere/0", "mark": "5", "done": 5}))
    with pytest.raises(CommandError, match="belongs to an import from redis://elsewhere/0"):
        imported(f"redis://{redis.address}/0", mark=mark)
    mark.write_text("nonsense")
    with pytest.raises(CommandError, match="is no mark of an import"):
        imported(f"redis://{redis.address}/0", mark=mark)
    assert cache.keys() == []


def test_memcached(cache) -> None:
    soon_s = int(time.monotonic()) + 10**10
    records = {b"key%04d" % number: (b"%d" % number, -1) for number in range(PAGE_KEYS + 5)}
    records |= {"käse".encode(): (b"cheese", soon_s)}
    with serving(FakeMemcached, records) as server:
        assert f"Imported {PAGE_KEYS + 6} records." in imported(f"memcached://{server.address}")
    assert cache.incr("key0009") == 10
    assert cache.get("käse") == "cheese"
    assert cache.ttl("käse") > 0


def test_memcached_import_resumes_after_a_key(cache, tmp_path: Path) -> None:
    records = {b"key%04d" % number: (b"v", -1) for number in range(PAGE_KEYS + 5)}
    mark = tmp_path / "mark"
    with serving(FakeMemcached, records) as server:
        source = f"memcached://{server.address}"
        mark.write_text(json.dumps({"source": source, "mark": b"key0499".hex(), "done": 500}))
        assert "Imported 5 records." in imported(source, mark=mark)
    assert cache.keys() == [f"key{number:04d}" for number in range(500, 505)]


@pytest.mark.parametrize(
    ("end", "words"), [(b"BUSY currently processing\r\n", "does not list its keys: BUSY"), (b"", "could not be read")]
)
def test_a_memcached_that_does_not_list_its_keys(cache, end: bytes, words: str) -> None:
    with serving(FakeMemcached, {b"k": (b"v", -1)}) as server, pytest.raises(CommandError, match=words):
        server.end = end or b"key=\r\nEND\r\n"
        imported(f"memcached://{server.address}")
    assert cache.keys() == []


def test_kyoto_tycoon(cache) -> None:
    records = {b"b": (b"x", 4_000_000_000), b"a": (b"1", 2**40 - 1), b"\t\n": (b"odd", 2**40 - 1)}
    with serving(FakeKyoto, records) as server:
        assert "Imported 3 records." in imported(f"kyoto://{server.address}/1")
        assert cache.get("a") == 1
        assert cache.ttl("a") is None
        assert cache.ttl("b") > 0
        assert cache.get("\t\n") == "odd"
        with pytest.raises(CommandError, match="refuses status of database 7: HTTP 400"):
            imported(f"kyoto://{server.address}/7")


def test_tokyo_tyrant(cache) -> None:
    records = {b"key%04d" % number: b"%d" % number for number in range(250)} | {b"large": b"x" * 5_000_000}
    with serving(FakeTokyo, records) as server:
        assert "Imported 251 records." in imported(f"tokyo://{server.address}")
    assert cache.get("key0249") == 249
    assert cache.length("large") == 5_000_000


def test_a_missing_library_is_named(cache, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "redis", None)
    with pytest.raises(CommandError, match="pip install redis"):
        imported("redis://127.0.0.1:1999")


def test_import_starts_over_after_a_redis_restart(cache, redis, tmp_path: Path) -> None:
    mark, source = tmp_path / "mark", f"redis://{redis.address}/0"
    redis.breaks_at = sorted(REDIS_RECORDS)[17]
    with pytest.raises(CommandError):
        imported(source, mark=mark)
    with pytest.raises(CommandError, match=r"with --strip '', not 'k:'"):
        imported(source, mark=mark, strip="k:")
    with pytest.raises(CommandError, match="with --key-version None, not 2"):
        imported(source, mark=mark, key_version=2)
    redis.breaks_at, redis.scanned, redis.run_id = None, [], b"second"
    assert "the import starts over" in imported(source, mark=mark)
    assert redis.scanned[0] == 0 and len(cache.keys()) == 24


@pytest.mark.parametrize(
    "error", [b"NOPERM this user has no permissions", b"MOVED 5 10.0.0.2:6379", b"LOADING in memory"]
)
def test_redis_errors_other_than_wrong_type_stop_the_import(cache, redis, error: bytes) -> None:
    redis.errors = {b"k:07": error}
    with pytest.raises(CommandError, match="could not be read"):
        imported(f"redis://{redis.address}/0")


def test_one_master_of_a_cluster(cache, redis) -> None:
    redis.masters = [7001, 7002]
    assert "one of 2 masters of a Redis Cluster" in imported(f"redis://{redis.address}/0")


def test_key_that_expires_during_the_import_does_not_become_permanent(cache) -> None:
    with serving(FakeRedis, {b"gone": (b"v", -2), b"there": (b"v", -1)}) as server:
        assert "Imported 1 record." in imported(f"redis://{server.address}/0")
    assert cache.keys() == ["there"]


def test_an_odd_key_of_memcached_does_not_end_the_import(cache) -> None:
    with serving(FakeMemcached, {b"a b": (b"v", -1), b"ok": (b"v", -1), b"x" * 260: (b"v", -1)}) as server:
        said = imported(f"memcached://{server.address}")
    assert "Imported 1 record." in said and "Left out 2: keys that this release" in said


DJANGOS = {
    b":1:off": (pickle.dumps(False), -1),
    b":1:list": (zlib.compress(pickle.dumps([1, "a"])), -1),
    b":1:old": (pickle.dumps({"a": 1}, 0), -1),
    b":1:number": (b"7", -1),
    b":1:json": (b"false", -1),
    b":1:django.contrib.sessions.cachejson": (b'{"user": "anna"}', -1),
    b":1:django.contrib.sessions.cachetext": (b"garbage", -1),
    b":1:gone": (b"cno_such_module\nThing\n.", -1),
}


def test_pickles_are_loaded_only_by_an_explicit_option(cache) -> None:
    with serving(FakeRedis, DJANGOS) as server:
        source = f"redis://{server.address}/0"
        said = imported(source, strip=":1:")
        assert "Left out 2: pickles, which --trust-pickles loads." in said and "b':1:off'" in said
        assert "Left out 1: sessions in a form that cannot be read here." in said
        rest = {"number": 7, "json": False, "django.contrib.sessions.cachejson": {"user": "anna"}}
        assert cache.get_many([key[3:].decode() for key in DJANGOS]) == rest
        said = imported(source, strip=":1:", trust_pickles=True, yes=True)
        assert "Left out 2: pickles that could also be text, which --load-text-pickles loads." in said
        assert cache.get_many(["off", "list", "old", "gone"]) == {"off": False, "list": [1, "a"]}
        said = imported(source, strip=":1:", load_text_pickles=True, yes=True)
        assert "Left out 1: pickles that cannot be loaded here." in said
        assert cache.get_many(["off", "list", "old", "gone"]) == {"off": False, "list": [1, "a"], "old": {"a": 1}}


@pytest.mark.parametrize("library", ["lz4.frame", "compression.zstd"])
def test_the_extras_lz4_and_zstd_decompress_values(cache, library: str) -> None:
    page = {"html": "<li>tea</li>" * 100}
    compressed = pytest.importorskip(library).compress(pickle.dumps(page))
    with serving(FakeRedis, {b":1:page": (compressed, -1)}) as server:
        imported(f"redis://{server.address}/0", strip=":1:", trust_pickles=True)
    assert cache.get("page") == page


def test_the_prefix_of_djangos_backends_is_found(cache, monkeypatch: pytest.MonkeyPatch) -> None:
    with serving(FakeRedis, DJANGOS) as server:
        source = f"redis://{server.address}/0"
        assert "The prefix is kept" in (said := imported(source)) and "use --key-prefix ''" in said
        assert cache.get(":1:number") == 7
        cache.clear()
        monkeypatch.setattr("sys.stdin", SimpleNamespace(isatty=lambda: True))
        for answer, keys in (("", {"number"}), ("n", {":1:number"})):
            monkeypatch.setattr("builtins.input", lambda answer=answer: answer)
            assert "Remove the prefix, so that this site finds them?" in imported(source)
            assert set(cache.keys("*number")) == keys
            cache.clear()


@pytest.mark.exhaustive
def test_evicted_records_do_not_count_as_imported(store_folder: Path, settings) -> None:
    settings.CACHES = {
        "default": {
            "BACKEND": "django_keyspace.backend.KeyspaceCache",
            "LOCATION": str(store_folder),
            "OPTIONS": {"max_bytes": 2**20},
        }
    }
    with serving(FakeRedis, {b"k%04d" % number: (b"\xff" + os.urandom(10_000), -1) for number in range(300)}) as server:
        said = imported(f"redis://{server.address}/0")
    there = len(caches["default"].keys())
    assert there < 200
    assert f"Imported {there} records." in said and f"Left out {300 - there}: evicted" in said


def test_from_another_store_of_this_package(cache, tmp_path: Path) -> None:
    other = KeyspaceCache(str(tmp_path / "other"), {"KEY_PREFIX": "p"})
    other.set("list", [1, 2], 600)
    other.shutdown()
    imported(str(tmp_path / "other"))
    assert cache.get("list") == [1, 2] and cache.ttl("list") > 0
    with pytest.raises(CommandError, match="--strip does not apply"):
        imported(str(tmp_path / "other"), strip="x")


@pytest.mark.parametrize(
    ("source", "options", "words"),
    [
        ("http://127.0.0.1:1/0", {}, "Use one of redis://"),
        ("kyoto://127.0.0.1:1999/x", {}, "must be a number.* not 'x'"),
        ("tokyo://127.0.0.1:port", {}, "invalid port"),
        ("redis://127.0.0.1:1/0", {}, "could not be read: ConnectionError"),
        ("redis://127.0.0.1:1/0", {"alias": "nowhere"}, "no alias 'nowhere' in CACHES"),
        ("redis://127.0.0.1:1/0", {"alias": "elsewhere"}, "not a KeyspaceCache"),
    ],
)
def test_bad_input(cache, source: str, options: dict, words: str) -> None:
    with pytest.raises(CommandError, match=words):
        imported(source, **options)
    assert cache.keys() == []


def test_every_source_is_documented() -> None:
    page = (Path(__file__).parents[3] / "docs" / "howto" / "switch.md").read_text()
    assert [scheme for scheme in SOURCES if f"`{scheme}://`" not in page] == []
