"""Sends the same generated commands to a real Redis and to a node, and compares replies and data.

KEYSPACE_REDIS_SEEDS=2000 runs more programs.
"""

import platform
import shutil
from collections.abc import Callable, Iterator
from random import Random
from typing import Any

import pytest

from django_keyspace.dialects.redis import blocking
from django_keyspace.dialects.redis.commands import COMMANDS
from django_keyspace.operations import collections
from tests.node.redis.differential import (
    DUMP,
    FAR_S,
    KEYS,
    SEEDS,
    Client,
    Words,
    alone,
    in_script,
    in_transaction,
    outcome,
    pipelined,
)
from tests.node.redis.differential import ours as ours
from tests.node.redis.differential import real as real

pytestmark = [pytest.mark.node, pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server")]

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
