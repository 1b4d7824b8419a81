"""An expensive use of every operation and command of the tables, over large values and collections."""

from collections.abc import Callable, Iterator
from random import Random
from typing import Any

from django_keyspace.operations import OPERATIONS, Call
from django_keyspace.operations.collections import COMMANDS, OWN_COMMANDS, collection_call

VALUE, PREFIX = b"value", b"new:"
"""The key of a large value, and the prefix of the keys that the samples create."""
WRAPPERS = {"at", "once", "batch", "atomic", "script", "clear_slice", "collection_read", "collection_write"}
INTERNAL = {"sweep", "evict", "expire_sessions", "free_leftovers", "forget"}

_WORDS = {
    "hget hexists hstrlen hdel sismember smismember srem zscore zmscore zrank zrevrank zrem hmget": "{key} {member}",
    "hlen hkeys hvals hgetall scard smembers zcard llen": "{key}",
    "hscan sscan zscan": "{key} 0 count 10000",
    "hrandfield srandmember zrandmember": "{key} -100",
    "hset hmset hsetnx hincrby hincrbyfloat": "{key} {new} 1",
    "sadd lpush rpush lpushx rpushx": "{key} {new}",
    "sinter sunion sdiff": "{key} {key}",
    "sinterstore sunionstore": "{new} {key} {key}",
    "sdiffstore": "{new} {key} missing",
    "smove": "{key} {new} {member}",
    "spop zpopmin zpopmax lpop rpop": "{key} 100",
    "zcount zrangebyscore zremrangebyscore": "{key} 1 +inf",
    "zrevrangebyscore": "{key} +inf -inf",
    "zlexcount zrangebylex zremrangebylex": "{key} [b +",
    "zrevrangebylex": "{key} + -",
    "zrange zrevrange lrange zremrangebyrank ltrim": "{key} 1 -1",
    "zadd zincrby": "{key} 1 {new}",
    "zunionstore zinterstore": "{new} 1 {key}",
    "zdiffstore": "{new} 2 {key} missing",
    "zrangestore": "{new} {key} 1 -1",
    "zunion zinter sintercard zintercard": "2 {key} {key}",
    "zdiff": "2 {key} missing",
    "zmpop": "2 missing {key} min count 100",
    "lmpop": "2 missing {key} left count 100",
    "lindex": "{key} 1",
    "lpos": "{key} missing",
    "linsert": "{key} before missing {new}",
    "lset": "{key} 1 {new}",
    "lrem": "{key} 0 missing",
    "lmove": "{key} {new} left right",
    "rpoplpush": "{key} {new}",
    "portion reclaim": "{key} 0",
}
WORDS = {name: words for names, words in _WORDS.items() for name in names.split()}
MODEL_READS = {"scan", "list_range", "in_state", "end_state"}
NAMES = sorted((OPERATIONS.keys() - WRAPPERS - INTERNAL - MODEL_READS) | COMMANDS.keys() | OWN_COMMANDS.keys())
"""What :func:`sample` takes. A new operation or command is included, and fails there until it has arguments."""


def _member(number: int, size_bytes: int) -> bytes:
    return Random(number).randbytes(size_bytes)


def fill(kind: str, members: int, size_bytes: int) -> Iterator[Call]:
    """Yield the writes of a non-evictable collection under the name of its type."""
    for start in range(0, members, 5_000):
        items = [_member(number, size_bytes) for number in range(start, min(start + 5_000, members))]
        words = {
            "hash": [word for item in items for word in (item, b"1")],
            "zset": [word for number, item in enumerate(items, start) for word in (b"%d" % number, item)],
        }.get(kind, items)
        name = {"hash": "hset", "set": "sadd", "zset": "zadd", "list": "rpush"}[kind]
        yield collection_call(0, name, [kind.encode(), *words])


def sample(name: str, number: int, member_bytes: int) -> Call:
    """Return a call. Those with different numbers create different keys."""
    new = PREFIX + b"%d" % number
    if name in OPERATIONS:
        arguments = _arguments(new, lambda: _member(number, 100))
        arguments["delta"] = 1.0 if name == "incr_float" else 1
        return (name, *(arguments[parameter] for parameter, _ in OPERATIONS[name].parameters))
    row = (COMMANDS | OWN_COMMANDS)[name]
    parts = {"{key}": row.type.replace("any", "set").encode(), "{new}": new, "{member}": _member(0, member_bytes)}
    return collection_call(0, name, [parts.get(word, word.encode()) for word in WORDS[name].split()])


def _arguments(new: bytes, payload: Callable[[], bytes]) -> dict[str, Any]:
    value = (1, 0, payload())
    return {
        **dict.fromkeys(("database", "flags", "position", "limit", "frequency"), 0),
        **dict.fromkeys(("start_key", "identity", "start", "tag_record"), b""),
        **dict.fromkeys(("expire", "default"), None),
        **dict.fromkeys(("forward", "with_values"), True),
        **dict.fromkeys(("skip", "everything"), False),
        **dict.fromkeys(("key", "prefix", "pattern", "origin"), VALUE),
        **dict.fromkeys(("distance", "records_max"), 1),
        **{"keys": [VALUE, new], "new_key": new, "value": value, "pairs": [(new, value)], "presence": "absent"},
        **{"rows": 1_000, "expiry": 3_600_000, "condition": ("absent", VALUE), "times_ms": [0]},
        **{"wanted": [(VALUE, False)], "uses": (0, 0, [])},
    }
