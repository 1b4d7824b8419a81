"""Sends the same generated commands to a real Redis and to a store, and compares replies, errors and data.

KEYSPACE_REDIS_SEEDS=200 runs more of them.
"""

import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from random import Random
from typing import Any

import pytest

from django_keyspace.exceptions import CommandError, WrongType
from django_keyspace.operations.collections import COMMANDS
from django_keyspace.store import Store
from django_keyspace.store.collections import FUNCTIONS
from tests.store.collections.drawing import ALL_KEYS, FORMS, draw_command
from tests.store.collections.helpers import check_pages, run

redis = pytest.importorskip("redis")
pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server")]
SEEDS = int(os.environ.get("KEYSPACE_REDIS_SEEDS", "2"))
UNORDERED = {"hkeys", "hvals", "hgetall", "smembers", "sinter", "sunion", "sdiff"}
READ_ALL = [("hgetall",), ("smembers",), ("zrange", 0, -1, "withscores"), ("lrange", 0, -1)]


@pytest.fixture(scope="module")
def real(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    path = tmp_path_factory.mktemp("redis") / "s"
    command = ["redis-server", "--port", "0", "--unixsocket", str(path), "--save", ""]
    with subprocess.Popen(command, cwd=path.parent, stdout=subprocess.DEVNULL) as process:
        try:
            while not path.exists():
                assert process.poll() is None
                time.sleep(0.02)
            with redis.Redis(unix_socket_path=str(path), protocol=3) as client:
                client.response_callbacks.clear()
                yield client
        finally:
            process.kill()


def comparable(name: str, reply: Any) -> Any:
    if isinstance(reply, dict | set | tuple | list):
        items = [comparable("", item) for item in (reply.items() if isinstance(reply, dict) else reply)]
        return sorted(items) if name in UNORDERED else items
    return b"OK" if reply is True else reply


def compare(store: Store, real: Any, name: str, *words: Any) -> None:
    try:
        expected = comparable(name, real.execute_command(name, *words))
    except redis.ResponseError as error:
        expected = "WRONGTYPE" if "WRONGTYPE" in str(error) else str(error)[:18]
    try:
        found = comparable(name, run(store, name, *words))
    except (WrongType, CommandError) as error:
        found = "WRONGTYPE" if isinstance(error, WrongType) else str(error)[:18]
    assert found == expected, (name, words)
    assert type(found) is type(expected), (name, words)


def test_every_command_has_a_function_and_is_generated() -> None:
    assert set(FUNCTIONS) == {*COMMANDS, "portion"}
    assert set(COMMANDS) - set(FORMS) == {"hscan", "sscan", "zscan", "spop", "srandmember", "hrandfield", "zrandmember"}


def test_the_table_has_the_arities_of_redis(real: Any) -> None:
    for name, arity, flags, *_ in real.execute_command("COMMAND", "INFO", *COMMANDS):
        row = COMMANDS[name.decode()]
        assert (row.writes, row.grows) == (b"write" in flags, b"denyoom" in flags or name == b"smove"), name
        assert row.arity == arity or name in (b"zrank", b"zrevrank"), name  # Redis 7.2 has added an option


@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.parametrize("members", [12, 150, 900])
def test_replies_and_data_equal_those_of_redis(
    store: Store, real: Any, seed: int, members: int, request: pytest.FixtureRequest
) -> None:
    if members == 150:
        request.getfixturevalue("tiny_pages")
    random, depth = Random(f"{seed} {members}"), 0
    real.flushall()
    for turn in range(1, 1001):
        name, *words = draw_command(random, members)
        compare(store, real, name.decode(), *words)
        if turn % 100 == 0:
            depth = max(depth, check_pages(store))
            for key in ALL_KEYS:
                for reader, *rest in READ_ALL:
                    compare(store, real, reader, key, *rest)
    assert depth >= {12: 1, 150: 4, 900: 2}[members]
