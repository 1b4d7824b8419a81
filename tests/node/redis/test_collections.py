"""Sends the same commands on collections to a real Redis, to a node's Redis port, and to the client in the process."""

import contextlib
import shutil
from collections.abc import Iterator
from random import Random
from typing import Any

import pytest
import redis

from tests.backend.django_redis.conftest import long_lived, make_cache, place, redis_url  # noqa: F401
from tests.node.redis.differential import SEEDS, alone, in_script, in_transaction, ours, pipelined, real  # noqa: F401
from tests.store.collections.drawing import ALL_KEYS, draw_command

pytestmark = [
    pytest.mark.node,
    pytest.mark.slow,
    pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server"),
]

ON_KEYS = [
    *(
        "GET {}",
        "MGET {} {}",
        "GETDEL {}",
        "GETSET {} 1",
        "GETEX {} EX 5000",
        "GETEX {} EX 0",
        "SET {} 1 GET",
        "SET {} 1 NX",
    ),
    *("SET {} 1", "STRLEN {}", "INCR {}", "APPEND {} x", "INCRBYFLOAT {} 1", "SETRANGE {} 0 x", "GETRANGE {} 0 1"),
    *("TYPE {}", "DEL {}", "DEL {} {}", "EXISTS {}", "EXPIRE {} 5000 NX", "PERSIST {}", "RENAME {} {}"),
    *(
        "SCAN 0 COUNT 100 TYPE zset",
        "HSCAN {} 0 COUNT 1000",
        "SSCAN {} 0 COUNT 1000 MATCH m1*",
        "ZSCAN {} 0 COUNT 1000",
    ),
    *("RENAMENX {} {}", "COPY {} {}", "COPY {} {} REPLACE"),
    *(
        "SORT {}",
        "SORT {} ALPHA DESC LIMIT 1 3",
        "SORT l1 DESC STORE {}",
        "SORT {} ALPHA STORE {}",
        "SORT_RO l2 BY x DESC",
    ),
    *("SPOP {} 1000", "SPOP none", "SRANDMEMBER {} 1000", "HRANDFIELD {} 1000", "ZRANDMEMBER {} 1000"),
]
UNORDERED = {
    "smembers",
    "sinter",
    "sunion",
    "sdiff",
    "spop",
    "srandmember",
    "hkeys",
    "hvals",
    "hrandfield",
    "zrandmember",
    "scan",
}
DUMP = [
    form.format(key).split()
    for key in ALL_KEYS
    for form in ("GET {}", "HGETALL {}", "SMEMBERS {}", "ZRANGE {} 0 -1 WITHSCORES", "LRANGE {} 0 -1")
]


def programs(random: Random) -> Iterator[list[list[str]]]:
    def draw() -> list[str]:
        if random.random() < 0.2:
            # The results of lexical ranges are only defined for x1, whose scores are equal.
            return random.choice(ON_KEYS).format(*random.choices([key for key in ALL_KEYS if key != "x1"], k=2)).split()
        return [word.decode("latin-1") for word in draw_command(random, 12)]

    for _ in range(8):
        yield [draw() for _ in range(random.randint(1, 10))]
    yield DUMP


def comparable(name: str, reply: Any) -> Any:
    """Remove what may differ: the order of a set or hash, the digits of a score, and the wording of an error."""
    if isinstance(reply, Exception):
        return type(reply), str(reply).startswith("WRONGTYPE")
    if isinstance(reply, tuple):
        return reply[0], comparable(name, reply[1])
    if isinstance(reply, list):
        items = [comparable(name, item) for item in reply]
        if name == "hgetall" or (name in ("hscan", "zscan") and not (items and isinstance(items[-1], list))):
            return sorted(zip(items[::2], items[1::2], strict=True), key=repr)
        return sorted(items, key=repr) if name in UNORDERED or name == "sscan" else items
    if isinstance(reply, str) and reply[0] == "-":
        return reply.split()[0]
    if name[0] == "z" and isinstance(reply, str | bytes):
        is_double = reply[:1] == ","
        with contextlib.suppress(ValueError):
            return is_double, float(reply[is_double:])
    return reply


def outcome(run: Any, client: Any, program: list[list[str]]) -> list[Any]:
    replies = run(client, program)
    return [(words, comparable(words[0].lower(), reply)) for words, reply in zip(program, replies, strict=True)]


@pytest.mark.parametrize("run", [alone, pipelined, in_transaction, in_script])
def test_redis_port_matches_real_redis(real: Any, ours: Any, run: Any) -> None:  # noqa: F811
    for seed in range(SEEDS // 5):
        for client in (real, ours):
            client.send(["RESET"], ["FLUSHALL"], ["HELLO", "23"[seed % 2]])
        for program in programs(Random(f"{run.__name__} {seed}")):
            assert outcome(run, ours, program) == outcome(run, real, program), f"seed {seed}"


def test_sort_with_patterns(real: Any, ours: Any) -> None:  # noqa: F811
    program = [["RESET"], ["FLUSHALL"], ["RPUSH", "l", "3", "1", "10", "2", "", "1"], ["SADD", "s", "3", "1", "10"]]
    program += [["ZADD", "z", "1", "3", "2", "10", "3", "1"], ["MSET", "w1", "9", "w2", "-1.5", "w3", "7", "t3", "x"]]
    program += [["HSET", f"h{number}", "f", value] for number, value in [(1, "5"), (2, "40"), (3, "6"), (10, "7")]]
    options = (
        "BY w*|BY h*->f|BY t*|BY h*|GET #|GET w*|GET h*->f|GET h*->|GET w*->f|GET w|DESC|ASC|LIMIT 1 2|LIMIT -1 -1"
    )
    random = Random(1)
    for _ in range(60):
        words = " ".join(random.choices([*options.split("|"), "STORE out"], k=random.randint(0, 4))).split()
        program += [["SORT", random.choice("lsz"), *words], ["LRANGE", "out", "0", "-1"]]
    program += [["SORT", "l", "BY", "none", "DESC"], ["SORT", "z", "BY", "none"], ["SORT", "z", "BY", "w*", "ALPHA"]]
    assert outcome(pipelined, ours, program) == outcome(pipelined, real, program)


@pytest.mark.parametrize("name", ["SPOP", "SRANDMEMBER", "HRANDFIELD", "ZRANDMEMBER"])
def test_a_count_that_overflows(ours: Any, name: str) -> None:  # noqa: F811
    assert ours.send([name, "none", str(-(2**63))])[0].startswith("-ERR value is out of range")


def test_copy_of_a_large_collection_to_another_database(ours: Any) -> None:  # noqa: F811
    pairs = [word for number in range(11_000) for word in (str(number), f"m{number}")]
    ours.send(["RESET"], ["FLUSHALL"], ["ZADD", "z", *pairs], ["EXPIRE", "z", "1000"])
    read = [["ZRANGE", "z", "0", "-1", "WITHSCORES"], ["PEXPIRETIME", "z"]]
    original = ours.send(*read)
    assert ours.send(["COPY", "z", "z", "DB", "1"], ["DEL", "z"], ["SELECT", "1"], *read) == [1, 1, "+OK", *original]


class RawReplies:
    """Sends through redis-py without its conversions of replies."""

    def __init__(self, client: redis.Redis) -> None:
        self.client = redis.Redis(connection_pool=client.connection_pool)
        self.client.response_callbacks.clear()

    def send(self, *commands: list[str], transaction: bool = False) -> list[Any]:
        pipeline = self.client.pipeline(transaction)
        for name, *words in commands:
            pipeline.execute_command(name, *(word.encode("latin-1") for word in words))
        return pipeline.execute(raise_on_error=False)


def in_pipeline_transaction(client: RawReplies, program: list[list[str]]) -> Any:
    return client.send(*program, transaction=True)


@pytest.mark.parametrize("run", [alone, pipelined, in_pipeline_transaction, in_script])
def test_in_process_client_matches_real_redis(redis_url: str, make_cache: Any, run: Any) -> None:  # noqa: F811
    with redis.Redis.from_url(redis_url, protocol=2) as server:
        theirs, client = RawReplies(server), RawReplies(make_cache().client.get_client())
        for seed in range(SEEDS // 10):
            for one in (theirs, client):
                one.send(["FLUSHDB"])
            for program in programs(Random(f"{run.__name__} {seed}")):
                assert outcome(run, client, program) == outcome(run, theirs, program), f"seed {seed}"
