"""An example for each rule of Redis's commands, so that the quick tests need no Redis. A real one confirms the answers."""

from collections.abc import Iterator
from typing import Any

import pytest
import redis

from django_keyspace.backend import DjangoRedisCache
from django_keyspace.operations.collections import COMMANDS

DATA = "MSET text hello n 10; HSET h a 1 b two; SADD s a b c; SADD t c d; RPUSH l a b a c; ZADD z 1 a 2 b 3 c; ZADD y 5 b 5 d"
"""What each example begins with."""
UNORDERED = {"KEYS", "SMEMBERS", "SINTER", "SUNION", "SDIFF"}
OK = "OK"
ERROR = redis.ResponseError
FAR_S = 4_000_000_000

# Each example has commands, and then the reply to each of them.
STRINGS = [
    ("GET text; GET none; GET h; MGET text h none", "hello", None, ERROR, ["hello", None, None]),
    ("SET text x NX; SET none x XX; SET text x XX; SET new x NX", None, None, OK, OK),
    ("SET text x GET; SET new x GET; SET h x GET; SET h x; TYPE h", "hello", None, ERROR, OK, "string"),
    ("SET n 1 NX XX; SET n 1 EX 0; SET n 1 EX 5 KEEPTTL; GET n", ERROR, ERROR, ERROR, "10"),
    (f"SET n 1 EXAT {FAR_S}; SET n 2 KEEPTTL; EXPIRETIME n; SET n 3; TTL n", OK, OK, FAR_S, OK, -1),
    ("SETNX n 1; SETNX new 1; GETSET n 2; GETDEL n; GETDEL n", 0, 1, "10", "2", None),
    ("SETEX n 900 x; PERSIST n; PSETEX n 900000 x; PERSIST n; SETEX n -1 x", OK, 1, OK, 1, ERROR),
    (f"GETEX n PXAT {FAR_S}000; EXPIRETIME n; GETEX n PERSIST; TTL n", "10", FAR_S, "10", -1),
    ("MSETNX new 1 n 1; EXISTS new; MSETNX new 1 other 1; MSET n", 0, 0, 1, ERROR),
    ("APPEND text !; APPEND new ab; STRLEN text; STRLEN none", 6, 2, 6, 0),
    ("GETRANGE text 1 3; GETRANGE text -2 -1; GETRANGE text 3 1; GETRANGE text -9 99", "ell", "lo", "", "hello"),
    ("SETRANGE text 4 y!; GET text; SETRANGE new 1 x; GET new; SETRANGE n -1 x", 6, "helly!", 2, "\0x", ERROR),
    ("INCR n; DECR n; INCRBY n 5; DECRBY n 20; INCR new", 11, 10, 15, -5, 1),
    (f"INCR text; INCRBY n 1.5; INCRBY n {2**63 - 1}; SET n 007; INCR n", ERROR, ERROR, ERROR, OK, ERROR),
    ("INCRBYFLOAT n 0.5; INCRBYFLOAT n -0.5; INCRBYFLOAT n inf; INCRBYFLOAT text 1", "10.5", "10", ERROR, ERROR),
    (f"EXPIREAT n {FAR_S}; INCR n; APPEND n 0; EXPIRETIME n", 1, 11, 3, FAR_S),
]
KEYS = [
    ("EXISTS n n none; TOUCH n h none; DEL n n none; UNLINK h l", 2, 2, 1, 2),
    ("TYPE h; TYPE s; TYPE l; TYPE z; TYPE none", "hash", "set", "list", "zset", "none"),
    ("KEYS t*; KEYS [h-l]; KEYS [^h-y]; DBSIZE", ["t", "text"], ["h", "l"], ["z"], 8),
    ("SCAN 0 COUNT 99 TYPE hash; SCAN 0 COUNT 99 MATCH te*", ["0", ["h"]], ["0", ["text"]]),
    ("TTL n; TTL none; PTTL n; PTTL none; PERSIST n; EXPIRE none 9", -1, -2, -1, -2, 0, 0),
    ("EXPIRE n 0; PEXPIRE text -1; EXPIREAT h 1; EXISTS n text h", 1, 1, 1, 0),
    ("EXPIRE n 900 XX; EXPIRE n 900 GT; EXPIRE n 900 NX; EXPIRE n 900 NX", 0, 0, 1, 0),
    ("EXPIRE n 900 LT; EXPIRE n 9000 LT; EXPIRE n 500 GT; EXPIRE n 9000 GT; EXPIRE n 9 NX GT", 1, 0, 0, 1, ERROR),
    (f"PEXPIREAT n {FAR_S}600; PEXPIRETIME n; EXPIRETIME n", 1, FAR_S * 1000 + 600, FAR_S + 1),
    (f"EXPIREAT h {FAR_S}; RENAME h n; EXPIRETIME n; HGET n a; RENAME h n", 1, OK, FAR_S, "1", ERROR),
    ("RENAMENX n text; RENAMENX n new; RENAME new new; GET new", 0, 1, OK, "10"),
    ("COPY n text; COPY l text REPLACE; LLEN text; COPY none n; COPY n n", 0, 1, 4, 0, ERROR),
    ("COPY n n DB 1; SELECT 1; DBSIZE; FLUSHDB; SELECT 0; GET n", 1, OK, 1, OK, OK, "10"),
    ("SORT l; SORT l ALPHA DESC; SORT_RO s ALPHA LIMIT 1 1", ERROR, ["c", "b", "a", "a"], ["b"]),
    ("RPUSH new 10 9 2.5; SORT new; SORT new STORE l; LINDEX l 0", 3, ["2.5", "9", "10"], 3, "2.5"),
    ("MSET w_a 3 w_b 1 w_c 2; SORT s BY w_*; SORT s BY w_* GET w_*", OK, ["b", "c", "a"], ["1", "2", "3"]),
]
TRANSACTIONS = [
    ("MULTI; INCR n; INCR text; GET n; EXEC", OK, "QUEUED", "QUEUED", "QUEUED", [11, ERROR, "11"]),
    ("MULTI; INCR n; NOTHING; EXEC; GET n", OK, "QUEUED", ERROR, ERROR, "10"),
    ("MULTI; DEL n; DISCARD; EXEC; GET n", OK, "QUEUED", OK, ERROR, "10"),
    ("WATCH n; INCR n; MULTI; DEL n; EXEC; GET n", OK, 11, OK, "QUEUED", None, "11"),
    ("WATCH n; INCR n; UNWATCH; MULTI; DEL n; EXEC", OK, 11, OK, OK, "QUEUED", [1]),
]
HASHES = [
    ("HSET h a 2 c 3; HMSET h d 4; HLEN h; HSET h a; HSET n a 1", 1, OK, 4, ERROR, ERROR),
    ("HSETNX h a 2; HSETNX h c 3; HMGET h a c none", 0, 1, ["1", "3", None]),
    ("HGET h b; HGET h none; HEXISTS h a; HEXISTS h none; HSTRLEN h b", "two", None, 1, 0, 3),
    ("HKEYS h; HVALS h; HGETALL h; HGETALL none", ["a", "b"], ["1", "two"], ["a", "1", "b", "two"], []),
    ("HDEL h a a none; HDEL h b; EXISTS h", 1, 1, 0),
    (f"HINCRBY h a -3; HINCRBY h c 2; HINCRBY h b 1; HINCRBY h c {2**63 - 1}", -2, 2, ERROR, ERROR),
    ("HINCRBYFLOAT h a 0.5; HINCRBYFLOAT h a 0.5; HINCRBYFLOAT h b 1", "1.5", "2", ERROR),
]
SETS = [
    ("SADD s a d d; SREM s b none; SCARD s; SMEMBERS s", 1, 1, 3, ["a", "c", "d"]),
    ("SISMEMBER s a; SISMEMBER s d; SMISMEMBER s d a", 1, 0, [0, 1]),
    ("SINTER s t; SUNION s t; SDIFF s t; SDIFF t s", ["c"], ["a", "b", "c", "d"], ["a", "b"], ["d"]),
    ("SINTER s none; SDIFF t none; SUNION s h", [], ["c", "d"], ERROR),
    ("SUNIONSTORE n s t; SDIFFSTORE n n t; SMEMBERS n; SINTERSTORE n n t; EXISTS n", 4, 2, ["a", "b"], 0, 0),
    ("SINTERCARD 2 s t; SINTERCARD 1 s LIMIT 2; SINTERCARD 1 s LIMIT 0; SINTERCARD 0 s", 1, 2, 3, ERROR),
    ("SMOVE s t a; SMOVE s t a; SMOVE s s b; SMOVE s h b; SMEMBERS s; SCARD t", 1, 0, 1, ERROR, ["b", "c"], 3),
]
LISTS = [
    ("LPUSH l x y; RPUSH l z; LRANGE l 0 -1", 6, 7, ["y", "x", "a", "b", "a", "c", "z"]),
    ("LPUSHX none x; RPUSHX none x; LPUSHX l x; RPUSHX l x; LLEN none", 0, 0, 5, 6, 0),
    ("LPOP l; RPOP l 2; LPOP l 0; LPOP l 9; LPOP l 1; RPOP l -1", "a", ["c", "a"], [], ["b"], None, ERROR),
    ("LRANGE l 1 2; LRANGE l -2 99; LRANGE l -99 0; LRANGE l 2 1", ["b", "a"], ["a", "c"], ["a"], []),
    ("LINDEX l -1; LINDEX l 4; LSET l -3 x; LINDEX l 1; LSET l 4 x; LSET none 0 x", "c", None, OK, "x", ERROR, ERROR),
    ("LTRIM l 1 -2; LRANGE l 0 -1; LTRIM l 1 0; EXISTS l", OK, ["b", "a"], OK, 0),
    ("LREM l 1 a; LRANGE l 0 -1", 1, ["b", "a", "c"]),
    ("LREM l -1 a; LRANGE l 0 -1", 1, ["a", "b", "c"]),
    ("LREM l 0 a; LRANGE l 0 -1", 2, ["b", "c"]),
    ("LINSERT l BEFORE b x; LINSERT l AFTER a y; LRANGE l 0 3", 5, 6, ["a", "y", "x", "b"]),
    ("LINSERT l AFTER none x; LINSERT none AFTER a x", -1, 0),
    ("LPOS l a; LPOS l a RANK 2; LPOS l a RANK -1; LPOS l x; LPOS l a RANK 0", 0, 2, 2, None, ERROR),
    ("LPOS l a COUNT 0; LPOS l a COUNT 0 MAXLEN 2; LPOS l a RANK -1 COUNT 2", [0, 2], [0], [2, 0]),
    ("LMOVE l new LEFT RIGHT; RPOPLPUSH l new; LRANGE new 0 -1; RPOPLPUSH none l", "a", "c", ["c", "a"], None),
    ("LMOVE l l RIGHT LEFT; LMOVE l h LEFT LEFT; LRANGE l 0 -1", "c", ERROR, ["c", "a", "b", "a"]),
    ("LMPOP 2 none l RIGHT COUNT 2; LMPOP 1 l LEFT; LMPOP 1 none LEFT", ["l", ["c", "a"]], ["l", ["a"]], None),
]
SORTED_SETS = [
    ("ZADD z 9 a 4 d; ZADD z CH 8 a 2 b 5 e; ZCARD z; ZRANGE z 0 -1", 1, 2, 5, ["b", "c", "d", "e", "a"]),
    ("ZADD z NX 9 a 4 d; ZADD z XX 9 b 5 e; ZMSCORE z a b d e", 1, 0, ["1", "9", "4", None]),
    ("ZADD z GT CH 2 a 2 b 2 c; ZADD z LT CH 1 b 9 c; ZMSCORE z a b c", 1, 1, ["2", "1", "3"]),
    ("ZADD z INCR 0.5 a; ZADD z NX INCR 1 a; ZADD z NX GT 1 a; ZADD z nan a", "1.5", None, ERROR, ERROR),
    ("ZINCRBY z -3 a; ZINCRBY z inf d; ZINCRBY z -inf d; ZSCORE z d; ZSCORE z e", "-2", "inf", ERROR, "inf", None),
    ("ZRANK z c; ZREVRANK z c; ZRANK z none; ZREM z a none; ZRANK z c", 2, 0, None, 1, 1),
    ("ZCOUNT z 1 2; ZCOUNT z (1 +inf; ZCOUNT z -inf (3; ZCOUNT z 3 1; ZCOUNT z x 1", 2, 2, 2, 0, ERROR),
    ("ZRANGE z -1 -1 WITHSCORES; ZRANGE z 0 1 REV; ZREVRANGE y 0 -1", ["c", "3"], ["c", "b"], ["d", "b"]),
    ("ZRANGE z (1 3 BYSCORE; ZRANGE z 3 1 BYSCORE REV LIMIT 1 1; ZRANGE z 0 1 LIMIT 0 1", ["b", "c"], ["b"], ERROR),
    ("ZRANGEBYSCORE z 1 3 LIMIT 1 -1; ZREVRANGEBYSCORE z (3 2 WITHSCORES", ["b", "c"], ["b", "2"]),
    ("ZRANGEBYLEX y (b +; ZREVRANGEBYLEX y [d -; ZRANGE y - (d BYLEX", ["d"], ["d", "b"], ["b"]),
    ("ZLEXCOUNT y [b [d; ZLEXCOUNT y b d; ZREMRANGEBYLEX y - [b; ZRANGE y 0 -1", 2, ERROR, 1, ["d"]),
    ("ZREMRANGEBYRANK z -1 -1; ZREMRANGEBYSCORE z (1 9; ZRANGE z 0 -1", 1, 1, ["a"]),
    ("ZPOPMIN z; ZPOPMAX z 9; ZPOPMIN z; EXISTS z", ["a", "1"], ["c", "3", "b", "2"], [], 0),
    ("ZMPOP 2 none z MAX COUNT 2; ZMPOP 1 y MIN", ["z", [["c", "3"], ["b", "2"]]], ["y", [["b", "5"]]]),
    ("ZUNION 2 z y; ZINTER 2 z y WITHSCORES; ZDIFF 2 z y", ["a", "c", "d", "b"], ["b", "7"], ["a", "c"]),
    ("ZINTER 2 z y AGGREGATE MIN WITHSCORES; ZINTER 2 z y AGGREGATE MAX WITHSCORES", ["b", "2"], ["b", "5"]),
    ("ZINTER 2 z t WEIGHTS 2 10 WITHSCORES; ZINTERCARD 2 z s; ZINTERCARD 2 z s LIMIT 1", ["c", "16"], 3, 1),
    ("ZUNIONSTORE n 2 z y; ZSCORE n b; ZDIFFSTORE n 2 n y; ZINTERSTORE n 2 n y; EXISTS n", 4, "7", 2, 0, 0),
    ("ZRANGESTORE n z 2 9 BYSCORE; ZRANGE n 0 -1 WITHSCORES", 2, ["b", "2", "c", "3"]),
]
EXAMPLES = [*STRINGS, *KEYS, *TRANSACTIONS, *HASHES, *SETS, *LISTS, *SORTED_SETS]


@pytest.fixture(scope="module", params=["ours", pytest.param("redis", marks=pytest.mark.slow)])
def connection(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """A connection that returns replies as they arrive, without redis-py's conversions."""
    if request.param == "redis":
        client = redis.Redis.from_url(request.getfixturevalue("redis_url"), protocol=2)
    else:
        client = DjangoRedisCache(
            tmp_path_factory.mktemp("store"), {"OPTIONS": {"evictable": True}}
        ).client.get_client()
    opened = client.connection_pool.make_connection()
    yield opened
    opened.disconnect()


def readable(reply: Any) -> Any:
    if isinstance(reply, list):
        return [readable(item) for item in reply]
    if isinstance(reply, ERROR):
        return ERROR
    return reply.decode() if isinstance(reply, bytes) else reply


def reply_to(connection: Any, *words: str) -> Any:
    connection.send_command(*words)
    try:
        return readable(connection.read_response())
    except ERROR:
        return ERROR


def replies(connection: Any, commands: str) -> list[Any]:
    found = []
    for command in commands.split(";"):
        name, *arguments = command.split()
        reply = reply_to(connection, name, *arguments)
        found.append(sorted(reply) if name in UNORDERED and reply is not ERROR else reply)
    return found


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda example: example[0][:40])
def test_replies(connection: Any, example: tuple[Any, ...]) -> None:
    commands, *expected = example
    assert ERROR not in replies(connection, f"SELECT 0; FLUSHALL; {DATA}")
    assert replies(connection, commands) == expected


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("return redis.call('GET', 'none') == false", 1),
        ("return redis.call('SET', 'n', 1, 'NX') or 'busy'", "busy"),
        ("return redis.call('SET', 'n', 1).ok", OK),
        ("return redis.call('HGETALL', KEYS[1])", ["a", "1", "b", "two"]),
        ("return redis.call('ZSCORE', 'z', ARGV[1])", "2"),
        ("redis.call('SET', 'n', 10 / 2) return redis.call('GET', 'n')", "5"),
        ("return {1.9, -1.9, true, false, {}, nil, 1}", [1, -1, 1, None, []]),
        ("return redis.call('INCR', 'text')", ERROR),
        ("return type(redis.pcall('INCR', 'text').err)", "string"),
        ("return redis.pcall('MULTI')", ERROR),
        ("return {redis.status_reply('DONE'), redis.error_reply('MY oops')}", ["DONE", ERROR]),
        ("return redis.sha1hex('')", "da39a3ee5e6b4b0d3255bfef95601890afd80709"),
        ("return cjson.encode(cjson.decode('[1, 2.5, null]'))", "[1,2.5,null]"),
    ],
)
def test_scripts(connection: Any, source: str, expected: Any) -> None:
    pytest.importorskip("lupa")
    replies(connection, f"SELECT 0; FLUSHALL; {DATA}")
    assert reply_to(connection, "EVAL", source, "1", "h", "b") == expected


def test_every_command_on_collections_has_an_example() -> None:
    shown = {command.split()[0].lower() for commands, *_ in EXAMPLES for command in commands.split(";")}
    # tests/store/collections has examples of those whose replies differ from Redis's.
    assert set(COMMANDS) - shown == {"hscan", "sscan", "zscan", "spop", "srandmember", "hrandfield", "zrandmember"}
