"""Cases that only Redis can run as a peer: django-redis' own methods, its client, and the Keyspace and Kyoto clients."""

from collections.abc import Callable, Iterator
from typing import Any

from django.conf import settings
from django.core.cache import caches

from benchmarks import data
from benchmarks.feature_site.case import REDIS, Case, Step, write

LIMITER = """
local hits = redis.call('INCR', KEYS[1])
if hits == 1 then redis.call('EXPIRE', KEYS[1], 3600) end
return hits
"""
PIPED_KEYS = data.keys(200, "piped")
BULK = dict.fromkeys(data.keys(1_000, "bulk"), data.text(100))
BULK_KEYS = list(BULK)


def _score(number: int) -> int:
    """Return scores that are spread evenly."""
    return number * 104_729 % 1_000_003


def _collection_cases(size: int) -> Iterator[Case]:
    hash_key, set_key, list_key, board = (f"{kind}:{size}" for kind in ("hash", "set", "list", "board"))

    def fill(site: Any) -> list[str]:
        members = data.keys(site.scaled(size), "user")
        if not site.redis.exists(board):
            for chunk in data.chunks(members, 5_000):
                scores = {name: _score(int(name.rpartition(":")[2])) for name in chunk}
                site.redis.hset(hash_key, mapping=scores)
                site.redis.sadd(set_key, *chunk)
                site.redis.rpush(list_key, *chunk)
                site.redis.zadd(board, scores)
                site.compatible.zadd(board, scores)  # another key, since the cache adds its prefix
        return members

    def member(site: Any) -> str:
        members: list[str] = site.prepared
        return members[site.serial() % len(members)]

    reads: dict[str, Step] = {
        "redis hget": lambda site: site.redis.hget(hash_key, member(site)),
        "redis hgetall": lambda site: len(site.redis.hgetall(hash_key)),
        "redis sismember": lambda site: bool(site.redis.sismember(set_key, member(site))),
        "redis smembers": lambda site: len(site.redis.smembers(set_key)),
        "redis lrange of all": lambda site: len(site.redis.lrange(list_key, 0, -1)),
        "redis zrank": lambda site: site.redis.zrank(board, member(site)),
        "redis zrevrange of ten": lambda site: site.redis.zrevrange(board, 0, 9, withscores=True),
        "cache zrevrange of ten": lambda site: site.compatible.zrevrange(board, 0, 9),
    }
    writes: dict[str, Step] = {
        "redis hincrby": lambda site: site.redis.hincrby(hash_key, member(site)),
        "redis sadd and srem": lambda site: (site.redis.sadd(set_key, "guest"), site.redis.srem(set_key, "guest")),
        "redis rpush and lpop": lambda site: (site.redis.rpush(list_key, "job"), site.redis.lpop(list_key)),
        "redis zadd": lambda site: site.redis.zadd(board, {member(site): _score(site.serial())}),
        "cache zincrby": lambda site: site.compatible.zincrby(board, 1_000, member(site)),
    }
    for title, run in reads.items():
        yield Case(f"{title}, {size:,} members", run, REDIS, setup=fill)
    for title, run in writes.items():
        yield write(f"{title}, {size:,} members", run, REDIS, setup=fill)


def _count_hit(client: Any) -> object:
    return client.pipeline().incr("hits").expire("hits", 3_600).execute()


def _slide_window(site: Any) -> object:
    now = site.serial()
    pipeline = site.redis.pipeline()
    pipeline.zadd("window", {f"hit{now}": now})
    pipeline.zremrangebyscore("window", "-inf", now - 50)
    pipeline.zcard("window")
    pipeline.expire("window", 3_600)
    return pipeline.execute()


def _pipeline_case(name: str, command: Callable[[Any, str], object], is_transaction: bool = True) -> Case:
    def run(site: Any) -> int:
        pipeline = site.redis.pipeline(transaction=is_transaction)
        for key in PIPED_KEYS:
            command(pipeline, key)
        return len(pipeline.execute())

    return Case(f"redis pipeline of 200 {name}", run, REDIS)


def _durable_client(site: Any) -> Any:
    return caches["durable-compatible"].client.get_client() if site.is_keyspace else site.redis


def _fill_haystack(site: Any) -> None:
    for chunk in data.chunks(data.keys(site.scaled(5_000), "hay"), 1_000):
        site.compatible.set_many(dict.fromkeys(chunk, 1), None)


def _add_needles(site: Any) -> None:
    site.compatible.set_many({f"bench:hay:{number}:needle": 1 for number in range(20)}, None)


def _pattern_case(name: str, run: Step) -> Case:
    return Case(f"cache {name}, 20 of 5,000 keys", run, REDIS, setup=_fill_haystack, before=_add_needles)


def _client_case(title: str, ours: Callable[[Any], object], redis: Callable[[Any], object]) -> Case:
    """Return a case of the Keyspace or the Kyoto client, beside redis-py's nearest command."""

    def connect(site: Any) -> Any:
        from django_keyspace import keyspace, kyoto

        if not site.is_keyspace:
            site.redis.mset(BULK)
            return site.redis
        tycoon = kyoto.KyotoTycoon(settings.CLIENTS_LOCATION)
        tycoon.set_bulk(BULK)
        return tycoon if title.startswith("Kyoto") else keyspace.Client(settings.CLIENTS_LOCATION)

    return write(title, lambda site: (ours if site.is_keyspace else redis)(site.prepared), REDIS, setup=connect)


def _submit(client: Any, command: Callable[[str], object]) -> None:
    client.begin()
    for key in BULK:
        command(key)
    client.submit()


def _pass_through_queue(client: Any) -> object:
    from django_keyspace.kyoto import Queue

    queue = Queue(client, "jobs")
    queue.add("job")
    return queue.pop()


CASES = [
    *_collection_cases(100),
    *_collection_cases(20_000),
    Case("redis set", lambda site: site.redis.set(f"plain:{site.serial()}", "value", ex=3_600), REDIS),
    Case("redis get", lambda site: site.redis.get("read"), REDIS, setup=lambda site: site.redis.set("read", "value")),
    Case("redis eval", lambda site: site.redis.eval(LIMITER, 1, "limited"), REDIS),
    write("redis zadd of 1,000", lambda site: site.redis.zadd("bulk", dict.fromkeys(BULK, site.serial())), REDIS),
    write("redis pipeline of incr and expire", lambda site: _count_hit(site.redis), REDIS),
    Case("redis pipeline of a sliding window", _slide_window, REDIS),
    _pipeline_case("set", lambda pipeline, key: pipeline.set(key, "value", ex=3_600)),
    _pipeline_case("get", lambda pipeline, key: pipeline.get(key), is_transaction=False),
    _pipeline_case("hincrby", lambda pipeline, key: pipeline.hincrby("totals", key)),
    _pattern_case("keys", lambda site: len(site.compatible.keys("*:needle"))),
    _pattern_case("delete_pattern", lambda site: site.compatible.delete_pattern("*:needle")),
    write("redis set, durable", lambda site: site.prepared.set("kept", site.serial()), REDIS, setup=_durable_client),
    write(
        "redis pipeline of incr and expire, durable",
        lambda site: _count_hit(site.prepared),
        REDIS,
        setup=_durable_client,
    ),
    _client_case(
        "Keyspace client: batch of 1,000 get",
        lambda client: _submit(client, client.get),
        lambda redis: redis.mget(BULK_KEYS),
    ),
    _client_case(
        "Keyspace client: batch of 1,000 set, durable",
        lambda client: _submit(client, lambda key: client.set(key, BULK[key])),
        lambda redis: redis.mset(BULK),
    ),
    _client_case(
        "Kyoto client: get_bulk of 1,000",
        lambda client: client.get_bulk(BULK_KEYS),
        lambda redis: redis.mget(BULK_KEYS),
    ),
    _client_case(
        "Kyoto client: set_bulk of 1,000, durable", lambda client: client.set_bulk(BULK), lambda redis: redis.mset(BULK)
    ),
    _client_case(
        "Kyoto client: Queue.add and pop, durable",
        _pass_through_queue,
        lambda redis: (redis.rpush("jobs", "job"), redis.lpop("jobs")),
    ),
]
