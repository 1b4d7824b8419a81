"""Every API can read what the msgpack serializer has accepted."""

from pathlib import Path
from typing import Any

import pytest

from django_keyspace.backend import DjangoRedisCache, KeyspaceCache
from django_keyspace.exceptions import CannotSerialize
from django_keyspace.kyoto import KT_MSGPACK, KyotoTycoon
from django_keyspace.store.records.record import record_of
from django_keyspace.tools.importers.values import as_msgpack
from django_keyspace.tools.output.value_display import show

SEATS = {(3, 14): "ada", "rows": [{(1, (2, "b")): [4], (): None}]}


class FrozenDict(dict[str, int]):
    def __hash__(self) -> int:  # type: ignore[override]
        return hash(frozenset(self.items()))


def nested_lists(depth: int) -> list[Any]:
    value: list[Any] = []
    for _ in range(depth):
        value = [value]
    return value


@pytest.fixture(params=["native", "django-redis"])
def cache(request: pytest.FixtureRequest, store_folder: Path) -> KeyspaceCache:
    if request.param == "native":
        return KeyspaceCache(str(store_folder), {"OPTIONS": {"serializer": "msgpack"}})
    options = {"SERIALIZER": "django_redis.serializers.msgpack.MSGPackSerializer"}
    return DjangoRedisCache(str(store_folder), {"OPTIONS": options})


def test_tuples_as_keys_come_back(cache: KeyspaceCache) -> None:
    cache.set("seats", SEATS)
    cache.rpush("jobs", SEATS, "next")
    assert cache.get("seats") == SEATS
    assert cache.lpop("jobs", 2) == [SEATS, "next"]


def test_commands_read_tuples_as_keys(cache: KeyspaceCache) -> None:
    value = cache._alias_state.codec.encode(SEATS)
    _, _, payload = value
    assert as_msgpack(payload) == SEATS
    assert show(record_of(value), now_ms=0).value == SEATS


@pytest.mark.parametrize("value", [{FrozenDict(row=3): "ada"}, nested_lists(1024)], ids=["frozen key", "deep"])
def test_a_value_that_could_not_be_loaded_is_refused(cache: KeyspaceCache, value: object) -> None:
    cache.set("seats", "old")
    with pytest.raises(CannotSerialize):
        cache.set("seats", value)
    assert cache.get("seats") == "old"


def test_kyoto_follows_the_same_rules(store_folder: Path) -> None:
    client = KyotoTycoon(str(store_folder), serializer=KT_MSGPACK)
    client.set("seats", SEATS)
    with pytest.raises(CannotSerialize):
        client.set("seats", {FrozenDict(row=3): "ada"})
    assert client.get("seats") == SEATS
