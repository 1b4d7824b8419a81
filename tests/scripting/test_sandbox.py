"""Each layer of the sandbox by itself, since one would hide the loss of another. These scripts are bounded and harmless."""

import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from lupa import lua51, lua54

from django_keyspace.exceptions import ScriptLimit
from django_keyspace.scripting import ScriptRunner, database, pool, worker
from django_keyspace.scripting.values import encode
from django_keyspace.store import Store
from tests.scripting.helpers import call

MEMORY_BYTES = 16 * 2**20
VERSIONS = pytest.mark.parametrize(
    ("lua", "files"), [(lua54, ()), (lua51, (["lua51.lua"], ["redis"]))], ids=["5.4", "5.1"]
)


@VERSIONS
def test_valid_bytecode_is_refused(lua: Any, files: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker, "ask", lambda question: b"N")  # without a host, the real one ends the process
    bytecode = worker.compiled(b"function f() end", lua.LuaRuntime)
    request = encode([[(b"test.lua", bytecode)], b"redis", b"f"]) + encode([])
    assert worker.Interpreter(lua, *files).run(request, MEMORY_BYTES).startswith(b"Xsyntax")


@VERSIONS
def test_the_real_globals_are_emptied(lua: Any, files: Any) -> None:
    runtime = lua.LuaRuntime(encoding=None)
    real_globals = runtime.globals()
    runtime.execute(worker.Interpreter(lua, *files)._prelude, None, None, b"", b"N", 1)
    assert list(real_globals) == []


def test_lua_cannot_reach_python_even_outside_its_environment() -> None:
    interpreter = worker.Interpreter(lua54)
    interpreter._prelude = b"return type(python.eval) .. ' ' .. type(python.builtins)"
    assert interpreter.run(b"", MEMORY_BYTES) == b"nil nil"
    interpreter._prelude = b"local ask = ... return ask.__name__"
    with pytest.raises(AttributeError, match="no Python"):
        interpreter.run(b"", MEMORY_BYTES)


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_a_real_worker_is_confined(run: Callable[..., Any]) -> None:
    run("function f() end")
    process = Path(f"/proc/{pool.pool.pids().pop()}")
    status = (process / "status").read_text()
    assert "Seccomp:\t2" in status and "NoNewPrivs:\t1" in status and "Uid:\t0\t" not in status


@pytest.mark.parametrize(
    ("module", "limit", "body"),
    [
        (database, "QUESTIONS_MAX", "for i = 1, 600 do db:time() end"),
        (database, "BATCH_OPERATIONS_MAX", "for i = 1, 600 do db:set('k', i) end"),
        (database, "BATCH_OPERATIONS_MAX", "for i = 1, 600 do db:get('k' .. i) end db:set('k', 1)"),
        (database, "WRITTEN_BYTES_MAX", "for i = 1, 60 do db:set('k', ('x'):rep(10)) end"),
        (pool, "FRAME_BYTES_MAX", "return ('x'):rep(600)"),
    ],
    ids=["calls", "writes", "reads", "written bytes", "frame"],
)
def test_each_limit_stops_a_script(
    run: Callable[..., Any], monkeypatch: pytest.MonkeyPatch, module: Any, limit: str, body: str
) -> None:
    monkeypatch.setattr(module, limit, 500)
    with pytest.raises(ScriptLimit, match="500"):
        run(f"function f() {body} end")


def test_each_script_gets_a_limit_on_processor_time(monkeypatch: pytest.MonkeyPatch) -> None:
    limits_s: list[int] = []
    monkeypatch.setattr(worker, "_limit_cpu", limits_s.append)
    interpreter = worker.Interpreter(lua54)
    worker.run(worker._ORDER.pack(MEMORY_BYTES, 7) + b"N", interpreter, interpreter)
    assert limits_s == [7]


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_a_worker_inherits_no_open_file(tmp_path: Path, store: Store) -> None:
    workers = pool.WorkerPool(1)
    with (tmp_path / "open").open("w") as file:
        os.set_inheritable(file.fileno(), True)
        try:
            ScriptRunner(store, workers=workers).run(call("function f() end"))
            (pid,) = workers.pids()
            assert sorted(os.listdir(f"/proc/{pid}/fd")) == ["0", "1", "2"]
        finally:
            workers.shutdown()
