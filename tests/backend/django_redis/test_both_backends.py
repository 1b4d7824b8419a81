"""A subclass of this backend and another one passes ``isinstance`` tests, and uses only the store."""

import asyncio
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from django.core.cache.backends.base import BaseCache

from django_keyspace.backend import DjangoRedisCache, KeyspaceCache

if TYPE_CHECKING:
    from collections.abc import Mapping

RedisCache = pytest.importorskip("django_redis.cache").RedisCache


class AnyArguments:
    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.is_initialized = True


class OnlyParams(BaseCache):
    def __init__(self, params: dict[str, Any]) -> None:
        super().__init__(params)
        self.is_initialized = True


class SuppliesLocation:
    def __init__(self, params: dict[str, Any]) -> None:
        super().__init__("", params)
        self.is_initialized = True


class SkipsRedis(RedisCache):
    def __init__(self, params: dict[str, Any]) -> None:
        BaseCache.__init__(self, params)
        self.is_initialized = True


class ImportsOnlyForTypes(BaseCache):
    def __init__(self, params: Mapping[str, Any]) -> None:
        super().__init__(params)
        self.is_initialized = True


@pytest.mark.parametrize(
    "bases",
    [
        (AnyArguments, DjangoRedisCache, RedisCache),
        (DjangoRedisCache, AnyArguments, RedisCache),
        (DjangoRedisCache, RedisCache, OnlyParams),
        (DjangoRedisCache, OnlyParams),
        (DjangoRedisCache, SuppliesLocation, RedisCache),
        (DjangoRedisCache, SkipsRedis),
        (DjangoRedisCache, ImportsOnlyForTypes),
    ],
)
def test_every_base_is_initialized(store_folder: Path, bases: tuple[type, ...]) -> None:
    cache = type("Both", bases, {})(store_folder, {"KEY_PREFIX": "site", "OPTIONS": {"IGNORE_EXCEPTIONS": True}})
    assert cache.is_initialized and cache.set("visits", 1)
    with cache.lock("repository"):
        assert not cache.lock("repository").acquire(blocking=False)
    assert asyncio.run(cache.aincr("visits")) == KeyspaceCache(store_folder, {"KEY_PREFIX": "site"}).get("visits") == 2


def test_no_method_of_django_redis_shows_through() -> None:
    both = type("Both", (DjangoRedisCache, RedisCache), {})
    assert [name for name, own in vars(RedisCache).items() if name[0] != "_" and getattr(both, name) is own] == []
