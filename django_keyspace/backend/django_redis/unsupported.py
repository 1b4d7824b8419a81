"""Methods of django-redis that the cache does not have. Using one raises an error that names the replacement."""

from __future__ import annotations

from typing import Final


class Replaced:
    """A name of django-redis that the cache does not have. Looking it up on a cache raises an error with the replacement.

    Arguments:
        remedy: the error's text, which says what to use instead.
    """

    def __init__(self, remedy: str) -> None:
        self._remedy = remedy

    def __get__(self, instance: object, owner: type) -> Replaced:
        if instance is None:
            return self
        raise AttributeError(self._remedy)


_SCRIPT: Final = (
    "This cache has no {0}. Use cache.script({1!r}, ...), a function of the Lua library (docs/scripts.md), "
    "or store a {2} as one value."
)
_SORTED: Final = (
    "This cache has no {0}. Use a key-value model with an index on the score: from django_keyspace import kv."
)
_HASHES: Final = {"hset": "hset", "hdel": "hdel", "hlen": "hlen", "hkeys": "hgetall", "hexists": "hcontains"}
_SETS: Final = {
    **{name: name for name in ("sadd", "scard", "sdiff", "sinter", "sismember", "smembers", "spop", "srem", "sunion")},
    "smismember": "sismember",
    "sscan": "smembers",
    "sscan_iter": "smembers",
    "srandmember": "smembers",
    "smove": "srem",
    "sdiffstore": "sdiff",
    "sinterstore": "sinter",
    "sunionstore": "sunion",
}
_SORTED_SETS: Final = (
    "zadd", "zcard", "zcount", "zincrby", "zpopmax", "zpopmin", "zrange", "zrangebyscore", "zrank", "zrem", "zremrangebyscore",
    "zrevrange", "zrevrangebyscore", "zscore",
)  # fmt: skip
REPLACED: Final[dict[str, Replaced]] = {
    **{name: Replaced(_SCRIPT.format(name, function, "dict")) for name, function in _HASHES.items()},
    **{name: Replaced(_SCRIPT.format(name, function, "set")) for name, function in _SETS.items()},
    **{name: Replaced(_SORTED.format(name)) for name in _SORTED_SETS},
    "client": Replaced(
        "KeyspaceCache has no Redis client. Use django_keyspace.backend.DjangoRedisCache as the BACKEND for one."
    ),
}
"""The names of django-redis that have no counterpart, with what to use instead."""
