"""A process unpacks a record once, and a node does not resend it. Neither may ever give a stale or shared value."""

import asyncio
import itertools
import pickle
import tracemalloc
from collections import OrderedDict
from decimal import Decimal
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from asgiref.sync import sync_to_async

from django_keyspace.backend import KeyspaceCache
from django_keyspace.backend.values import codec
from django_keyspace.backend.values.read_cache import ReadCache, shared_read_cache
from django_keyspace.exceptions import InvalidArgument
from django_keyspace.operations import UNCHANGED, Limits, check_call
from django_keyspace.store.records.record import HEADER_BYTES
from django_keyspace.testing import running_node
from tests.support.aliases import DATABASE, alias_params, full_key

PAGE = "<p>text</p>" * 2000
on_node = pytest.mark.parametrize("location", [pytest.param("node", marks=pytest.mark.node)], indirect=True)


@pytest.mark.parametrize("compressor", [None, "zlib"])
def test_every_read_is_current_and_a_new_object(location: str, compressor: str | None, settings: Any) -> None:
    cache, writer = (
        KeyspaceCache(location, alias_params()),
        KeyspaceCache(location, alias_params(compressor=compressor)),
    )
    for number in range(3):
        writer.set("k", [PAGE, number])
        cache.get("k").clear()
        assert cache.get("k") == asyncio.run(cache.aget("k")) == cache.get_many(["k"])["k"] == [PAGE, number]
    assert KeyspaceCache(location, alias_params(serializer="json")).get("k") is None
    old_key, settings.SECRET_KEY = settings.SECRET_KEY, "another key"
    assert cache.get("k") is None
    settings.SECRET_KEY_FALLBACKS = [old_key]
    assert cache.get("k") == [PAGE, 2]
    writer.clear()
    assert cache.get("k") is None


def reads_of(cache: KeyspaceCache, key: str) -> list[Any]:
    return [value for _ in range(3) for value in (cache.get_many([key]).get(key), cache.get(key))]


@pytest.mark.parametrize("tags", [None, "t"])
def test_a_popular_flat_dict_is_copied_and_stays_current(
    cache: KeyspaceCache, settings: Any, monkeypatch: pytest.MonkeyPatch, tags: str | None
) -> None:
    loads, loaded = pickle.loads, []
    monkeypatch.setattr(pickle, "loads", lambda payload: loaded.append(1) or loads(payload))
    for number in range(2):
        cache.set("k", row := {"id": number, "title": "é", "price": Decimal("1.50"), None: 0.5}, tags=tags)
        for _ in range(3):
            for value in reads_of(cache, "k"):
                assert value == row
                value.clear()
    assert len(loaded) == 4
    settings.SECRET_KEY = "another key"
    assert reads_of(cache, "k") == [None] * 6


_numbers = itertools.count()


def next_number() -> int:
    return next(_numbers)


class Changing:
    def __reduce__(self) -> tuple[Any, ...]:
        return next_number, ()


class Key(str):
    __slots__ = ("note",)


def test_only_what_cannot_change_is_shared_between_callers(cache: KeyspaceCache) -> None:
    cache.set_many({"list": {"a": [1]}, "tuple": {"a": ([1],)}, "key": {Key("a"): 1}, "call": {"a": Changing()}})
    cache.set("subclass", OrderedDict(a=1))
    for key, part in [("list", lambda row: row["a"]), ("tuple", lambda row: row["a"][0]), ("key", min)]:
        parts = list(map(part, reads_of(cache, key)))
        assert len(set(map(id, parts))) == 6, key
    assert len({row["a"] for row in reads_of(cache, "call")}) == 6
    assert set(map(type, reads_of(cache, "subclass"))) == {OrderedDict}


def test_decoded_dicts_count_towards_the_limit(store_folder: Path) -> None:
    cache, held = (
        KeyspaceCache(str(store_folder), {"OPTIONS": {"read_cache_bytes": 100_001}}),
        shared_read_cache(100_001),
    )
    cache.set_many({number: {f"field{n}": n + 0.5 for n in range(40)} for number in range(60)})
    tracemalloc.start()
    try:
        for _ in range(3):
            assert len(cache.get_many(range(60))) == 60
        before_bytes = tracemalloc.get_traced_memory()[0]
        assert 80_000 < held.used_bytes <= 100_001
        held.shrink(0)
        assert 50_000 < before_bytes - tracemalloc.get_traced_memory()[0] < 110_000
    finally:
        tracemalloc.stop()
    assert held.used_bytes == 0


def test_a_changed_payload_under_a_known_signature_is_refused(cache: KeyspaceCache) -> None:
    cache.set("k", [PAGE])
    assert cache.get("k") == [PAGE]
    stored_key = full_key("k").encode()
    record = cache._send_operation("get", DATABASE, stored_key)
    cache._send_operation(
        "set",
        DATABASE,
        stored_key,
        (record[0], record[1], record[HEADER_BYTES:].replace(b"text", b"evil")),
        None,
        "always",
    )
    assert cache.get("k") is None


@pytest.mark.parametrize("compressor", [None, "zlib"])
@pytest.mark.parametrize(("size", "keys"), [(10, 1000), (20_000, 50)])
@pytest.mark.slow
def test_memory_is_bounded(store_folder: Path, compressor: str | None, size: int, keys: int) -> None:
    cache = KeyspaceCache(str(store_folder), {"OPTIONS": {"read_cache_bytes": 200_000, "compressor": compressor}})
    cache.set_many({number: ["x" * size] for number in range(keys)})
    shared_read_cache(200_000).shrink(0)
    tracemalloc.start(20)
    try:
        assert all(cache.get(number % keys) for number in range(2 * keys))
        snapshot = tracemalloc.take_snapshot()
    finally:
        tracemalloc.stop()
    of_this_thread = snapshot.filter_traces([tracemalloc.Filter(True, __file__, all_frames=True)])
    held = of_this_thread.filter_traces([tracemalloc.Filter(True, "*/django_keyspace/*")]).statistics("lineno")
    assert 80_000 < sum(line.size for line in held) < 220_000, held[:3]


def test_a_popular_record_gets_into_a_full_cache_and_survives_a_scan() -> None:
    cache = ReadCache(10_000)

    def read(key: bytes) -> bool:
        is_hit = cache.payload((None, key), b"record") is not None
        if not is_hit:
            cache.offer((None, key), b"record", b"payload")
        return is_hit

    assert not any(read(b"old %d" % number) for number in range(100))
    hits = [read(b"scan %d" % number) or read(b"popular") for number in range(1000)]
    assert all(hits[100:]) and cache.used_bytes <= 10_000


@on_node
@pytest.mark.parametrize("consistency", ["safe", "dirty"])
@pytest.mark.parametrize("value", [PAGE, [PAGE]], ids=["text", "pickle"])
def test_a_node_does_not_resend_a_held_value(location: str, consistency: str, value: object) -> None:
    cache = KeyspaceCache(location, alias_params(consistency=consistency))
    cache.set("k", value)
    do, answers = cache._send_operation, []
    cache._send_operation = cache._read = lambda *call: answers.append(do(*call)) or answers[-1]
    assert [cache.get("k") for _ in range(3)] == [value] * 3
    assert len(answers[0]) > len(PAGE) and answers[1:] == [UNCHANGED] * 2
    cache.touch("k", 600)
    assert cache.get("k") == value and (answers[-1] == UNCHANGED) is (value is not PAGE), "a signature outlasts a touch"


@on_node
@pytest.mark.parametrize("is_async", [False, True])
def test_a_computation_does_not_use_a_held_value_that_only_a_lagging_node_confirms(
    location: str, is_async: bool
) -> None:
    cache = KeyspaceCache(location, alias_params(consistency="dirty"))
    cache.set("fragment", PAGE, tags="t")
    assert cache.get("fragment") == cache.get("fragment") == PAGE
    send = cache._send_operation
    read = "get", DATABASE, full_key("fragment").encode()
    old_record = send(*read)
    KeyspaceCache(location, alias_params()).invalidate_tags("t")

    def lagging_node(*call: Any) -> Any:
        if call[:3] != read:
            return send(*call)
        return old_record if call == read else UNCHANGED

    async def render() -> Any:
        return await cache.aget("fragment", "missing")

    cache._read, cache._asend_operation = lagging_node, sync_to_async(lagging_node)
    if is_async:
        page = asyncio.run(cache.aget_or_set("page", render))
    else:
        page = cache.get_or_set("page", lambda: cache.get("fragment", "missing"))
    assert page == "missing"


def test_a_conditional_read_never_enters_the_log() -> None:
    call = ("get", 0, b"k", b"held")
    check_call(call, Limits())
    for wrong in (("batch", [call]), ("atomic", [], [call]), (*call[:3], "text")):
        with pytest.raises(InvalidArgument):
            check_call(wrong, Limits())


@pytest.mark.node
@pytest.mark.exhaustive
def test_an_emptied_node_that_repeats_a_revision_gives_its_own_value(store_folder: Path) -> None:
    address = "127.0.0.1:0"
    for name in "ab":
        with running_node(listen=address) as node:
            address, cache = node.location.split("/")[2], KeyspaceCache(node.location, {})
            cache.set_many({"pickle": [PAGE, name], "text": PAGE + name}, None)
            assert (cache.get("pickle"), cache.get("text")) == ([PAGE, name], PAGE + name)
            cache.shutdown()


@pytest.mark.parametrize("tags", [[], ["shop"]], ids=["plain", "tagged"])
def test_a_joined_page_is_held_and_charged_once(store_folder: Path, tags: list[str]) -> None:
    cache, held = (
        KeyspaceCache(str(store_folder), {"OPTIONS": {"read_cache_bytes": 500_001}}),
        shared_read_cache(500_001),
    )
    for number in range(20):
        cache.set(number, [PAGE], tags=tags)
    with mock.patch.object(codec, "signing_key_index", wraps=codec.signing_key_index) as verify:
        assert all(cache.get(number % 20) == [PAGE] for number in range(60))
    assert verify.call_count == 20
    tracemalloc.start()
    try:
        assert all(cache.touch(number) and cache.get(number) for number in range(20))
        before_bytes, charged_bytes = tracemalloc.get_traced_memory()[0], held.used_bytes
        held.shrink(0)
        assert 20 * len(PAGE) < before_bytes - tracemalloc.get_traced_memory()[0] < 1.05 * charged_bytes
    finally:
        tracemalloc.stop()
    assert held.used_bytes == 0


def test_a_held_page_is_a_miss_once_its_tag_is_invalidated(cache: KeyspaceCache) -> None:
    cache.set("k", [PAGE], tags="shop")
    assert reads_of(cache, "k") == [[PAGE]] * 6
    cache.invalidate_tags("shop")
    assert reads_of(cache, "k") == [None] * 6


def test_a_shared_record_is_charged_until_its_last_entry_is_dropped() -> None:
    cache, record = ReadCache(100_000), PAGE.encode()
    cache.offer(("store", b"k"), b"stub", record)
    cache.offer(("codec", b"k"), record, memoryview(record))
    for owner in ("store", "codec"):
        assert cache.used_bytes // len(record) == 1
        cache.discard((owner, b"k"))
    assert cache.used_bytes == 0
