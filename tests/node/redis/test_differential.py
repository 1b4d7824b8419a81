"""Sends the same generated commands to a real Redis and to a node, and compares replies and data.

KEYSPACE_REDIS_SEEDS=2000 runs more programs.
"""

from __future__ import annotations

import contextlib
import os
import platform
import shutil
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from random import Random
from typing import Any

import pytest

from django_keyspace.dialects.redis import blocking
from django_keyspace.dialects.redis.commands import COMMANDS
from django_keyspace.operations import collections
from django_keyspace.testing import running_cluster, running_node
from tests.node.redis.helpers import address_of

pytestmark = [pytest.mark.node, pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server")]
SEEDS = int(os.environ.get("KEYSPACE_REDIS_SEEDS", "40"))
Words = list[str]

KEYS = ["a", "b", "c:1", "\xff\0"]
FAR_S = 4_000_000_000
# Redis adds in the processor's long double. Elsewhere than on x86, only exact sums are comparable.
INEXACT = ["0.1", "0.2", "1000.1", "-1e-3"] if platform.machine() == "x86_64" else []
CHOICES = {
    "key": KEYS,
    "value": ["", "0", "5", "-7", "007", " 5", "1.50", "abc", "\xc3", "\xa4", "\0\r\n", str(2**63 - 1), *INEXACT],
    "integer": ["0", "1", "-3", "40", "1.5", "+1", "x", str(2**63 - 1), str(-(2**63))],
    "float": ["1", "0.5", "-2.25", "1e3", ".5", "x", "inf", "nan", "1_0", *INEXACT],
    "index": ["0", "1", "3", "-1", "-2", "-9", "x"],
    "seconds": ["{}000", "{}000", "{}000", "0", "-1", "x", str(2**63 - 1)],
    "ms": ["{}000000", "{}000000", "0", "-1"],
    "at": [str(FAR_S), str(FAR_S + 1), "1", "0", "-1"],
    "at_ms": [f"{FAR_S}000", f"{FAR_S}600", "1", "0"],
    "pattern": ["*", "?", "c:*", "[^a]*", "[a-b]", "\\a"],
    "database": ["0", "0", "1", "99", "x"],
}
EXPIRIES = "EX seconds|PX ms|EXAT at|PXAT at_ms"
CONDITIONS = "NX|xx|GT|LT|NX|XX|GT|LT|BAD"
FORMS = {
    **dict.fromkeys("GET GETDEL STRLEN INCR DECR TYPE PERSIST TTL PTTL EXPIRETIME PEXPIRETIME".split(), ("key", "")),  # noqa: SIM905
    **dict.fromkeys(["MGET", "DEL", "UNLINK", "EXISTS", "TOUCH"], ("key", "key")),
    **dict.fromkeys(["SETNX", "GETSET", "APPEND"], ("key value", "")),
    **dict.fromkeys(["MSET", "MSETNX"], ("key value", "key value|key value|key")),
    **dict.fromkeys(["INCRBY", "DECRBY"], ("key integer", "")),
    **dict.fromkeys(["FLUSHDB", "FLUSHALL"], ("", "SYNC|BAD")),
    "SET": ("key value", f"NX|XX|get|KEEPTTL|{EXPIRIES}"),
    "GETEX": ("key", f"PERSIST|NX|{EXPIRIES}"),
    "SETEX": ("key seconds value", ""),
    "PSETEX": ("key ms value", ""),
    "GETRANGE": ("key index index", ""),
    "SETRANGE": ("key index value", ""),
    "INCRBYFLOAT": ("key float", ""),
    **dict.fromkeys(["RENAME", "RENAMENX"], ("key key", "")),
    "COPY": ("key key", "REPLACE|replace|DB database|DB"),
    **dict.fromkeys(["SORT", "SORT_RO"], ("key", "ALPHA|LIMIT index index|STORE key|BY")),
    "EXPIRE": ("key seconds", CONDITIONS),
    "PEXPIRE": ("key ms", CONDITIONS),
    "EXPIREAT": ("key at", CONDITIONS),
    "PEXPIREAT": ("key at_ms", CONDITIONS),
    "KEYS": ("pattern", ""),
    "SCAN": ("0 COUNT 1000", "MATCH pattern|TYPE string|TYPE hash"),
    "DBSIZE": ("", ""),
    "SELECT": ("database", ""),
    "PING": ("", "value"),
    "ECHO": ("value", ""),
}
"""The required arguments of each command, and its options."""
DUMP = [
    command
    for database in "01"
    for command in [["SELECT", database], ["KEYS", "*"], ["MGET", *KEYS], *(["PEXPIRETIME", key] for key in KEYS)]
]


def programs(random: Random) -> Iterator[list[Words]]:
    # No lifetime is used twice, or GT and LT would depend on the millisecond.
    lifetimes = iter(random.sample(range(1, 1000), 200))
    for _ in range(8):
        program = []
        for name in random.choices([*FORMS, *["SET", "MSET"] * 4], k=random.randint(1, 8)):
            required, options = FORMS[name]
            form = " ".join([name, required, *random.choices(options.split("|"), k=random.choice([0, 0, 1, 1, 2]))])
            words = [random.choice(CHOICES.get(word, [word])) for word in form.split()]
            words = [word.format(next(lifetimes)) if "{}" in word else word for word in words]
            if name == "DBSIZE":  # Redis counts expired keys until they are accessed
                program.append(["EXISTS", *KEYS])
            program.append(words[:1] if random.random() < 0.01 else words)
        yield program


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


def test_every_command_on_data_is_generated() -> None:
    on_data = {name.upper() for name, row in COMMANDS.items() if row.kind not in ("session", "server", "control")}
    on_data -= {name.decode().upper() for name in blocking.COMMAND_NAMES}  # see test_blocking.py
    assert on_data - set(FORMS) == {"MEMORY", "TIME", *map(str.upper, collections.COMMANDS)}


@pytest.mark.slow
@pytest.mark.parametrize("run", [alone, pipelined, in_transaction, in_script])
def test_generated_programs(real: Client, ours: Client, run: Callable[[Client, list[Words]], Any]) -> None:
    for seed in range(SEEDS):
        for client in (real, ours):
            client.send(["RESET"], ["FLUSHALL"], ["HELLO", "23"[seed % 2]])
        for program in programs(Random(f"{run.__name__} {seed}")):
            assert outcome(run, ours, program) == outcome(run, real, program), f"seed {seed}"
        assert outcome(pipelined, ours, DUMP) == outcome(pipelined, real, DUMP), f"seed {seed}"


@pytest.mark.parametrize(
    "text",
    [
        "FLUSHDB; SET a 1; GETEX a; FLUSHALL; SET b 1; " * 10 + "DBSIZE",
        "MULTI; INCR a; EXPIRE a 1000 NX; EXEC; TTL a",
        "MULTI; SET a 1; APPEND a 2; INCR a; INCRBYFLOAT a 0.5; FLUSHDB; SETRANGE b 1 x; DBSIZE; EXEC",
        "WATCH a; SET a 1; MULTI; SELECT 1; CLIENT SETNAME x; EXEC; GET a; CLIENT GETNAME",
        "WATCH a; SET a 1; MULTI; SETRANGE b 0 x; EXEC",
        "SET a 1; WATCH a; SELECT 1; MULTI; SETRANGE a 0 x; UNWATCH; CLIENT GETNAME; GET a; EXEC",
        "MULTI; SET a 1; NOTHING x; EXEC; EXEC; DISCARD",
        "MULTI; MULTI; WATCH a; SET a 1; EXEC; MULTI; EXEC; MULTI; DEL a; DISCARD",
    ],
)
def test_written_programs(real: Client, ours: Client, text: str) -> None:
    program = [["RESET"], ["FLUSHALL"], *(command.split() for command in text.split(";")), *DUMP]
    assert outcome(pipelined, ours, program) == outcome(pipelined, real, program)


@pytest.mark.parametrize(
    "source",
    [
        "return redis.pcall('GET', 'none') and 'found' or 'missing'",
        "return redis.pcall('SET', 'a', 1, 'NX') and 'acquired' or 'busy'",
        "local x = 1\nredis.call('INCR', 'a')",
        "return {pcall(redis.call, 'INCR', 'a')}",
        "return {redis.pcall('SET', 'a', true), redis.pcall('SET', 'a', nil), redis.pcall('SET', 'a', {}), redis.pcall()}",
        "return redis.pcall('MULTI')",
        "return redis.call('MSET', 'a', 10 / 2, 'b', 0.25, 'c:1', tostring(10 / 2))",
        "return {1.9, -1.9, true, false, {}, {ok = 1}, {ok = 'a', err = 'NO b'}, type, nil, 1}",
        "return {redis.error_reply('oops'), redis.error_reply('-MY oops'), redis.status_reply('a\\r\\nb')}",
        "error('oops')",
        "error({err = 'MY oops'})",
        "redis.replicate_commands() return redis.sha1hex('a')",
        "redis.call('SET', 'b', 1) return redis.error_reply('MY oops')",
        "return #redis.call('TIME')",
    ],
)
def test_scripts(real: Client, ours: Client, source: str) -> None:
    program = [["RESET"], ["FLUSHALL"], ["SET", "a", "text"], ["EVAL", source, "0"], *DUMP]
    assert outcome(pipelined, ours, program) == outcome(pipelined, real, program)
