"""``DjangoRedisCache`` takes keys beyond the store's limit. ``test_differential.py`` compares more calls with django-redis."""

import pytest
from django_redis.cache import RedisCache

from django_keyspace.backend import DjangoRedisCache, KeyspaceCache
from django_keyspace.exceptions import KeyTooLong
from tests.backend.django_redis.outcomes import outcome
from tests.support.aliases import KEY_SETTINGS

pytestmark = pytest.mark.filterwarnings("ignore::django.core.cache.CacheKeyWarning")

ONE, TWO, THREE, FOUR = (f"openid.{'t' * 1400}.{signature}" for signature in "abcd")


class TenantKeys:
    def make_key(self, key, version=None):
        return super().make_key(f"acme|{key}", version)


class TenantRedisCache(TenantKeys, DjangoRedisCache):
    pass


class TenantCache(TenantKeys, KeyspaceCache):
    pass


@pytest.fixture(params=[DjangoRedisCache, TenantRedisCache])
def cache(request, make_cache):
    return make_cache(request.param, OPTIONS={"evictable": True})


@pytest.mark.parametrize("is_async", [False, True])
def test_collections_give_the_results_of_django_redis(make_cache, redis_url, runner, is_async):
    ours = make_cache()
    theirs = RedisCache(redis_url, KEY_SETTINGS)
    theirs.clear()
    calls = [
        ("sadd", (ONE, 1, 2, 3)),
        ("sadd", (TWO, 3, 4)),
        ("smove", (ONE, TWO, 1)),
        ("sinter", (ONE, TWO)),
        ("sunionstore", (THREE, ONE, TWO)),
        ("sdiffstore", (THREE, THREE, ONE)),
        ("smembers", (THREE,)),
        ("sinterstore", (THREE, ONE, TWO)),
        ("incr_version", (FOUR,)),
        ("delete_many", ([ONE, TWO, FOUR],)),
        ("hset", (ONE, "field", 1)),
        ("hlen", (ONE,)),
        ("zadd", (TWO, {"ada": 2, "bob": 1})),
        ("zrange", (TWO, 0, -1)),
    ]
    for call in calls:
        assert outcome(ours, *call, runner=runner if is_async else None) == outcome(theirs, *call), call[0]


def test_the_redis_client_finds_the_same_record(cache):
    client = cache.client.get_client()
    name = cache.client.make_key(ONE)
    assert name == cache.make_key(ONE)
    cache.set(ONE, 1)
    assert client.incr(name) == cache.get(ONE) == 2
    assert client.get(cache.make_key(TWO)) is None


def test_a_listed_name_works_as_a_key_and_as_a_pattern(cache):
    cache.set_many({ONE: 1, TWO: 2})
    names = cache.keys("openid.*")
    assert sorted(cache.get_many(names).values()) == [1, 2]
    assert cache.delete_pattern(names[0]) == 1
    assert cache.keys("*") == names[1:]


def test_a_whole_key_works_as_a_pattern(cache):
    cache.set_many({ONE: 1, TWO: 2})
    assert cache.keys(ONE) == list(cache.iter_keys(ONE)) == [ONE]
    assert cache.delete_pattern(ONE) == 1
    assert cache.get_many([ONE, TWO]) == {TWO: 2}


@pytest.mark.parametrize("pattern", [f"{ONE}*", f"*{ONE}", f"{ONE[:-1]}?"], ids=["end", "start", "one"])
def test_a_long_pattern_with_wildcards_is_refused(cache, pattern):
    cache.set(ONE, 1)
    with pytest.raises(KeyTooLong, match="Use a shorter pattern, or the whole key"):
        cache.delete_pattern(pattern)
    assert cache.get(ONE) == 1


def test_a_long_key_bounds_a_listing(cache):
    cache.set_many({"a": 0, ONE: 1, "z": 2})
    assert cache.list_keys(start_key=ONE, skip=True) == ["z"]
    assert [value for _, value in cache.iter_from(ONE)] == [1, 2]
    assert cache.get_range("a", ONE) == {"a": 0}


def test_the_methods_that_redis_backends_lack(cache):
    assert cache.get_or_set(ONE, lambda: "ada", lock=True, tags="people") == "ada"
    assert cache.tags_of(ONE) == ["people"]
    cache.invalidate_tags("people")
    with cache.atomic() as block:
        block.require_absent(TWO)
        block.set(TWO, "b")
    with cache.batch() as batch:
        batch.append(TWO, "o")
    assert cache.cas(TWO, "bo", "bob")
    assert cache.rename(TWO, THREE)
    cache.rpush(TWO, "job")
    assert cache.lmove(TWO, FOUR) == "job"
    assert cache.get_many([ONE, TWO, THREE]) == {THREE: "bob"}
    assert cache.pop(THREE) == "bob"


@pytest.mark.parametrize("backend", [KeyspaceCache, TenantCache])
@pytest.mark.parametrize("method", ["set", "sadd"])
def test_the_native_backend_keeps_its_limit_and_names_this_one(make_cache, backend, method):
    with pytest.raises(KeyTooLong, match="DjangoRedisCache accepts longer keys"):
        getattr(make_cache(backend), method)(ONE, 1)
