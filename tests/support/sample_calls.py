"""One valid call of each cache method, for the tests that try them all."""

from typing import Any, NamedTuple

RAISES = "raises the outage"
MISSING = "raises MissingKey"


class Sample(NamedTuple):
    """A call of a cache method.

    Attributes:
        arguments: the positional arguments.
        miss_answer: the result during an outage with ``on_error="miss"``, or ``RAISES`` or ``MISSING``.
        stands_for: the operation that this method represents on the page about outages. Each has one such method.
    """

    arguments: tuple[Any, ...]
    miss_answer: Any
    stands_for: str | None = None


SAMPLE_CALLS: dict[str, Sample] = {
    "get": Sample(("k", "default"), "default", stands_for="get"),
    "set": Sample(("k", 1), False, stands_for="set"),
    "add": Sample(("k", 1), False),
    "get_many": Sample((["k", "l"],), {}, stands_for="get_many"),
    "set_many": Sample(({"k": 1, "l": 2},), ["k", "l"], stands_for="set_many"),
    "touch": Sample(("k",), False, stands_for="touch"),
    "delete": Sample(("k",), False, stands_for="delete"),
    "delete_many": Sample((["k"],), None, stands_for="delete_many"),
    "has_key": Sample(("k",), False, stands_for="exists"),
    "incr": Sample(("k",), MISSING, stands_for="incr"),
    "decr": Sample(("k",), MISSING),
    "incr_version": Sample(("k",), MISSING),
    "decr_version": Sample(("k",), MISSING),
    "clear": Sample((), 0, stands_for="clear"),
    "get_or_set": Sample(("k", "made"), "made"),
    "close": Sample((), None),
    "ttl": Sample(("k",), 0, stands_for="ttl"),
    "pttl": Sample(("k",), 0),
    "expire": Sample(("k", 5), False),
    "expire_at": Sample(("k", 9e9), False),
    "pexpire": Sample(("k", 5), False),
    "pexpire_at": Sample(("k", 9 * 10**12), False),
    "persist": Sample(("k",), False),
    "incr_float": Sample(("k",), MISSING, stands_for="incr_float"),
    "incr_double": Sample(("k",), MISSING),
    "append": Sample(("k", "x"), 0, stands_for="append"),
    "get_with_revision": Sample(("k", "default"), ("default", 0)),
    "cas": Sample(("k", None, 1), False, stands_for="cas"),
    "test_and_set": Sample(("k", None, 1), None),
    "rename": Sample(("k", "l"), False, stands_for="rename"),
    "remove": Sample(("k", "default"), "default", stands_for="remove"),
    "pop": Sample(("k", "default"), "default"),
    "length": Sample(("k",), None, stands_for="length"),
    "prune": Sample(("k",), 0, stands_for="prune"),
    "list_keys": Sample(("k",), [], stands_for="list"),
    "list_key_values": Sample(("k",), {}),
    "count": Sample(("k",), 0, stands_for="count"),
    "keys": Sample(("k*",), []),
    "get_range": Sample(("k", "l"), {}),
    "iter_from": Sample(("k",), []),
    "get_part": Sample(("k", 0, 1, "default"), "default"),
    "iter_keys": Sample(("k*",), []),
    "delete_pattern": Sample(("*k",), 0),
    "set_expiry": Sample(("k", 5), False, stands_for="set_expiry"),
    "remove_expiry": Sample(("k",), 0, stands_for="remove_expiry"),
    "clear_expiries": Sample((), 0, stands_for="clear_expiries"),
    "replace": Sample(("k", 1), False),
    "exists": Sample(("k",), False),
    "seize": Sample(("k", "default"), "default"),
    "get_bulk": Sample((["k", "l"],), {}),
    "set_bulk": Sample(({"k": 1, "l": 2},), 0),
    "remove_bulk": Sample((["k"],), 0),
    "list_keyvalues": Sample(("k",), {}),
    "dirty_get": Sample(("k", "default"), "default", stands_for="at"),
    "dirty_list_keys": Sample(("k",), []),
    "dirty_list_key_values": Sample(("k",), {}),
    "dirty_list_keyvalues": Sample(("k",), {}),
    "dirty_count": Sample(("k",), 0),
    "match_prefix": Sample(("k",), []),
    "match_regex": Sample(("k",), [], stands_for="match_regex"),
    "match_similar": Sample(("k",), [], stands_for="match_similar"),
    "invalidate_tags": Sample(("t",), False),
    "tags_of": Sample(("k",), []),
    **dict.fromkeys(["hlen", "scard", "zcard", "llen"], Sample(("k",), 0)),
    **dict.fromkeys(
        ["hdel", "srem", "zrem", "lpush", "rpush", "sdiffstore", "sinterstore", "sunionstore"], Sample(("k", "l"), 0)
    ),
    **dict.fromkeys(["hset", "zcount", "zremrangebyscore", "zremrangebyrank", "lrem"], Sample(("k", 0, 1), 0)),
    **dict.fromkeys(["hsetnx", "smove", "lset", "ltrim"], Sample(("k", 0, 1), False)),
    **dict.fromkeys(["hexists", "sismember"], Sample(("k", 1), False)),
    **dict.fromkeys(["spop", "srandmember", "zpopmin", "zpopmax", "lpop", "rpop"], Sample(("k",), None)),
    **dict.fromkeys(["hget", "hincrby", "zscore", "zrank", "lindex", "lpos", "lmove"], Sample(("k", 1), None)),
    **dict.fromkeys(["zincrby", "zrevrank"], Sample(("k", 1, True), None)),
    **dict.fromkeys(["sdiff", "sinter", "sunion", "sscan"], Sample(("k",), set())),
    **dict.fromkeys(["hkeys", "hvals", "sscan_iter"], Sample(("k",), [])),
    **dict.fromkeys(["zrange", "zrevrange", "zrangebyscore", "zrevrangebyscore", "lrange"], Sample(("k", 0, 1), [])),
    "sadd": Sample(("k", "l"), 0, stands_for="collection_write"),
    "smembers": Sample(("k",), set(), stands_for="collection_read"),
    "hmget": Sample(("k", ["f"]), [None]),
    "hgetall": Sample(("k",), {}),
    "smismember": Sample(("k", 1), [False]),
    "zadd": Sample(("k", {"a": 1}), 0),
    "linsert": Sample(("k", "before", 1, 2), 0),
    "script": Sample(("f",), RAISES, stands_for="script"),
    "load_script": Sample(("x = 1",), RAISES),
    "status": Sample((), RAISES, stands_for="status"),
    "report": Sample((), RAISES),
    "size": Sample((), RAISES),
    "members": Sample((), RAISES, stands_for="members"),
}
