"""What the comparison with django-redis cannot show: threads, waiting, subclasses, a full store."""

import os
import pickle
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest
from django.utils.functional import lazy
from redis.exceptions import LockError, LockNotOwnedError

from django_keyspace.backend import DjangoRedisCache, KeyspaceCache
from django_keyspace.exceptions import LockLost, NotANumber, NotSupported
from django_keyspace.node.process import node_environment
from django_keyspace.testing import running_node
from tests.support.aliases import full_key
from tests.support.waiting import await_condition


def test_both_classes_share_records_and_methods(make_cache):
    switched, native = make_cache(), make_cache(KeyspaceCache)
    switched.set("a", {1: 2})
    assert native.get("a") == {1: 2}
    with native.lock("job"):
        assert switched.lock("lock:job").locked()
    with switched.batch() as batch:
        replies = [batch.set("n", 1), batch.incr("n"), batch.expire("n", 900), batch.get("n")]
    assert [reply.result for reply in replies] == [True, 2, True, 2]
    assert switched.get_or_set("b", 5, lock=True) == native.get("b") == 5
    assert switched.memoize(prefix="double")(lambda number: 2 * number)(2) == 4


def test_acquire_waits_without_a_limit(make_cache, monkeypatch):
    cache, hours = make_cache(), count(step=3600)
    monkeypatch.setattr("django_keyspace.backend.locks.monotonic", lambda: next(hours))
    assert cache.lock("job", timeout=0.2).acquire()
    assert cache.lock("job", sleep=0.01).acquire()


def test_blocking_overrides_the_default_of_a_native_lock(make_cache):
    cache = make_cache(KeyspaceCache)
    assert cache.lock("job", timeout=0.2).acquire()
    assert cache.lock("job", blocking=False, sleep=0.01).acquire(blocking=True)


@pytest.mark.parametrize("backend", [DjangoRedisCache, KeyspaceCache])
@pytest.mark.parametrize("thread_local", [True, False])
def test_thread_local(make_cache, backend, thread_local):
    lock = make_cache(backend).lock("job", thread_local=thread_local)
    lock.acquire()
    with ThreadPoolExecutor(1) as pool:
        assert isinstance(pool.submit(lock.release).exception(), LockLost) is thread_local
    assert lock.locked() is thread_local


async def test_block_errors_are_instances_of_both_libraries_classes(make_cache):
    cache = make_cache()
    with pytest.raises(LockNotOwnedError) as caught:
        async with cache.lock("job"):
            with pytest.raises(LockError), cache.lock("job", blocking_timeout=0):
                pass
            cache.delete("job")
    error = pickle.loads(pickle.dumps(caught.value))
    assert isinstance(error, LockLost) and isinstance(error, LockNotOwnedError) and error.lock_name == full_key("job")


def test_redis_py_is_not_required(tmp_path):
    program = f"""
import sys
sys.modules["redis"] = sys.modules["django_redis"] = None
from django.conf import settings
from django_keyspace.backend import DjangoRedisCache
settings.configure()
try:
    DjangoRedisCache({str(tmp_path / "cache")!r}, {{}}).lock("job").release()
except ValueError as error:
    print(type(error).__name__)
"""
    assert subprocess.check_output([sys.executable, "-c", program], env=node_environment(), text=True) == "LockLost\n"


@pytest.mark.parametrize("start", [0.5, 2**63 - 20])
def test_sums_beyond_integers_of_64_bits_are_atomic(make_cache, start):
    cache = make_cache()
    cache.set("n", start, 1000)
    with ThreadPoolExecutor(4) as pool:
        assert sorted(pool.map(cache.incr, ["n"] * 40)) == [start + step for step in range(1, 41)]
    assert 800 < cache.ttl("n") <= 1000


@pytest.mark.parametrize("delta", [1, 0.5])
def test_incr_replaces_an_unreadable_record_only_if_it_is_evictable(make_cache, settings, delta):
    cache = make_cache()
    cache.set("cached", ["page"])
    make_cache(OPTIONS={"evictable": False}).set("durable", ["order"])
    old_key, settings.SECRET_KEY = settings.SECRET_KEY, "another key"
    assert cache.incr("cached", delta, ignore_key_check=True) == delta
    with pytest.raises(NotANumber, match="cannot be loaded"):
        cache.incr("durable", delta, ignore_key_check=True)
    settings.SECRET_KEY = old_key
    assert cache.get("durable") == ["order"]


def test_subclass_isolates_its_tenant(make_cache):
    class Tenant(DjangoRedisCache):
        def make_key(self, key, version=None):
            return f"*{super().make_key(key, version)}"

    plain, tenant = make_cache(), make_cache(Tenant)
    plain.set("a", 1)
    tenant.set("b", 2)
    assert tenant.keys("*") == ["b"] and tenant.delete_pattern("?") == 1
    assert plain.keys("*") == ["a"]


def test_refusals(make_cache):
    cache = make_cache(KEY_FUNCTION=lambda key, prefix, version: key)
    cache.set("a", 1)
    with pytest.raises(NotSupported, match="REVERSE_KEY_FUNCTION"):
        cache.keys("*")
    with pytest.raises(NotSupported, match="Redis client"):
        cache.delete("a", client=object())
    with pytest.raises(AttributeError, match="has no connection_factory"):
        cache.client.connection_factory()


def test_a_full_store_keeps_a_lock_without_a_timeout(store_folder):
    cache = DjangoRedisCache(store_folder, {"OPTIONS": {"max_bytes": 2**20}})
    with cache.lock("job") as lock:
        assert all(cache.set(number, os.urandom(5000)) for number in range(1000))
        assert len(cache.keys("*")) < 500 and lock.owned()


@pytest.mark.node
def test_no_old_value_returns_after_an_ignored_outage():
    with running_node() as node:
        cache = DjangoRedisCache(node.location, {"OPTIONS": {"IGNORE_EXCEPTIONS": True}})
        cache.set_many(dict.fromkeys(["site:1", "site:2", "a", "b", "n"], 1.5))
        node.stop()
        assert {
            cache.delete_pattern("site:[^1]"),
            cache.set("a", 2),
            cache.delete_many(["b"]),
            cache.incr("n", 0.5),
        } == {None}
        node.start()
        await_condition(lambda: cache.set("back", 1))
        assert cache.get_many(["site:2", "a", "b", "n"]) == {"n": 1.5}


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [
        ("a[^1]", "-2?\\]^"),
        ("a[!1]", "-2?\\]^"),
        (r"a\?", "?"),
        (r"a\\", "\\"),
        (r"a[\]", "\\"),
        (r"a[1\]]", "1]"),
        (r"a[1\-3]", "-1"),
        (r"a[\^1]", "1^"),
        (r"\a1*", "1"),
    ],
)
def test_keyspace_cache_understands_negations_and_escapes(make_cache, pattern, expected):
    cache = make_cache(KeyspaceCache)
    cache.set_many({f"a{character}": 1 for character in "-12?\\]^"})
    assert cache.keys(pattern) == [f"a{character}" for character in expected]
    assert cache.delete_pattern(pattern) == len(expected)


@pytest.mark.parametrize("prefix", ["shop:live", 7, None, lazy(lambda: "shop", str)()])
def test_a_prefix_may_have_colons_and_need_not_be_text(make_cache, prefix):
    cache = make_cache(KEY_PREFIX=prefix)
    cache.set("cart:7", 1, tags="prices")
    assert (cache.keys("cart:*"), cache.get("cart:7")) == (["cart:7"], 1)
    cache.invalidate_tags("prices")
    assert cache.get("cart:7") is None


def test_a_version_may_be_text(make_cache):
    cache = make_cache(VERSION="2")
    cache.set("city", "Rome")
    assert (cache.incr_version("city"), cache.get("city", version=3)) == (3, "Rome")
    with pytest.raises(ValueError, match="not a plain number"):
        cache.incr_version("city", version="02")
