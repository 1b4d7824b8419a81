"""However a process ends, its last writes get a checkpoint: from the process itself, or from any other that uses the folder."""

import fcntl
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from django_keyspace.store import Store
from tests.store.files.helpers import make
from tests.store.helpers import counted, got, put, small_options
from tests.support.waiting import await_condition

pytestmark = pytest.mark.slow

PROGRAM = """
import concurrent.futures, multiprocessing, os, pickle, re, signal, sys, threading, time
from django_keyspace.store import StoreOptions, open_store
from django_keyspace.store.stores import maintenance
maintenance.TICK_S = 3600
store = open_store(sys.argv[1], StoreOptions(databases=2))
from django_keyspace.client.embedded import EmbeddedEngine, SyncRule
write = EmbeddedEngine(store, sync_rule=SyncRule.NEVER).write
fork = multiprocessing.get_context("fork")
def save(number):
    write("set", 0, b"%d" % number, (1, 0, b"v"), None, "always")
def save_all():
    for number in range(20):
        save(number)
def terminate():
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(60)
"""
ENDINGS = {
    "terminated pool": ("with fork.Pool(2) as pool: pool.map(save, range(20))", 0),
    # The worker stays busy, since an idle one misses a signal that arrives just before it blocks on the pool's lock.
    "pool with a handler": (
        "saved = fork.Event()\n"
        "def job():\n"
        "    save_all(); saved.set()\n"
        "    for _ in range(6000): time.sleep(0.01)\n"
        "with fork.Pool(1, signal.signal, (signal.SIGTERM, lambda *_: sys.exit())) as pool: pool.apply_async(job); saved.wait()",
        0,
    ),
    "executor": ("with concurrent.futures.ProcessPoolExecutor(2, fork) as pool: pool.map(save, range(20))", 0),
    "forked job": ("save(0)\nif not os.fork(): save_all(); os._exit(0)\nos.wait(); os._exit(3)", 3),
    "exec": ("save_all(); os.execlp('true', 'true')", 0),
    "spawned pool": (
        f"code = {PROGRAM + 'save_all()'!r}\n"
        "with multiprocessing.get_context('spawn').Pool(1) as pool: pool.apply(exec, (code, {}))",
        0,
    ),
    "daemon that its parent leaves behind": (
        "saved = fork.Event()\n"
        "fork.Process(target=lambda: (save_all(), saved.set(), time.sleep(60)), daemon=True).start(); saved.wait()",
        0,
    ),
    "a handler that was installed first": (
        "signal.signal(signal.SIGTERM, lambda *_: os._exit(4)); save_all(); terminate()",
        4,
    ),
    "a handler that was installed later": (
        "save_all(); signal.signal(signal.SIGTERM, lambda *_: sys.exit(4)); store.shutdown(); terminate()",
        4,
    ),
    "a handler that interrupts the last checkpoint": (
        "signal.signal(signal.SIGTERM, lambda *_: sys.exit()); save_all()\n"
        "store.take_checkpoint = lambda only_abandoned=False: "  # the upkeep passes that argument
        "only_abandoned or (delattr(store, 'take_checkpoint'), terminate())\n"
        "os._exit(5)",
        5,
    ),
    "SIGTERM to a child only": (
        "save_all(); child = fork.Process(target=terminate); child.start(); child.join(); sys.exit(-child.exitcode)",
        signal.SIGTERM,
    ),
}


def run(path: Path, code: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-W", "error", "-c", PROGRAM + code, path]
    return subprocess.run(command, capture_output=True, text=True, timeout=50, check=False)


def count_after_a_power_cut(path: Path) -> int:
    store = make(path)
    store.folder._boot = "the next boot"
    try:
        return counted(store)
    finally:
        store.shutdown()


@pytest.mark.parametrize("ending", ENDINGS)
def test_writes_survive_a_power_cut_after_their_process_has_ended(tmp_path: Path, ending: str) -> None:
    code, status = ENDINGS[ending]
    done = run(tmp_path, code)
    assert (done.returncode, done.stderr) == (status, "")
    assert count_after_a_power_cut(tmp_path) == 20


@pytest.mark.parametrize("is_daemon", [False, True])
def test_sigterm_ends_a_job_that_holds_the_gil(tmp_path: Path, is_daemon: bool) -> None:
    code = f"""
reading, writing = os.pipe()
def job():
    save_all(); os.write(writing, b"."); re.match(r"(a+)+$", "a" * 99 + "!")
child = fork.Process(target=job, daemon={is_daemon})
child.start(); os.read(reading, 1); time.sleep(0.2)
child.terminate(); child.join(20); print(child.exitcode); child.kill()
"""
    assert run(tmp_path, code).stdout == f"{-signal.SIGTERM}\n"


def test_a_pool_worker_waits_only_for_its_non_evictable_writes(tmp_path: Path) -> None:
    code = """
def is_synced(*call):
    write("set", 0, b"page", (1, 4, b"v"), None, "always")
    write(*call)
    return not store._opened().checkpoints.is_behind()
def job():
    save(0)
    store._maintenance.wake = lambda: None
    for flags in 0, 4:
        calls = [("set", 0, b"k", (1, flags, b"v"), None, "always"), ("set_many", 0, [(b"m", (1, flags, b"v"))], None)]
        calls += [("incr", 0, b"n", 1, 0, None, flags)]
        print({is_synced(*call) for call in [*calls, *calls, ("delete_many", 0, [b"k", b"m", b"n"])]}, flush=True)
    signal.signal(signal.SIGTERM, print)
    print(is_synced("delete", 0, b"0"), flush=True)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
with fork.Pool(1) as pool: pool.apply(job)
"""
    assert run(tmp_path, code).stdout.split() == ["{True}", "{False}", "False"]


def test_a_worker_of_parallel_tests_does_not_wait_for_its_writes(tmp_path: Path) -> None:
    code = """
from django_keyspace.testing.sandbox import Sandbox
def job():
    store._maintenance.wake = lambda: None  # the first write wakes the upkeep, whose sync could come after the last
    with Sandbox():
        save_all()
        return store._opened().checkpoints.is_behind()
with fork.Pool(1) as pool: print(pool.apply(job))
"""
    assert run(tmp_path, code).stdout == "True\n"


def test_wrapped_functions_can_be_pickled(tmp_path: Path) -> None:
    code = (
        "import posix; before = posix._exit; save_all()\n"  # under coverage, os._exit is already a wrapper
        "print(os._exit is before, {pickle.loads(pickle.dumps(f)) is f for f in (before, os._exit, os.execv, os.execve)})"
    )
    assert run(tmp_path, code).stdout == "False {True}\n"


def test_cache_installs_no_exit_hooks(tmp_path: Path) -> None:
    code = (
        "before = os._exit; store.write('set', 0, b'k', (1, 4, b'v'), None, 'always')\n"
        "print(os._exit is before, [thread.name for thread in threading.enumerate()])"
    )
    assert run(tmp_path, code).stdout == "True ['MainThread', 'keyspace-maintenance']\n"


@contextmanager
def reader(path: Path) -> Iterator[Store]:
    store = Store(str(path), small_options(durability="interval"))
    try:
        yield store
    finally:
        store._maintenance.stop()
        store._close()


@pytest.mark.parametrize("kind", ["idle", "opened as a cache", "opened beside a writer", "shut down"])
@pytest.mark.parametrize("number", [signal.SIGKILL, pytest.param(signal.SIGTERM, marks=pytest.mark.exhaustive)])
def test_a_reader_takes_the_checkpoint_of_a_killed_writer(tmp_path: Path, kind: str, number: int) -> None:
    first = make(tmp_path)
    put(first, b"0", kept=kind != "opened as a cache")
    first.shutdown()
    with reader(tmp_path) as store:
        if kind == "opened beside a writer":
            with open(tmp_path / "keyspace.lock") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                assert store._opened()._read_only
        if kind == "shut down":
            store._maintenance.start = lambda: None
        got(store, b"0")
        assert run(tmp_path, f"save_all(); os.kill(os.getpid(), {number:d})").returncode == -number
        if kind == "shut down":
            store.shutdown()
        else:
            checkpoints = store._opened().checkpoints
            await_condition(lambda: (kind == "idle" or got(store, b"0")) and not checkpoints.is_behind())
    assert count_after_a_power_cut(tmp_path) == 20
