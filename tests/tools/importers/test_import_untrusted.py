"""``keyspace_import`` neither runs nor expands what visitors have put into a real Redis or memcached."""

import contextlib
import gzip
import json
import pickle
import struct
import tracemalloc
import zlib
from collections.abc import Iterator
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from django.core.cache import cache, caches

from tests.management.conftest import run
from tests.tools.importers.real_servers import servers as servers

pytestmark = pytest.mark.slow

LIMIT_BYTES = 2**20
EXPANDED_BYTES = 32 * LIMIT_BYTES
OBJECTS = {"cart": {"pear": Decimal(2)}, "none": None, "off": [False], "price": 1.5, "pair": (), "rows": ["tea"] * 500}
DJANGO_REDIS = "django_redis.cache.RedisCache"
NEW_BACKENDS = ["KeyspaceCache", "DjangoRedisCache"]


class JsonSerde:
    """Gives text the flag that other serializers give to pickles, as the example in pymemcache's manual does."""

    def serialize(self, key: bytes, value: Any) -> tuple[bytes, int]:
        if isinstance(value, str):
            return value.encode(), 1
        return json.dumps(value).encode(), 2


class Move:
    """A site with the aliases ``old``, on a real server, and ``default``.

    Attributes:
        marker: a folder that appears if :attr:`text` or :attr:`upload` is unpickled.
    """

    def __init__(self, settings: Any, folder: Path, url: str) -> None:
        self.settings = settings
        self.folder = folder
        self.url = url
        self.marker = folder / "ran"
        self.text = f"V{'long enough to be compressed' * 50}\n0cos\nmkdir\n(V{self.marker}\ntR."
        self.upload = b"\x80\x02" + self.text.encode()

    def configure(self, old: str, options: dict[str, Any], new: str = "KeyspaceCache") -> None:
        self.settings.CACHES = {
            "old": {"BACKEND": old, "LOCATION": self.url.removeprefix("memcached://"), "OPTIONS": options},
            "default": {
                "BACKEND": f"django_keyspace.backend.{new}",
                "LOCATION": self.folder / "store",
                "OPTIONS": {"value_bytes_max": LIMIT_BYTES},
            },
        }
        caches["old"].clear()

    def run(self, *flags: str) -> str:
        ran = run("keyspace_import", self.url, *flags)
        assert ran.error is None
        return ran.out + ran.err

    def run_in_little_memory(self, *flags: str) -> str:
        tracemalloc.start()
        try:
            said = self.run(*flags)
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert peak_bytes < EXPANDED_BYTES / 2
        return said


@pytest.fixture
def from_redis(servers: dict[str, int], settings: Any, tmp_path: Path) -> Move:
    if "redis-server" not in servers:
        pytest.skip("redis-server is not installed")
    pytest.importorskip("django_redis")
    return Move(settings, tmp_path, f"redis://127.0.0.1:{servers['redis-server']}/0")


@pytest.fixture
def client(from_redis: Move) -> Iterator[Any]:
    with pytest.importorskip("redis").Redis.from_url(from_redis.url) as opened:
        yield opened


@pytest.fixture(params=["pymemcache", "pymemcache, compressed", "pymemcache, protocol 0", "pylibmc"])
def from_memcached(
    request: pytest.FixtureRequest, servers: dict[str, int], settings: Any, tmp_path: Path
) -> Iterator[Move]:
    if "memcached" not in servers:
        pytest.skip("memcached is not installed")
    move = Move(settings, tmp_path, f"memcached://127.0.0.1:{servers['memcached']}")
    if request.param == "pylibmc":
        pytest.importorskip("pylibmc")
        move.configure("django.core.cache.backends.memcached.PyLibMCCache", {})
    else:
        serde = pytest.importorskip("pymemcache.serde")
        serdes = {
            "pymemcache": serde.PickleSerde(),
            "pymemcache, compressed": serde.CompressedSerde(),
            "pymemcache, protocol 0": serde.PickleSerde(0),
            "pymemcache, JSON": JsonSerde(),
        }
        move.configure("django.core.cache.backends.memcached.PyMemcacheCache", {"serde": serdes[request.param]})
    yield move
    caches["old"].close()


@pytest.mark.parametrize("flag", ["--trust-pickles", "--load-text-pickles"])
def test_only_items_that_memcached_flags_as_pickles_are_loaded(from_memcached: Move, flag: str) -> None:
    move = from_memcached
    values = OBJECTS | {"search": move.text, "upload": move.upload, "archive": zlib.compress(move.upload)}
    caches["old"].set_many(values)
    assert "Left out" not in move.run(flag)
    assert not move.marker.exists()
    assert cache.get_many(values) == values


@pytest.mark.parametrize("from_memcached", ["pymemcache, JSON"], indirect=True)
def test_a_serializer_that_gives_text_the_flag_of_pickles_needs_no_trust(from_memcached: Move) -> None:
    values = {"greeting": "hello", "wish": "Good luck.", "cart": {"pear": 2}}
    caches["old"].set_many(values | {"search": from_memcached.text})
    assert "Left out 1: pickles" in from_memcached.run()
    assert not from_memcached.marker.exists()
    assert cache.get_many(values) == values


def test_an_archive_in_memcached_stays_closed(from_memcached: Move) -> None:
    archive = gzip.compress(bytes(EXPANDED_BYTES))
    caches["old"].set("archive", archive)
    from_memcached.run_in_little_memory()
    assert cache.get("archive") == archive


@pytest.mark.parametrize("from_memcached", ["pymemcache, compressed"], indirect=True)
def test_a_compressed_item_above_the_limit_is_named(from_memcached: Move) -> None:
    caches["old"].set_many({"large": bytes(EXPANDED_BYTES), "fitting": bytes(LIMIT_BYTES)})
    said = from_memcached.run_in_little_memory()
    assert "b':1:large': The value decompresses to more than 1,048,576 bytes" in said
    assert cache.get_many(["large", "fitting"]) == {"fitting": bytes(LIMIT_BYTES)}


@pytest.mark.parametrize("new", NEW_BACKENDS)
@pytest.mark.parametrize("old", ["django.core.cache.backends.redis.RedisCache", DJANGO_REDIS])
def test_text_in_redis_never_runs(from_redis: Move, client: Any, old: str, new: str) -> None:
    move = from_redis
    move.configure(old, {}, new)
    values = OBJECTS | {"search": move.text, "upload": move.upload}
    caches["old"].set_many(values)
    for head in ("", ":1:"):
        client.set(f"{head}typed", move.text)
        client.set(f"{head}compressed", zlib.compress(move.text.encode()))
        client.set(f"{head}django.contrib.sessions.cachetyped", move.text)
        client.rpush(f"{head}list", move.text)
        client.hset(f"{head}hash", "field", move.text)
        client.sadd(f"{head}set", move.text)
        client.zadd(f"{head}zset", {move.text: 1})
    for flags in (["--dry-run"], ["--raw"], ["--strip", ":1:"], ["--values", "json"], []):
        said = move.run("--trust-pickles", "--yes", *flags)
        assert not move.marker.exists(), flags
    assert "pickles that could also be text, which --load-text-pickles loads" in said
    assert cache.get_many(values) == values


def as_compressed_text(payload: bytes) -> str:
    """Return text whose UTF-8 is a zlib stream of a binary pickle, which is padded after its end."""
    # One uncompressed block. The complement of its length, ef bf, forms a character with the first byte of the pickle.
    length = 0x4010
    for filler in range(100_000):
        content = (payload + b"%d" % filler * 50).ljust(length - 1) + b"."
        header = b"x\x01\x01" + struct.pack("<HH", length, ~length & 0xFFFF)
        with contextlib.suppress(UnicodeDecodeError):
            return (header + content + struct.pack(">I", zlib.adler32(content))).decode()
    raise AssertionError("no checksum is valid UTF-8")


def test_text_that_is_also_compressed_data_never_runs(from_redis: Move, client: Any) -> None:
    move = from_redis
    move.configure(DJANGO_REDIS, {})
    client.set(":1:typed", as_compressed_text(move.upload))
    assert "Left out 1: pickles that could also be text" in move.run("--trust-pickles")
    assert not move.marker.exists()
    move.run("--load-text-pickles")
    assert move.marker.exists()


@pytest.mark.parametrize("compressor", ["identity.IdentityCompressor", "zlib.ZlibCompressor"])
@pytest.mark.parametrize("protocol", [0, 1])
def test_old_protocols_need_the_second_flag(from_redis: Move, protocol: int, compressor: str) -> None:
    options = {"PICKLE_VERSION": protocol, "COMPRESSOR": f"django_redis.compressors.{compressor}"}
    from_redis.configure(DJANGO_REDIS, options, "DjangoRedisCache")
    values = OBJECTS | {"django.contrib.sessions.cacheabc": {"user": 7}, "search": from_redis.text}
    caches["old"].set_many(values)
    assert f"Left out {len(values)}: pickles that could also be text" in from_redis.run("--trust-pickles")
    assert cache.get_many(values) == {}
    from_redis.run("--load-text-pickles")
    assert cache.get_many(values) == values
    assert not from_redis.marker.exists()


def test_a_float_of_protocol_1_arrives_even_if_it_is_printable(from_redis: Move) -> None:
    from_redis.configure(DJANGO_REDIS, {"PICKLE_VERSION": 1})
    caches["old"].set("price", 17.2)
    from_redis.run("--load-text-pickles")
    assert cache.get("price") == 17.2


def test_an_archive_that_is_cut_short_arrives_unchanged(from_redis: Move, client: Any) -> None:
    from_redis.configure(DJANGO_REDIS, {})
    upload = zlib.compress(b"tea " * 1000)[:-4]
    client.set(":1:upload", upload)
    from_redis.run()
    assert cache.get("upload") == upload


def test_sentences_are_no_pickles(from_redis: Move, client: Any) -> None:
    from_redis.configure(DJANGO_REDIS, {})
    sentences = {"wish": "Good luck.", "word": "test.", "lines": "See you\nlater."}
    client.mset(sentences)
    assert "Left out" not in from_redis.run()
    assert cache.get_many(sentences) == sentences


@pytest.mark.parametrize("new", NEW_BACKENDS)
@pytest.mark.parametrize("library", ["zlib", "gzip", "bz2", "lzma", "lz4.frame", "compression.zstd"])
def test_an_archive_in_redis_is_not_expanded(from_redis: Move, client: Any, library: str, new: str) -> None:
    from_redis.configure(DJANGO_REDIS, {}, new)
    module = pytest.importorskip(library)
    options = {"preset": 0} if library == "lzma" else {}
    archive = module.compress(bytes(EXPANDED_BYTES), **options)
    client.set(":1:archive", archive)
    client.rpush(":1:archives", archive)
    client.set(":1:large", module.compress(pickle.dumps(bytes(EXPANDED_BYTES)), **options))
    client.set(":1:cart", module.compress(pickle.dumps(OBJECTS)))
    said = from_redis.run_in_little_memory("--trust-pickles")
    assert "b':1:large': The value decompresses to more than" in said
    assert cache.get_many(["archive", "large", "cart"]) == {"archive": archive, "cart": OBJECTS}
    assert cache.lrange("archives", 0, -1) == [archive]
