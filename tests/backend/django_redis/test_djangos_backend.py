"""``DjangoRedisCache`` serves code that was written for Django's own ``RedisCache``."""

from __future__ import annotations

import pytest
from django.core.cache.backends.redis import RedisCache

from django_keyspace.backend import DjangoRedisCache, KeyspaceCache

pytestmark = pytest.mark.filterwarnings("ignore::django.core.cache.CacheKeyWarning")


class BothBackends(DjangoRedisCache, RedisCache):
    pass


def use(cache, key):
    """Count failures in a sorted set, as a circuit breaker does, and share a counter with the Redis client."""
    client = cache._cache.get_client()
    failures = client.pipeline().zadd(key, {"old": 1, "new": 9}).zremrangebyscore(key, 0, 5).zcard(key).execute()
    name = cache.make_and_validate_key(key)
    return [
        failures,
        cache.add(key, 1),
        cache._cache.get_client(name, write=True).incrby(name, 2),
        cache.incr(key),
        cache.touch(key, 500),
        cache.incr_version(key),
        cache.get_many([key], version=2),
        cache.delete(key, version=2),
        cache.get_or_set(key, "ada"),
    ]


@pytest.mark.parametrize("backend", [DjangoRedisCache, BothBackends])
@pytest.mark.parametrize("key", ["webhook", "token" * 300], ids=["short", "long"])
def test_results_are_those_of_djangos_backend(make_cache, redis_url, backend, key):
    theirs = RedisCache(redis_url, {})
    theirs.clear()
    assert use(make_cache(backend, OPTIONS={"evictable": True}), key) == use(theirs, key)


@pytest.mark.parametrize("backend", [DjangoRedisCache, BothBackends])
def test_both_ways_lead_to_one_client(make_cache, backend):
    cache = make_cache(backend)
    assert cache._cache.get_client() is cache.client.get_client()


def test_other_private_names_are_refused(make_cache):
    with pytest.raises(AttributeError, match=r"cache\._cache has no _serializer\. Use get_client\(\)"):
        make_cache()._cache._serializer.dumps(1)


def test_the_native_backend_has_no_such_attribute(make_cache):
    assert not hasattr(make_cache(KeyspaceCache), "_cache")


def test_code_that_takes_the_attribute_for_a_sign_of_locmem_lists_the_keys(make_cache):
    cache = make_cache()
    cache.set("a", 1)
    keys = cache._cache.keys() if hasattr(cache, "_cache") else cache.keys("*")
    assert keys == ["a"]


@pytest.mark.parametrize("backend", [DjangoRedisCache, KeyspaceCache])
def test_a_subclass_can_create_its_own_attribute_lazily(make_cache, backend):
    class Remembering(backend):
        def local(self):
            if not hasattr(self, "_cache"):
                self._cache = {}
            return self._cache

    cache = make_cache(Remembering)
    cache.local()["a"] = 1
    assert cache.local() == {"a": 1}


@pytest.mark.parametrize("backend", [DjangoRedisCache, KeyspaceCache])
@pytest.mark.parametrize("attribute", ["own", property(lambda self: "own")], ids=["value", "property"])
def test_a_mixin_keeps_its_own_attribute(make_cache, backend, attribute):
    class Mixin:
        _cache = attribute

    for bases in [(Mixin, backend), (backend, Mixin), (Mixin, backend, RedisCache)]:
        assert make_cache(type("Mixed", bases, {}))._cache == "own"


@pytest.mark.parametrize("backend", [DjangoRedisCache, KeyspaceCache])
def test_a_subclass_can_assign_its_own_attribute_before_it_calls_the_base(make_cache, backend):
    class Assigning(backend):
        def __init__(self, server, params):
            self._cache = "own"
            super().__init__(server, params)

    assert make_cache(Assigning)._cache == "own"
