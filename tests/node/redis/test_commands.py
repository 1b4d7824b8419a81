"""Redis' clients on a real node: redis-py, redis-cli, and bytes that no client sends."""

import asyncio
import os
import shutil
import socket
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.exceptions import ConfigurationError
from django_keyspace.kyoto import KyotoTycoon
from django_keyspace.node.redis.connection import RedisConnection
from django_keyspace.node.settings.config import NodeConfig
from django_keyspace.store.records.record import ValueType
from django_keyspace.testing import RunningNode, running_node
from tests.node.redis.helpers import address_of
from tests.support.waiting import until

redis = pytest.importorskip("redis")
pytestmark = pytest.mark.node
SECRET = "a secret of more than sixteen letters"


@pytest.fixture(scope="module")
def redis_node() -> Iterator[RunningNode]:
    with running_node(redis="127.0.0.1:0") as node:
        yield node


@pytest.fixture(params=[2, 3])
def client(redis_node: RunningNode, request: Any) -> Iterator[Any]:
    with redis.Redis.from_url(redis_node.facts["redis"], protocol=request.param) as client:
        client.flushall()
        yield client


def say(node: RunningNode, data: bytes) -> bytes:
    """Send bytes, end, and return all that is answered."""
    with socket.create_connection(address_of(node), timeout=20) as stream:
        stream.sendall(data)
        stream.shutdown(socket.SHUT_WR)
        found = b""
        while piece := stream.recv(65_536):
            found += piece
        return found


@pytest.mark.slow
def test_the_keys_of_the_port_are_not_evictable() -> None:
    with (
        running_node(redis="127.0.0.1:0", max_bytes=2**21) as node,
        redis.Redis.from_url(node.facts["redis"], protocol=2) as client,
    ):
        client.set("setting", 1), client.rpush("queue", 1), client.incrbyfloat("sum", 0.5), client.append("log", "a")
        client.pipeline().setrange("bits", 1, "a").sadd("set", 1).sunionstore("union", ["set"]).execute()
        client.eval("return redis.call('hset', 'hash', 'a', 1)", 0)
        client.execute_command("RESET"), client.setex("lock", 600, 1)
        assert client.info("keyspace")["db0"]["kept"] == 9
        with pytest.raises(redis.ResponseError, match="maxmemory"):
            for number in range(100):
                client.set(f"page:{number}", os.urandom(100_000))
        assert client.get("setting") == b"1" and client.info()["evicted_keys"] == 0
        assert client.config_get("maxmemory-policy") == {"maxmemory-policy": "noeviction"}


def test_config_get_refuses_huge_patterns(client: Any) -> None:
    with pytest.raises(redis.ResponseError, match="longer than 1,024 bytes"):
        client.config_get("?" * 1025)


def test_strings(client: Any) -> None:
    assert client.set("a", "1", ex=100, nx=True) is True
    assert client.set("a", "2", nx=True) is None
    assert client.set("a", "2", xx=True, keepttl=True) is True
    assert 99 <= client.ttl("a") <= 100
    assert client.set("a", "3", get=True) == b"2"
    assert client.ttl("a") == -1
    assert client.mset({"b": b"\xff", "c": "ä"}) is True
    assert client.mget("a", "b", "c", "d") == [b"3", b"\xff", "ä".encode(), None]
    assert client.msetnx({"a": 1, "new": 1}) is False
    assert client.getdel("b") == b"\xff"
    assert client.exists("a", "a", "b") == 2
    assert client.append("c", "!") == 3
    assert client.strlen("c") == 3
    assert client.setrange("gap", 2, "x") == 3
    assert client.getrange("gap", -2, -1) == b"\0x" and client.getrange("gap", -1, -2) == b""
    assert client.delete("a", "c", "nothing") == 2
    assert client.type("gap") == b"string"


def test_counters(client: Any) -> None:
    assert client.incr("n", 5) == 5
    assert client.decr("n") == 4
    assert client.append("n", "2") == 2
    assert client.incr("n") == 43
    client.set("f", "10.50")
    assert client.incrbyfloat("f", 0.1) == 10.6
    assert client.get("f") == b"10.6"
    client.set("text", "abc")
    with pytest.raises(redis.ResponseError, match="not an integer or out of range"):
        client.incr("text")
    client.set("most", 2**63 - 1)
    client.mset({"padded": " 5", "empty": ""})
    for key in ("padded", "empty"):
        with pytest.raises(redis.ResponseError, match="not an integer"):
            client.incr(key)
        with pytest.raises(redis.ResponseError, match="not an integer"):
            client.eval("return redis.call('INCR', KEYS[1])", 1, key)
        with client.pipeline() as pipeline, pytest.raises(redis.ResponseError, match="not an integer"):
            pipeline.incr(key).execute()
    assert client.incrbyfloat("large", 1e20) == 1e20 and client.get("large") == b"1" + b"0" * 20
    with pytest.raises(redis.ResponseError, match="overflow"):
        client.incr("most")


def test_deadlines(client: Any) -> None:
    client.set("a", 1)
    assert client.expire("a", 100) and client.pttl("a") > 99_000
    assert client.persist("a") and not client.persist("a")
    assert client.ttl("a") == -1 and client.ttl("nothing") == -2
    assert client.expireat("a", 2**33) and client.expiretime("a") == 2**33
    assert client.getex("a", px=50_000) == b"1" and client.pttl("a") <= 50_000
    assert (
        client.expire("a", 10, lt=True) and not client.expire("a", 20, lt=True) and not client.expire("a", 20, nx=True)
    )
    assert client.expire("a", 20, gt=True, xx=True) and not client.expire("a", 5, gt=True) and client.ttl("a") == 20
    assert client.expire("a", -1) and not client.exists("a")
    with pytest.raises(redis.ResponseError, match="invalid expire time in 'set' command"):
        client.execute_command("SET", "a", 1, "EX", 0)


def test_scans_find_every_key_once(client: Any) -> None:
    names = {b"key:%d" % number for number in range(500)} | {b"odd[1]*"}
    client.mset(dict.fromkeys(names, 1))
    assert sorted(client.scan_iter(count=7)) == sorted(names)
    assert set(client.scan_iter("key:1?")) == {b"key:%d" % number for number in range(10, 20)}
    assert client.keys("odd\\[[0-9]]\\*") == [b"odd[1]*"]
    assert client.keys("*:[^0-8]9") == [b"key:99"]
    assert client.dbsize() == 501
    with pytest.raises(redis.ResponseError, match="invalid cursor"):
        client.scan(12345)


def test_transactions(client: Any) -> None:
    with client.pipeline() as pipeline:
        pipeline.set("a", "b").incr("a").set("c", 1).get("c")
        found = pipeline.execute(raise_on_error=False)
    assert found[0] is True and isinstance(found[1], redis.ResponseError) and found[2:] == [True, b"1"]
    with client.pipeline() as pipeline:
        pipeline.watch("c")
        client.set("c", 2)
        pipeline.multi()
        pipeline.set("c", 3)
        with pytest.raises(redis.WatchError):
            pipeline.execute()
    assert client.transaction(lambda pipeline: (pipeline.multi(), pipeline.incr("c")), "c") == [3]


def test_a_long_pipeline_keeps_its_order(client: Any) -> None:
    with client.pipeline(transaction=False) as pipeline:
        for number in range(3_000):
            pipeline.set("a", number).get("a") if number % 3 else pipeline.incr("n")
        found = pipeline.execute()
    assert found[:5] == [1, True, b"1", True, b"2"]
    assert found[-1] == b"2999"


def test_cursors_fit_a_double_and_work_in_scripts(client: Any) -> None:
    client.mset({f"key:{number:02}": 1 for number in range(40)})
    cursor, found = client.scan(0, count=1)
    while cursor:
        assert cursor < 2**53
        cursor, page = client.eval("return redis.call('SCAN', tonumber(ARGV[1]), 'COUNT', 1)", 0, cursor)
        cursor = int(cursor)
        found += page
    assert found == [b"key:%02d" % number for number in range(40)]


def test_concurrent_commands_that_read_first_lose_nothing(client: Any) -> None:
    def count(_: int) -> list[int]:
        client.incrbyfloat("sum", 0.5)
        return client.pipeline().incr("hits").expire("hits", 900, nx=True).execute()

    with ThreadPoolExecutor(6) as pool:
        replies = sorted(pool.map(count, range(120)))
    assert replies == [[number, number == 1] for number in range(1, 121)]
    assert client.ttl("hits") > 0 and client.get("sum") == b"60"


@pytest.mark.parametrize("reads_first", [False, True])
def test_a_transaction_beyond_the_limits_has_no_effect(client: Any, reads_first: bool) -> None:
    pipeline = client.pipeline().set("a", 1).expire("a", 90, nx=reads_first).set("", 1)
    with pytest.raises(redis.exceptions.ExecAbortError, match="empty"):
        pipeline.execute()
    assert client.dbsize() == 0


def test_pcall_does_not_hide_an_unsupported_command(client: Any) -> None:
    with pytest.raises(redis.ResponseError, match="Unknown Redis command"):
        client.eval("redis.call('SET', 'a', 1) return redis.pcall('XLEN', 'a') and 'found'", 0)
    assert client.dbsize() == 0


@pytest.mark.slow
def test_transactions_and_scripts_evict_in_a_full_store() -> None:
    with (
        running_node(redis="127.0.0.1:0", redis_evictable=True, max_bytes=2**21) as node,
        redis.Redis.from_url(node.facts["redis"]) as client,
    ):
        for number in range(100):
            a, b, c, value = f"a{number}", f"b{number}", f"c{number}", os.urandom(20_000)
            assert client.pipeline().set(a, value).expire(a, 900).execute() == [True, True]
            assert client.pipeline().set(b, value).expire(b, 900, nx=True).execute() == [True, True]
            assert client.eval("return redis.call('SETNX', KEYS[1], ARGV[1])", 1, c, value) == 1
        assert 0 < client.dbsize() < 150


@pytest.mark.slow
def test_a_client_above_the_limit_changes_nothing() -> None:
    with running_node(redis="127.0.0.1:0", connections_max=1) as node:
        with redis.Redis.from_url(node.facts["redis"]) as first:
            assert first.ping()
            assert say(node, b"SET a 1\r\n") == b"-ERR max number of clients reached\r\n"
            assert first.get("a") is None


def test_values_are_shared_with_djangos_cache(redis_node: RunningNode, client: Any) -> None:
    cache = KeyspaceCache(redis_node.location, {})
    client.mset({":1:text": "ä", ":1:number": 5, ":1:bytes": b"\xff"})
    assert cache.get_many(["text", "number", "bytes"]) == {"text": "ä", "number": 5, "bytes": b"\xff"}
    cache.set("long", "x" * 100_000)
    cache.set("half", 2.5)
    assert client.get(":1:long") == b"x" * 100_000
    assert client.get(":1:half") == b"2.5"
    assert client.incr(":1:number") == 6 and cache.get("number") == 6
    cache.close()


def test_other_apis_do_not_see_the_internals_of_the_cache(redis_node: RunningNode, client: Any) -> None:
    cache = KeyspaceCache(redis_node.location, {"OPTIONS": {"compressor": "zlib"}})
    cache.load_script("function size(key) return db:length(key) end function read(key) return db:get(key) end")
    cache.set("long", "x" * 5_000)
    with KyotoTycoon(redis_node.location) as kyoto:
        assert client.memory_usage(":1:long") < 1_000
        assert client.strlen(":1:long") == kyoto.length(":1:long") == cache.script("size", ["long"]) == 5_000
        assert not kyoto.cas(":1:long", "x", "y") and kyoto.cas(":1:long", "x" * 5_000, "y")
        kyoto._run_write("set", 0, b":1:busy", (int(ValueType.PLACEHOLDER), 0, b"token"), None, "always")
        assert [client.get(":1:busy"), kyoto.get(":1:busy"), cache.script("read", ["busy"])] == [None] * 3
    cache.close()


def test_unknown_commands_and_bad_arguments_are_refused(client: Any) -> None:
    with pytest.raises(redis.ResponseError, match="unknown command 'XADD'"):
        client.xadd("stream", {"a": 1})
    with pytest.raises(redis.ResponseError, match="wrong number of arguments for 'get' command"):
        client.execute_command("GET")
    with pytest.raises(redis.ResponseError, match="DB index is out of range"):
        client.select(10_000)
    with pytest.raises(redis.ResponseError, match="empty"):
        client.set("", 1)


def test_introspection_commands(client: Any) -> None:
    client.set("a", 1)
    info = client.info()
    assert list(info["db0"].items())[:3] == [("keys", 1), ("expires", 0), ("avg_ttl", 0)]
    assert info["process_id"] > 0 and info["used_cpu_user"] > 0 and info["used_memory_peak"] >= info["used_memory"]
    assert info["cluster_enabled"] == info["evicted_keys"] == info["blocked_clients"] == 0
    assert {"idle", "flags", "sub", "psub", "qbuf", "qbuf-free", "omem", "tot-mem"} <= client.client_info().keys()
    assert client.client_setname("me") and client.client_getname() in ("me", b"me")
    assert any(one["name"] == "me" for one in client.client_list())
    assert int(client.config_get("maxmemory")["maxmemory"]) > 0
    assert client.memory_usage("a") > 1 and client.memory_usage("nothing") is None
    assert isinstance(client.slowlog_get(), list) and client.slowlog_len() >= 0
    assert "get" in client.command()


def test_inline_commands(redis_node: RunningNode) -> None:
    assert say(redis_node, b'set typed "a\\x41 b"\r\nget typed\nquit\r\n') == b"+OK\r\n$4\r\naA b\r\n+OK\r\n"


@pytest.mark.parametrize(
    ("data", "answer"),
    [
        (b"*1\r\n+4\r\nPING\r\n", b"expected '$', got '+'"),
        (b"*x\r\n", b"invalid multibulk length"),
        (b"*1\r\n$9999999999\r\n", b"invalid bulk length"),
        (b"*1\r\n$4\r\nPINGxx", b"does not end"),
        (b'get "a\r\n', b"unbalanced quotes"),
        (b"x" * 70_000, b"too big inline request"),
    ],
)
def test_broken_requests_end_the_connection_with_a_reason(redis_node: RunningNode, data: bytes, answer: bytes) -> None:
    found = say(redis_node, b"PING\r\n" + data)
    assert found.startswith(b"+PONG\r\n-ERR Protocol error: ") and answer in found


def test_browser_requests_are_refused(redis_node: RunningNode) -> None:
    found = say(redis_node, b"POST / HTTP/1.1\r\nHost: a\r\n\r\nSET by-browser 1\r\n")
    assert found.count(b"\r\n") == 1 and found.startswith(b"-ERR unknown command")
    assert say(redis_node, b"EXISTS by-browser\r\n") == b":0\r\n"


def test_the_password_is_the_secret() -> None:
    with running_node(redis="127.0.0.1:0", secret=SECRET) as node:
        url = node.facts["redis"]
        with redis.Redis.from_url(url) as stranger, pytest.raises(redis.AuthenticationError):
            stranger.get("a")
        with redis.Redis.from_url(url, password="not it") as stranger, pytest.raises(redis.AuthenticationError):
            stranger.get("a")
        for protocol in (2, 3):
            with redis.Redis.from_url(url, password=SECRET, protocol=protocol) as client:
                assert client.set("a", 1)
        # redis-py gives up at its first error, so these commands are sent without it.
        for command in (b"GET a", b"FLUSHALL", b"HELLO 3"):
            assert say(node, command + b"\r\n").startswith(b"-NOAUTH")
        assert say(node, b"AUTH other '%b'\r\n" % SECRET.encode()).startswith(b"-WRONGPASS")
        assert b"+RESET\r\n-NOAUTH" in say(node, b"AUTH '%b'\r\nRESET\r\nGET a\r\n" % SECRET.encode())
        assert b"unauthenticated" in say(node, b"*11\r\n")
        behind_auth = b"AUTH '%b'\r\n*11\r\n$6\r\nEXISTS\r\n" % SECRET.encode() + b"$1\r\na\r\n" * 10
        assert say(node, behind_auth) == b"+OK\r\n:10\r\n"


async def test_a_client_that_never_authenticates_is_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("django_keyspace.node.redis.connection.HANDSHAKE_TIMEOUT_S", 0.01)
    service, listener, transport = mock.MagicMock(draining=False), mock.MagicMock(), mock.MagicMock()
    transport.get_extra_info.return_value = None
    RedisConnection(service, listener, asyncio.get_running_loop(), 0).connection_made(transport)
    assert not transport.abort.called
    await until(lambda: transport.abort.called)


def test_off_loopback_the_node_needs_a_secret() -> None:
    with pytest.raises(ConfigurationError, match="without a secret"):
        NodeConfig("n1", "127.0.0.1", 0, "data", redis=("0.0.0.0", 6379))


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("redis-cli") is None, reason="redis-cli is not installed")
def test_redis_cli(redis_node: RunningNode) -> None:
    def run(*words: str) -> str:
        command = ["redis-cli", "-p", str(address_of(redis_node)[1]), *words]
        return subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout

    assert run("set", "by-hand", "a b") == "OK\n"
    assert run("-3", "get", "by-hand") == "a b\n"
    assert run("--scan", "--pattern", "by-*") == "by-hand\n"
    assert "keys in the keyspace" in run("--bigkeys")
    assert "redis_version" in run("info", "server")


def test_scripts(client: Any) -> None:
    assert client.eval("return {KEYS[1], ARGV[1], 3.9, true, false, {ok='FINE'}}", 1, "a", "b") == [
        b"a",
        b"b",
        3,
        1,
        None,
        b"FINE",
    ]
    double = client.register_script(
        "local n = redis.call('GET', KEYS[1]) or 1\nredis.call('SET', KEYS[1], n * 2, 'PX', 90000)\nreturn n * 2"
    )
    assert [double(["n"]), double(["n"])] == [2, 4]
    assert client.incr("n") == 5 and client.pttl("n") <= 90_000
    with pytest.raises(redis.ResponseError, match="Unknown Redis command called from script: XADD"):
        client.eval("redis.call('SET', 'n', 0) return redis.call('XADD', 'a', 1)", 0)
    assert client.get("n") == b"5"
    with pytest.raises(redis.ResponseError, match="user_script"):
        client.eval("return +", 0)


def test_locks_of_redis_py(client: Any) -> None:
    lock, other = client.lock("job", timeout=30), client.lock("job", timeout=30, blocking=False)
    assert lock.acquire() and not other.acquire()
    assert lock.extend(10) and lock.reacquire()
    lock.release()
    assert other.acquire()
    with pytest.raises(redis.exceptions.LockNotOwnedError):
        lock.local.token = b"somebody else's"
        lock.release()


@pytest.mark.slow
def test_django_redis(redis_node: RunningNode, client: Any) -> None:
    cache = pytest.importorskip("django_redis.cache").RedisCache(redis_node.facts["redis"], {})
    assert cache.set("a", {"b": [1]}, timeout=90) and cache.get("a") == {"b": [1]}
    assert cache.set("a", 1, nx=True) is False and 0 < cache.ttl("a") <= 90
    cache.set("n", 1)
    assert cache.incr("n", 4) == 5 and cache.decr("n") == 4
    with pytest.raises(ValueError):
        cache.incr("nothing")
    assert cache.incr_version("n") == 2 and cache.get("n", version=2) == 4
    cache.set_many({f"page:{number}": number for number in range(50)})
    assert sorted(cache.iter_keys("page:4?")) == [f"page:{number}" for number in range(40, 50)]
    assert cache.delete_pattern("page:*") == 50
    with cache.lock("job", timeout=10):
        assert cache.get("a") == {"b": [1]}
    cache.clear()
    assert cache.get("a") is None
