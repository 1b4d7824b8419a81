"""The fast paths of the cache give what their general paths give, on values where the two could differ."""

import asyncio
import enum
import itertools
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from django.core.cache.backends.base import BaseCache
from django.utils.safestring import mark_safe

from django_keyspace._utils.units import INT64_MAX, INT64_MIN, checked_int64, checked_integer
from django_keyspace.backend import KeyspaceCache, durable
from django_keyspace.backend.config.options import make_config
from django_keyspace.backend.django_redis.options import translate_options
from django_keyspace.backend.values.codec import Codec, Unreadable
from django_keyspace.backend.values.read_cache import ReadCache
from django_keyspace.store.records.record import record_of
from tests.support.aliases import BOTH_KINDS
from tests.support.outcomes import outcome


class Color(str, enum.Enum):  # noqa: UP042 - its text must differ from its value
    RED = "red"


KEYS = ["k", "a b", "a\tb", "a\x7f", "é", "\ud800", "", "k" * 247, "k" * 248, "€" * 240, Color.RED, 1]
NUMBERS = [1, True, 1.0, "1", INT64_MAX, INT64_MAX + 1, INT64_MIN, INT64_MIN - 1]
OPTIONS = [
    {},
    {"compressor": "zlib", "compress_min_bytes": 100},
    {"compressor": None, "value_bytes_max": 150},
    {"signed": False},
]
VALUES = ["", "a" * 99, "a" * 100, "a" * 151, "é" * 80, "\ud800", mark_safe("a"), b"a", 1, {"a": 1}, ["a" * 120]]


def warned_outcome(function: Callable[..., object], *arguments: Any) -> tuple[str, list[str]]:
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        return outcome(function, *arguments), [warning.category.__name__ for warning in caught]


# ------------------------------------------------------------------------------------------------- arguments


@pytest.mark.parametrize("key", KEYS, ids=lambda key: ascii(key)[:12])
def test_one_key_and_many_keys_are_made_as_django_makes_them(key: Any, store_folder: Path) -> None:
    class General(KeyspaceCache):
        def make_key(self, key: Any, version: Any = None) -> str:
            return BaseCache.make_key(self, key, version)

    for params, version in itertools.product(BOTH_KINDS.values(), (None, 0, 1, "", "beta")):
        cache = KeyspaceCache(str(store_folder), params)
        single = warned_outcome(cache._key, key, version)
        if (many := cache._ordinary_keys(["other", key], version)) is not None:
            assert single == (f"returns {many[1]!r}", [])
        assert single == warned_outcome(General(str(store_folder), params)._key, key, version)


@pytest.mark.parametrize("number", NUMBERS, ids=repr)
def test_a_64_bit_integer_is_checked_as_any_integer_is(number: Any) -> None:
    assert outcome(checked_int64, "n", number) == outcome(checked_integer, "n", number, INT64_MIN, INT64_MAX)


def test_remembered_durable_options_follow_a_change() -> None:
    given = {"timeout_ms": 100}
    durable._with_default_options(given)
    given["timeout_ms"] = 200
    assert durable._with_default_options(given) == durable._with_default_options(dict(given))


def test_remembered_options_of_django_redis_follow_the_setting(settings: Any) -> None:
    given = {"timeout_ms": 100}
    translate_options("/folder", {"OPTIONS": given})
    settings.DJANGO_REDIS_IGNORE_EXCEPTIONS = True
    assert translate_options("/folder", {"OPTIONS": given}) == translate_options("/folder", {"OPTIONS": dict(given)})


# ------------------------------------------------------------------------------------------------- writes


class HasOwnTimeouts(KeyspaceCache):
    """An override of ``get_backend_timeout`` rules the fast paths of writes out."""

    def get_backend_timeout(self, timeout: Any = 300) -> float | None:
        return super().get_backend_timeout(timeout)


@pytest.mark.parametrize("delta", NUMBERS, ids=repr)
def test_incr_checks_its_delta_as_the_general_path_does(delta: Any, store_folder: Path) -> None:
    def increment(cache_class: type[KeyspaceCache]) -> str:
        cache = cache_class(str(store_folder), {})
        cache.set("n", 0)
        return outcome(cache.incr, "n", delta)

    assert increment(KeyspaceCache) == increment(HasOwnTimeouts)


def test_aset_of_text_stores_what_set_stores(store_folder: Path) -> None:
    class NeverExpires(KeyspaceCache):
        def get_backend_timeout(self, timeout: Any = 300) -> None:
            return None

    cache = NeverExpires(str(store_folder), {})
    cache.set("sync", "text", 60)
    asyncio.run(cache.aset("async", "text", 60))
    assert cache.ttl("async") == cache.ttl("sync")


# ------------------------------------------------------------------------------------------------- values


@pytest.mark.parametrize("options", OPTIONS, ids=str)
def test_many_values_are_encoded_as_each_is(options: dict[str, Any]) -> None:
    codec = Codec(make_config("/nowhere", options))
    for value in VALUES:
        assert outcome(codec.encode_many, ["a", value]) == outcome(list, map(codec.encode, ["a", value]))


@pytest.mark.parametrize("options", OPTIONS[:2], ids=str)
def test_an_own_value_is_decoded_as_a_stored_one_is(options: dict[str, Any]) -> None:
    codec = Codec(make_config("/nowhere", options))
    for encoded in map(codec.encode, VALUES):
        assert outcome(codec.decode_own, encoded) == outcome(codec.decode, record_of(encoded))


@pytest.mark.parametrize("value", ["text", b"bytes", {"a": 1}], ids=repr)
def test_no_path_decodes_a_damaged_record(value: Any) -> None:
    codec = Codec(make_config("/nowhere", {}))
    damaged = record_of(codec.encode(value))[:-1] + b"?"
    with pytest.raises(Unreadable):
        codec.decode(damaged, b"key")
    assert codec.decode_many(["key"], [damaged], [b"key"]) == {}


def test_held_values_are_decoded_as_new_ones_are() -> None:
    codec = Codec(make_config("/nowhere", {}))
    for value in [{"a": 1}, {"a": 2}, {"a": [1]}, list(range(9_000)), list(range(9_001))]:
        record = record_of(codec.encode(value))
        for _ in range(4):  # the read cache holds a value in another form after its second read
            found = codec.decode_many(["key"], [record], [b"key"])["key"]
            assert found == codec.decode(record)
            found.clear()  # a caller owns its result


def test_the_read_cache_treats_many_entries_as_it_treats_each() -> None:
    def filled() -> ReadCache:
        held = ReadCache(100_000)
        for number in range(20):
            held.offer(("owner", b"%d" % number), bytes([number]) * 1_500, b"p" * 1_500)
        return held

    at_once = filled()
    at_once.use_all([("owner", b"3"), ("owner", b"1")])
    singly = filled()
    for key in (b"3", b"1"):
        singly.use(("owner", key))
    assert list(at_once._entries) == list(singly._entries)
    assert at_once.used_bytes == singly.used_bytes
