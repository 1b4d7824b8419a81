"""The commands list a Redis client's bytes safely, even if they pose as the cache's own items."""

import json
import tracemalloc
import zlib
from pathlib import Path
from typing import Any

import msgpack
import pytest
from django.core.cache import cache

from django_keyspace.backend.values.collection_items import item_of
from django_keyspace.store.records.record import Flag, ValueType
from tests.management.conftest import run

pytest.importorskip("redis")

EXPANDED_BYTES = 16 * 2**20


@pytest.fixture(params=["pickle", "json", "msgpack"])
def location(request: pytest.FixtureRequest, settings: Any, tmp_path: Path) -> Path:
    entry = {"BACKEND": "django_keyspace.backend.DjangoRedisCache", "LOCATION": tmp_path / "store"}
    settings.CACHES = {"default": entry | {"OPTIONS": {"serializer": request.param}}}
    return tmp_path / "store"


def compressed_item(value_type: ValueType, payload: bytes) -> bytes:
    return item_of((value_type, Flag.COMPRESSED, zlib.compress(payload)))


def nested_tuple(item: bytes, depth: int) -> bytes:
    for _ in range(depth):
        item = b"\xff\xfdt" + msgpack.packb([item])
    return item


def list_in_every_way(location: Path, items: list[bytes]) -> None:
    """Store the items in a list and a hash, and run each command that shows them."""
    client = cache.client.get_client()
    client.rpush(":1:list", *items)
    client.hset(":1:hash", mapping=dict(enumerate(items)))
    commands = [
        ["keyspace_keys"],
        ["keyspace_keys", "--csv"],
        ["keyspace_keys", "--json", "--location", location],
        ["keyspace_get", "list", "--json"],
        ["keyspace_get", ":1:hash", "--location", location],
    ]
    for words in commands:
        ran = run(*words)
        assert ran.error is None
        assert "list" in ran.out or "hash" in ran.out


@pytest.mark.slow
def test_items_are_not_expanded_without_bound(location: Path) -> None:
    text = "a" * EXPANDED_BYTES
    large = [
        compressed_item(ValueType.TEXT, text.encode()),
        compressed_item(ValueType.JSON, json.dumps(text).encode()),
        compressed_item(ValueType.MSGPACK, msgpack.packb(text)),
    ]
    deep = nested_tuple(b"a" * 100_000, 200)  # each level is decoded from a copy
    small = compressed_item(ValueType.JSON, json.dumps(text[:500_000]).encode())
    tracemalloc.start()
    try:
        for items in (large, [small] * 50, [deep]):
            list_in_every_way(location, items)
            cache.clear()
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < EXPANDED_BYTES


@pytest.mark.parametrize(
    "item",
    [
        b"\xff\xfdi" + b"f" * 5000,
        item_of((ValueType.MSGPACK, 0, b"\x91" * 1000 + b"\x01")),
    ],
    ids=["long integer", "deep list"],
)
def test_items_that_python_cannot_print_do_not_end_a_listing(location: Path, item: bytes) -> None:
    list_in_every_way(location, [item])


def test_an_unsigned_pickle_is_not_loaded(location: Path, tmp_path: Path) -> None:
    payload = f"cos\nmkdir\n(V{tmp_path / 'ran'}\ntR.".encode()
    list_in_every_way(location, [item_of((ValueType.PICKLE, 0, payload)), compressed_item(ValueType.PICKLE, payload)])
    assert not (tmp_path / "ran").exists()


def test_the_caches_own_compressed_items_are_shown(location: Path, settings: Any) -> None:
    entry = settings.CACHES["default"]
    settings.CACHES = {"default": entry | {"OPTIONS": entry["OPTIONS"] | {"compressor": "zlib"}}}
    rows = [["tea"] * 1000, {"pear": 2}]
    cache.rpush("list", *rows)
    assert run("keyspace_get", "list", "--json").json["value"] == rows
