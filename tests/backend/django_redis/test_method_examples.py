"""An example for each rule of django-redis's methods, so that the quick tests need no Redis. A real one confirms the answers."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from django_redis.cache import RedisCache
from redis.exceptions import LockError, LockNotOwnedError

from django_keyspace.backend import DjangoRedisCache

Make = Callable[..., Any]
FAR = datetime(2096, 1, 1, tzinfo=UTC)
LONG_KEY = "a:" + "t" * 1400


@pytest.fixture(params=["ours", pytest.param("django-redis", marks=pytest.mark.slow)])
def make(request: pytest.FixtureRequest) -> Make:
    """Return a function that takes the settings of an alias, and returns its cache. All share one empty database."""
    if request.param == "ours":
        folder = request.getfixturevalue("store_folder")
        return lambda **settings: DjangoRedisCache(folder, settings)
    url = request.getfixturevalue("redis_url")
    RedisCache(url, {}).clear()
    return lambda **settings: RedisCache(url, settings)


def about(seconds: float) -> Any:
    return pytest.approx(seconds, abs=130)


@pytest.mark.parametrize(
    ("call", "result", "value", "ttl"),
    [
        (lambda cache, key: cache.set(key, 2), True, 2, about(300)),
        (lambda cache, key: cache.set(key, 2, None), True, 2, None),
        (lambda cache, key: cache.set(key, 2, 0), True, None, 0),
        (lambda cache, key: cache.set(key, 2, nx=True), False, 1, about(1000)),
        (lambda cache, key: cache.set(key, 2, 0, nx=True), False, 1, about(1000)),
        (lambda cache, key: cache.set(key, 2, 5000, xx=True), True, 2, about(5000)),
        (lambda cache, key: cache.set(key, 2, version=2), True, 1, about(1000)),
        (lambda cache, key: cache.set_many({key: 2}, -1), None, None, 0),
        (lambda cache, key: cache.add(key, 2), False, 1, about(1000)),
        (lambda cache, key: cache.get_or_set(key, 2), 1, 1, about(1000)),
        (lambda cache, key: cache.incr(key, 4), 5, 5, about(1000)),
        (lambda cache, key: cache.incr(key, 0.25), 1.25, 1.25, about(1000)),
        (lambda cache, key: cache.decr(key, 3), -2, -2, about(1000)),
        (lambda cache, key: cache.touch(key), True, 1, about(300)),
        (lambda cache, key: cache.touch(key, None), True, 1, None),
        (lambda cache, key: cache.persist(key), True, 1, None),
        (lambda cache, key: cache.pttl(key) // 1000, about(1000), 1, about(1000)),
        (lambda cache, key: cache.expire(key, timedelta(hours=2)), True, 1, about(7200)),
        (lambda cache, key: cache.expire(key, 0), True, None, 0),
        (lambda cache, key: cache.pexpire(key, 4_000_000), True, 1, about(4000)),
        (lambda cache, key: cache.expire_at(key, datetime.now(UTC) + timedelta(hours=1)), True, 1, about(3600)),
        (lambda cache, key: cache.expire_at(key, 1000), True, None, 0),
        (lambda cache, key: cache.pexpire_at(key, datetime.now(UTC) + timedelta(hours=1)), True, 1, about(3600)),
        (lambda cache, key: cache.delete(key), True, None, 0),
        (lambda cache, key: cache.delete(key, prefix="other"), False, 1, about(1000)),
        (lambda cache, key: cache.delete_many([key, "missing"]), 1, None, 0),
        (lambda cache, key: cache.delete_pattern("a:*"), 1, None, 0),
        (lambda cache, key: cache.delete_pattern("a:*", version=2), 0, 1, about(1000)),
        (lambda cache, key: (cache.incr_version(key), cache.ttl(key, version=2)), (2, about(1000)), None, 0),
    ],
)
def test_a_call_on_a_key(make: Make, call: Callable[..., Any], result: Any, value: Any, ttl: Any) -> None:
    cache = make()
    for key in ("a:1", LONG_KEY):
        cache.clear()
        cache.set(key, 1, 1000)
        assert call(cache, key) == result
        assert cache.get(key) == value
        assert cache.ttl(key) == ttl


def test_calls_on_a_missing_key(make: Make) -> None:
    cache = make()
    assert not cache.set("key", 1, xx=True)
    assert not cache.touch("key")
    assert not cache.persist("key")
    assert not cache.expire("key", 60)
    assert not cache.expire_at("key", FAR)
    assert cache.pttl("key") == 0
    for method in (cache.incr, cache.decr, cache.incr_version):
        with pytest.raises(ValueError, match="not found"):
            method("key")
    assert cache.incr("key", 2, ignore_key_check=True) == 2
    assert cache.ttl("key") is None
    assert not cache.persist("key")


@pytest.mark.parametrize(
    ("pattern", "keys"),
    [
        ("a:*", ["a:1", "a:2", "a:^"]),
        ("a?b", ["a b", "a?b"]),
        (r"a\?*", ["a?b"]),
        ("a:[^1]", ["a:2", "a:^"]),
        ("a:[!1]", ["a:1"]),
        ("a:[2-1]", ["a:1", "a:2"]),
        ("?", ["7"]),
        ("??", ["é"]),  # a question mark stands for a byte
        ("a", []),
    ],
)
def test_patterns(make: Make, pattern: str, keys: list[str]) -> None:
    cache = make(KEY_PREFIX="s[1]*")
    cache.set_many(dict.fromkeys(["a:1", "a:2", "a:^", "a?b", "a b", "é", 7], 1))
    make(KEY_PREFIX="s1").set("a:1", 1)
    assert sorted(cache.keys(pattern)) == sorted(cache.iter_keys(pattern)) == keys
    assert cache.delete_pattern(pattern) == len(keys)


def test_listings_use_the_reverse_key_function(make: Make) -> None:
    cache = make(
        KEY_FUNCTION=lambda key, prefix, version: f"{version}#{prefix}#{key}",
        REVERSE_KEY_FUNCTION=lambda key: key.split("#")[2],
    )
    cache.set("a:1", 1)
    assert cache.keys("a*") == ["a:1"]


def test_only_the_holder_changes_a_lock(make: Make) -> None:
    cache = make()
    holder = cache.lock("job", timeout=1000, blocking=False)
    other = cache.lock("job", timeout=1000, blocking=False)
    assert holder.acquire(token="mine")
    assert not other.acquire()
    assert (holder.owned(), other.owned(), other.locked()) == (True, False, True)
    for change in (other.release, other.reacquire, lambda: other.extend(5)):
        with pytest.raises(LockError):
            change()
    assert holder.extend(500)
    assert cache.ttl("job") == about(1500)
    assert holder.extend(700, replace_ttl=True)
    assert cache.ttl("job") == about(700)
    assert holder.reacquire()
    assert cache.ttl("job") == about(1000)
    other.do_release("mine")
    assert not holder.locked()
    for change in (holder.reacquire, lambda: holder.extend(5), holder.release):
        with pytest.raises(LockNotOwnedError):
            change()


def test_a_lock_without_a_timeout_cannot_be_extended(make: Make) -> None:
    cache = make()
    with cache.lock("job") as lock:
        assert cache.ttl("job") is None
        for change in (lock.reacquire, lambda: lock.extend(5)):
            with pytest.raises(LockError):
                change()
    assert not cache.has_key("job")
