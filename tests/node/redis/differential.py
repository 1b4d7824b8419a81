"""Sends the same commands to a node and to a real Redis, and makes their replies comparable."""

import contextlib
import os
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from django_keyspace.testing import running_cluster, running_node
from tests.node.redis.helpers import address_of

SEEDS = int(os.environ.get("KEYSPACE_REDIS_SEEDS", "40"))
Words = list[str]
KEYS = ["a", "b", "c:1", "\xff\0"]
FAR_S = 4_000_000_000
DUMP = [
    command
    for database in "01"
    for command in [["SELECT", database], ["KEYS", "*"], ["MGET", *KEYS], *(["PEXPIRETIME", key] for key in KEYS)]
]


class Client:
    """A client that keeps the type of each reply, and does not interpret it."""

    def __init__(self, stream: socket.socket) -> None:
        stream.settimeout(60)
        self.file = stream.makefile("rwb")
        stream.close()  # the file keeps it open

    def close(self) -> None:
        self.file.close()

    def send(self, *commands: Words) -> list[Any]:
        for words in commands:
            text = f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)
            self.file.write(text.encode("latin-1"))
        self.file.flush()
        return [self.read() for _ in commands]

    def read(self) -> Any:
        line = self.file.readline().decode("latin-1")[:-2]
        if line[0] not in "$*%~:" or line in ("$-1", "*-1"):
            return line
        number = int(line[1:])
        if line[0] in "*%~":
            items = [self.read() for _ in range(number * (2 if line[0] == "%" else 1))]
            return items if line[0] == "*" else (line[0], items)
        return number if line[0] == ":" else self.file.read(number + 2)[:-2]


@pytest.fixture(scope="module")
def real(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    path = tmp_path_factory.mktemp("redis") / "s"
    command = ["redis-server", "--port", "0", "--unixsocket", str(path), "--save", ""]
    with subprocess.Popen(command, cwd=path.parent, stdout=subprocess.DEVNULL) as process:
        try:
            stream = socket.socket(socket.AF_UNIX)
            while stream.connect_ex(str(path)):
                assert process.poll() is None
                time.sleep(0.02)
            with contextlib.closing(Client(stream)) as client:
                yield client
        finally:
            process.kill()


@pytest.fixture(scope="module", params=["node", pytest.param("follower", marks=pytest.mark.slow)])
def ours(request: pytest.FixtureRequest) -> Iterator[Client]:
    with contextlib.ExitStack() as stack:
        if request.param == "node":
            node = stack.enter_context(running_node(redis="127.0.0.1:0"))
        else:
            # On a busy machine, a write of thousands of members outlasts the default timeout, and the leader steps down.
            cluster = stack.enter_context(running_cluster(2, redis="127.0.0.1:0", election_timeout_ms=3_000))
            node = next(one for name, one in cluster.nodes.items() if name != cluster.leader().node_id)
        yield stack.enter_context(contextlib.closing(Client(socket.create_connection(address_of(node)))))


def alone(client: Client, program: list[Words]) -> Any:
    return [client.send(words)[0] for words in program]


def pipelined(client: Client, program: list[Words]) -> Any:
    return client.send(*program)


def in_transaction(client: Client, program: list[Words]) -> Any:
    return client.send(["WATCH", "a"], ["MULTI"], *program, ["EXEC"])[-1]


def in_script(client: Client, program: list[Words]) -> Any:
    # Lua 5.1 would round large integers, so only their sign is compared.
    source = "local function call(...) local r = redis.pcall(...) "
    source += "if type(r) == 'number' and math.abs(r + 0.0) > 2^53 then return r > 0 end return r end return {"
    arguments: Words = []
    for words in program:
        source += f"call(unpack(ARGV, {len(arguments) + 1}, {len(arguments) + len(words)})), "
        arguments += words
    return client.send(["EVAL", source + "}", "0", *arguments])[0]


def comparable(words: Words, reply: Any) -> Any:
    """Remove what may differ: the order of keys, and the time that has passed."""
    name = words[0]
    if name in ("KEYS", "SCAN") and isinstance(reply, list):
        return sorted(reply) if name == "KEYS" else [reply[0], sorted(reply[1])]
    if name.endswith(("TTL", "EXPIRETIME")) and isinstance(reply, int) and reply > 0:
        seconds = reply / (1000 if name[0] == "P" else 1) + (time.time() if name.endswith("TTL") else 0)
        if seconds < FAR_S - 500:
            return "in", round(seconds - time.time(), -3)
        return ("at", round(seconds, -3)) if name.endswith("TTL") else reply
    return reply


def outcome(run: Callable[[Client, list[Words]], Any], client: Client, program: list[Words]) -> Any:
    replies = run(client, program)
    if not isinstance(replies, list):
        return replies
    return [(words, comparable(words, reply)) for words, reply in zip(program, replies, strict=True)]
