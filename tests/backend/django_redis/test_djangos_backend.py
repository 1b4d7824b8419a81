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


def test_both_ways_lead_to_one_client(make_cache):
    cache = make_cache()
    assert cache._cache.get_client() is cache.client.get_client()


def test_other_private_names_are_refused(make_cache):
    with pytest.raises(AttributeError, match=r"cache\._cache has no _serializer\. Use get_client\(\)"):
        make_cache()._cache._serializer.dumps(1)


def test_the_native_backend_names_this_one(make_cache):
    with pytest.raises(AttributeError, match="DjangoRedisCache"):
        make_cache(KeyspaceCache)._cache.get_client()
