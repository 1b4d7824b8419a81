"""The worker's code, run in this process: its replies, and the limits that it sets before running a script."""

import os
import types
import zlib
from typing import Any

import pytest
from lupa import lua54

from django_keyspace.scripting import worker
from django_keyspace.scripting.values import decode, encode

MIB = 2**20


@pytest.fixture
def frames(monkeypatch: pytest.MonkeyPatch) -> list[tuple[bytes, bytes]]:
    """What the worker sends. Its limit of processor time would be this process's."""
    sent: list[tuple[bytes, bytes]] = []
    monkeypatch.setattr(worker, "write_frame", lambda letter, data: sent.append((letter, data)))
    monkeypatch.setattr(worker, "_limit_cpu", lambda cpu_s: None)
    return sent


@pytest.fixture(scope="module")
def lua() -> worker.Interpreter:
    return worker.Interpreter(lua54)


def order(source: str, *arguments: Any, memory_bytes: int = 16 * MIB, function: str = "f") -> bytes:
    request = encode([[("test.lua", source)], "kyoto", function]) + encode(list(arguments))
    return worker._ORDER.pack(memory_bytes, 5) + request


def test_requests_are_processed_until_the_input_ends(
    frames: list[Any], lua: worker.Interpreter, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers = [encode(41), b"Eno"]
    monkeypatch.setattr(worker, "read_frame", lambda: answers.pop(0))
    orders = [
        order("function f(a) return db:get('k') + a end", 1),
        order("function f() return db:get('k') end"),
        order("function f() local t = {} while true do t[#t + 1] = ('x'):rep(1e5) .. #t end end"),
        order("function f("),
        order("", function="no_such"),
    ]

    def read() -> bytes:
        if not orders:
            raise EOFError
        return orders.pop(0)

    with pytest.raises(EOFError):
        worker.serve(read, lambda each: worker.run(each, lua, lua))
    assert [letter for letter, _ in frames] == [b"K", b"C", b"R", b"C", b"X", b"X", b"X", b"X"]
    assert decode(frames[2][1]) == 42
    assert [content.partition(b"\0")[0] for letter, content in frames if letter == b"X"] == [
        b"failed",
        b"limit",
        b"syntax",
        b"unknown",
    ]


def test_tiny_memory_limit_is_reported_as_a_limit(frames: list[Any], lua: worker.Interpreter) -> None:
    assert worker.run(order("function f() end", memory_bytes=1000), lua, lua)[0] == b"X"


def test_libraries(lua: worker.Interpreter) -> None:
    assert b"\nkyoto.hset kyoto/hashes.lua\n" in lua.index
    assert b"\ntokyo.seize tokyo/records.lua\n" in lua.index
    assert lua.fetch(b"kyoto/hashes.lua").startswith(b"\x1bLua")
    assert lua.fetch(b"../values.py") == lua.fetch(7) == b""


def test_each_call_draws_other_random_numbers(frames: list[Any], lua: worker.Interpreter) -> None:
    for source in (
        "function f() return math.random(0) end",
        "function f() math.randomseed() return math.random(0) end",
    ):
        assert len({worker.run(order(source), lua, lua) for _ in range(30)}) == 30


@pytest.mark.parametrize(("machine", "checksum"), [("x86_64", 0xBE988D68), ("aarch64", 0x08E7B0C1)])
def test_the_numbers_of_refused_system_calls(machine: str, checksum: int) -> None:
    column, _ = worker._MACHINES[machine]
    numbers = [row[column] for row in worker._REFUSED_CALLS.values() if row[column] is not None]
    assert zlib.crc32(repr(numbers).encode()) == checksum


def test_lua_cannot_access_python_attributes() -> None:
    runtime = lua54.LuaRuntime(encoding=None, attribute_filter=worker.refuse_attribute)
    with pytest.raises(AttributeError):
        runtime.execute(b"local f = ... return f.__globals__", worker.run)


def test_worker_sets_its_resource_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    import resource

    given: dict[Any, tuple[int, int]] = {}

    def setrlimit(number: int, limits: tuple[int, int]) -> None:
        if number == resource.RLIMIT_CORE:
            raise ValueError("not here")
        given[number] = limits

    fake = types.SimpleNamespace(
        **{
            name: getattr(resource, name)
            for name in dir(resource)
            if name.startswith("RLIMIT_") or name == "RLIM_INFINITY"
        },
        RUSAGE_SELF=resource.RUSAGE_SELF,
        getpagesize=resource.getpagesize,
        getrusage=resource.getrusage,
        getrlimit=lambda number: (
            resource.RLIM_INFINITY,
            7 if number == resource.RLIMIT_NPROC else resource.RLIM_INFINITY,
        ),
        setrlimit=setrlimit,
    )
    monkeypatch.setitem(__import__("sys").modules, "resource", fake)
    worker.enter_sandbox(64 * MIB)
    assert given[resource.RLIMIT_NOFILE] == given[resource.RLIMIT_FSIZE] == given[resource.RLIMIT_NPROC] == (0, 0)
    if os.path.exists("/proc/self/statm"):
        assert given[resource.RLIMIT_AS][0] > 4 * 64 * MIB
    worker._limit_cpu(3)
    soft, hard = given[resource.RLIMIT_CPU]
    assert soft >= 4 and hard == resource.RLIM_INFINITY
    worker._limit(fake, "RLIMIT_NONE", 0, 0)


def test_a_worker_says_why_it_is_not_ready(frames: list[Any], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        worker, "enter_sandbox", lambda memory_bytes_max: (_ for _ in ()).throw(OSError("no limits here"))
    )
    monkeypatch.setattr(worker.sys, "path", list(worker.sys.path))
    worker.main(["/no/such/folder", str(64 * MIB)])
    assert frames == [(b"E", b"OSError('no limits here')")]
