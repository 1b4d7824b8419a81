"""The ``redis.Redis`` that ``DjangoRedisCache`` hands out."""

import pickle
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import redis
from django.core.cache import caches
from django.test import override_settings
from django_redis import get_redis_connection

from django_keyspace.backend import DjangoRedisCache, KeyspaceCache
from django_keyspace.backend.django_redis import connection
from django_keyspace.exceptions import NotSupported


@pytest.fixture
def cache(make_cache):
    return make_cache()


@pytest.fixture
def client(cache):
    return cache.client.get_client()


def test_get_redis_connection(store_folder):
    alias = {"BACKEND": "django_keyspace.backend.DjangoRedisCache", "LOCATION": store_folder}
    with override_settings(CACHES={"default": alias}), ThreadPoolExecutor(1) as pool:
        client = get_redis_connection()
        assert type(client) is redis.Redis and client.ping()
        assert pool.submit(get_redis_connection).result() is client
        assert client.info()["redis_mode"] == "standalone"


def test_each_command_of_a_pipeline_has_its_own_result(client):
    pipeline = client.pipeline(transaction=False)
    pipeline.set("a", "x").set("", 1).rename("none", "b").set("b", 2).get("a").get("b").incr("a").incr("b")
    results = pipeline.execute(raise_on_error=False)
    error = redis.ResponseError
    assert [error if isinstance(one, error) else one for one in results] == [
        True,
        error,
        error,
        True,
        b"x",
        b"2",
        error,
        3,
    ]


def test_transactions_retry_after_a_conflict(client):
    def double(pipeline):
        number = int(pipeline.get("n"))
        pipeline.multi()
        pipeline.set("n", number * 2)

    client.set("n", 1)
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda _: client.transaction(double, "n"), range(20)))
    assert client.get("n") == b"%d" % 2**20


def test_locks_and_scripts(client):
    with client.lock("job", timeout=30) as lock:
        assert not client.lock("job").acquire(blocking=False)
        assert lock.extend(30) and client.ttl("job") > 30
    assert not client.exists("job")
    assert client.register_script("return redis.call('INCRBY', KEYS[1], ARGV[1])")(["n"], [4]) == 4


def test_pubsub_is_refused(client):
    with pytest.raises(redis.ResponseError, match="pub/sub is not supported"):
        client.pubsub().subscribe("news")
    with pytest.raises(redis.ResponseError, match="pub/sub is not supported"):
        client.publish("news", "x")
    assert client.ping()


def test_blocking_pops(client):
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(client.brpop, ["a", "b"])
        assert client.bzpopmin("z", 0.05) is None and not waiting.done()
        client.rpush("b", "x", "y")
        assert waiting.result(60) == (b"b", b"y")
    assert client.pipeline().blpop("a").blpop("b").execute() == [None, (b"b", b"x")]


def test_closing_the_connection_ends_a_blocking_pop(client, monkeypatch):
    def leave(seconds):
        client.connection_pool.disconnect()
        client.rpush("a", "x")

    with monkeypatch.context() as patch, pytest.raises(redis.ConnectionError, match="closed"):
        patch.setattr(connection, "time", SimpleNamespace(sleep=leave, time_ns=time.time_ns))
        client.blpop("a")
    assert client.llen("a") == 1


def test_a_script_in_a_pipeline(client):
    add = client.register_script("return redis.call('INCRBY', KEYS[1], cjson.decode(ARGV[1]).by)")
    pipeline = client.pipeline().set("n", 1)
    add(["n"], ['{"by": 2}'], pipeline)
    assert pipeline.get("n").execute() == [True, 3, b"3"]


@pytest.mark.parametrize("value", [{"a": 1}, False, 1.5, "42", b"text", None, 2**70])
def test_an_encoded_value_that_the_cache_could_not_read_is_refused(cache, client, value):
    name, data = cache.client.make_key("a", version=3), cache.client.encode(value)
    for write in (
        lambda: client.set(name, data, keepttl=True),
        lambda: client.mset({"b": 1, name: data}),
        client.pipeline(transaction=False).set("b", 1).psetex(name, 60_000, data).execute,
    ):
        with pytest.raises(redis.DataError, match=r"Use cache\.set"):
            write()
    assert client.dbsize() == 0
    client.set("not a cache key", data)
    assert cache.client.decode(client.get("not a cache key")) == value


@pytest.mark.parametrize("value", [42, "042", "1.5", "é", b"\xff"])
def test_other_encoded_values_read_back(cache, client, value):
    client.set(cache.client.make_key("a"), cache.client.encode(value))
    assert cache.get("a") == value


def test_get_redis_connection_names_the_backend_that_has_a_client(store_folder):
    alias = {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": store_folder}
    with override_settings(CACHES={"default": alias}):
        assert not hasattr(caches["default"], "client")
        with pytest.raises(NotImplementedError, match="DjangoRedisCache"):
            get_redis_connection()

        class Site:
            def get_redis_connection(self):
                return getattr(caches["default"], "client", None)

        assert Site().get_redis_connection() is None


def test_an_encoded_value_is_pickled_as_bytes(cache):
    data = cache.client.encode(1.5)
    cache.set("a", data)
    assert (type(cache.get("a")), cache.get("a")) == (bytes, data)


def test_values_cross_between_cache_and_client(cache, client):
    name = cache.client.make_key("a")
    for value, data in [(5, b"5"), ("é", "é".encode()), (b"\xff", b"\xff"), (1.5, b"1.5"), (True, b"1")]:
        cache.set("a", value)
        assert client.get(name) == data
    cache.set("a", {"x": 1})
    assert pickle.loads(client.get(name)) == {"x": 1}
    for data, value in [(5, 5), ("5", 5), (1.5, "1.5"), ("é", "é"), (pickle.dumps([1]), pickle.dumps([1]))]:
        client.set(name, data)
        assert cache.get("a", client=client) == value


def test_an_invalidated_value_is_never_returned(cache, client):
    cache.set("a", "outdated", tags=["t"])
    cache.invalidate_tags("t")
    name = cache.client.make_key("a")
    assert client.get(name) is None and client.mget(name) == [None] and client.getrange(name, 0, -1) == b""
    assert client.pipeline().get(name).execute() == [None]
    assert client.eval("return redis.call('GET', KEYS[1])", 1, name) is None
    assert client.getex(name, ex=100) is None
    assert client.append(name, "x") == 1


@pytest.mark.parametrize("evictable", [True, False])
def test_records_are_as_evictable_as_the_alias(make_cache, evictable):
    cache = make_cache(OPTIONS={"evictable": evictable})
    client = cache.client.get_client()
    client.pipeline(transaction=False).set("a", 1).mset({"b": 1}).incr("c").append("d", "x").incrbyfloat("e").execute()
    client.pipeline().set("f", 1).execute()
    client.setrange("g", 1, "x")
    client.eval("redis.call('SET', 'h', 1)", 0)
    make_cache(KeyspaceCache).clear()  # deletes only evictable records
    assert client.dbsize() == (0 if evictable else 8)
    make_cache().clear()
    assert client.dbsize() == 0


def test_decode_responses(make_cache):
    client = make_cache(OPTIONS={"CONNECTION_POOL_KWARGS": {"decode_responses": True}}).client.get_client()
    client.set("a", "é")
    assert client.mget("a", "b") == ["é", None]


def test_an_outage_raises_even_if_the_cache_ignores_it(closed_port):
    options = {"IGNORE_EXCEPTIONS": True, "timeout_ms": 20_000}
    client = DjangoRedisCache(f"keyspace://127.0.0.1:{closed_port}", {"OPTIONS": options}).client.get_client()
    with pytest.raises(redis.ConnectionError):
        client.ping()


def test_an_interrupted_transaction_leaves_no_state(cache, client, monkeypatch):
    def interrupt(*call):
        raise KeyboardInterrupt

    client.ping()
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(cache._alias_state.engine, "execute", interrupt)
        client.pipeline().set("a", 1).execute()
    assert client.get("a") is None


def test_redis_py_is_optional(store_folder, monkeypatch):
    monkeypatch.setitem(sys.modules, "redis", None)
    cache = DjangoRedisCache(store_folder, {})
    assert cache.client.set("a", 1)
    with pytest.raises(NotSupported, match="pip install redis"):
        cache.client.get_client()


def test_collections_cross_between_cache_and_client(cache, client):
    name = cache.client.make_key
    cache.sadd("s", "a", 1)
    client.sadd(name("s"), "b", 2)
    assert client.smembers(name("s")) == {b"a", b"b", b"1", b"2"} and cache.smembers("s", client=client) == {
        "a",
        "b",
        1,
        2,
    }
    cache.hset("h", "x", {"n": 1})
    client.hset(name("h"), "y", cache.client.encode([2]))
    assert cache.client.decode(client.hget(name("h"), "x")) == {"n": 1} and cache.hget("h", "y") == [2]
    with pytest.raises(NotSupported, match="signed"):
        cache.client.decode(pickle.dumps([1]))
    with pytest.raises(redis.ResponseError):
        cache.zcard("s")


def test_scans_of_large_collections(client):
    scores = {b"m%d" % number: number / 7 for number in range(1500)}
    client.zadd("z", scores)
    assert dict(client.zscan_iter("z")) == scores


def test_a_pipeline_deletes_from_a_full_store(store_folder):
    options = {"max_bytes": 2**20, "evictable": False}
    client = DjangoRedisCache(store_folder, {"OPTIONS": options}).client.get_client()
    with pytest.raises(redis.ResponseError, match="maxmemory"):
        for number in range(1000):
            client.rpush(number, b"x" * 20_000)
    results = client.pipeline(transaction=False).set("a", b"x" * 50_000).delete(0).execute(raise_on_error=False)
    assert results[1] == 1


def test_collection_methods_during_an_outage(closed_port):
    def cache_with(**options):
        return DjangoRedisCache(f"keyspace://127.0.0.1:{closed_port}", {"OPTIONS": {"timeout_ms": 20_000, **options}})

    ignoring = cache_with(IGNORE_EXCEPTIONS=True)
    assert ignoring.sadd("s", 1) is None and ignoring.smembers("s") is None
    with pytest.raises(redis.ConnectionError):
        cache_with().zadd("z", {"a": 1})


def test_limits_apply_in_every_form(cache, client):
    too_large = b"x" * (cache._alias_state.codec.limit_bytes + 1)
    for words in [("SET", "", 1), ("GET", ""), ("SET", "a", too_large), ("SADD", "a", *range(20_001))]:
        with pytest.raises(redis.ResponseError):
            client.execute_command(*words)
        with pytest.raises(redis.ResponseError):
            client.pipeline().set("b", 1).execute_command(*words).execute()
    assert client.dbsize() == 0
    with pytest.raises(NotSupported, match="one field"):
        cache.hdel("h", "a", 2)
    with pytest.raises(NotSupported, match="pipeline"):
        cache.set("a", 1, client=client.pipeline())


def test_the_client_follows_its_cache_to_a_temporary_store(store_folder, tmp_path):
    cache, other = DjangoRedisCache(store_folder, {}), DjangoRedisCache(tmp_path / "other", {})
    client = cache.client.get_client()
    client.set("real", 1)
    cache._attach(other._alias_state)
    client.flushall()
    assert DjangoRedisCache(store_folder, {}).client.get_client().get("real") == b"1"
    other.shutdown()
