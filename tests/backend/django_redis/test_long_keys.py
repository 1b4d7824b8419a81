"""Redis commands take keys beyond the store's limit, in the process and on a node's port."""

from hashlib import sha256

import pytest
import redis

from django_keyspace.backend import DjangoRedisCache
from django_keyspace.backend.django_redis import connection
from django_keyspace.testing import running_node

LONG = "k" * 1100
PROGRAM = """
set @a @value; mset @b @value @c 3; msetnx @d 1 @a 2; mget @a @b @c @d; incr @c; incrbyfloat @c 1; append @a x; getex @a
setrange @a 0 y; expire @a 100 nx; persist @a; rename @a @e; renamenx @e @b; copy @e @f; getdel @f; exists @a @e @f; type @e
hset @h1 @field @value; hkeys @h1; hset @h1 f 2; sadd @s 1 @member; smove @s @t @member; sunionstore @u @s @t; sinter @u @t
sintercard 2 @s @u limit 5; zadd @z 1 a 2 b 3 c 4 d; zunionstore @y 2 @z @s weights 2 3; zdiff 2 @y @z; zrangestore @x @z 0 1
zmpop 2 @none @z min; bzpopmax @none @z 1; rpush @l 2 1 3 4 5 6; mset @w1 9 @w2 8; sort_ro @l
sort @l by @w* get @w* get @h*->f store @sorted; lrange @sorted 0 -1; lmpop 2 @none @l left; blpop @none @l 1
lmove @l @m left left; blmove @l @m left left 1; brpoplpush @l @m 1; lrange @m 0 -1; del @b @c @none; dbsize
"""
COMMANDS = [command.replace("@", LONG).split() for command in PROGRAM.strip().replace("\n", ";").split(";")]


@pytest.fixture(scope="module")
def port_url():
    with running_node(redis="127.0.0.1:0") as node:
        yield node.facts["redis"]


@pytest.fixture(params=["process", pytest.param("port", marks=pytest.mark.node)])
def client(request, store_folder):
    if request.param == "process":
        yield DjangoRedisCache(store_folder, {}).client.get_client()
        return
    with redis.Redis.from_url(request.getfixturevalue("port_url"), protocol=2) as client:
        client.flushall()
        yield client


def replies(client, form):
    if form == "script":
        allowed = [words for words in COMMANDS if not words[0].startswith("b")]  # Redis 7.0 refuses blocking pops here
        return [client.eval("return redis.call(unpack(KEYS))", len(words), *words) for words in allowed]
    runner = client if form == "single" else client.pipeline(transaction=form == "transaction")
    results = [runner.execute_command(*words) for words in COMMANDS]
    return results if runner is client else runner.execute()


@pytest.mark.parametrize("form", ["single", "pipeline", "transaction", "script"])
def test_replies_are_those_of_redis(client, redis_url, form):
    with redis.Redis.from_url(redis_url, protocol=2) as real:
        real.flushall()
        assert replies(client, form) == replies(real, form)


def test_watch(client):
    with client.pipeline() as pipeline, pytest.raises(redis.WatchError):
        pipeline.watch("short", LONG)
        client.set(LONG, 1)
        pipeline.multi()
        pipeline.set(LONG, 2).execute()


def test_a_waiting_pop_returns_the_whole_key(make_cache, monkeypatch):
    client, pause = make_cache().client.get_client(), connection.Waiter.next_pause_s
    monkeypatch.setattr(connection.Waiter, "next_pause_s", lambda self: client.rpush(LONG, "job") and pause(self))
    assert client.blpop(LONG, 30) == (LONG.encode(), b"job")


def test_listed_names_are_text_and_work_as_keys(client):
    keys = ["k" * shift + "🍐" * 300 for shift in range(4)]
    client.mset({key: key for key in keys})
    names = [name.decode() for name in client.scan_iter(count=1)]
    assert {value.decode() for value in client.mget(names)} == set(keys) and client.delete(*names) == 4


def test_the_stored_names(client):
    client.mset({b"k" * 1024: 1, b"k" * 1025: 2})
    assert client.keys() == [b"k" * 952 + b"#sha256-" + sha256(b"k" * 1025).hexdigest().encode(), b"k" * 1024]
