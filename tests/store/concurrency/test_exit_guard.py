"""However a process ends, its last writes get a checkpoint: from the process itself, or from any other that uses the folder."""

from __future__ import annotations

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
from tests.waiting import await_condition

pytestmark = pytest.mark.slow

PROGRAM = """
import concurrent.futures, ctypes, multiprocessing, os, signal, sys, threading, time
from django_keyspace.store import StoreOptions, maintenance, open_store
maintenance.TICK_S = 3600
store = open_store(sys.argv[1], StoreOptions(databases=2))
fork = multiprocessing.get_context("fork")
def save(number):
    store.write("set", 0, b"%d" % number, (1, 0, b"v"), None, "always")
def save_all():
    for number in range(20):
        save(number)
def terminate():
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(60)
"""
ENDINGS = {
    "terminated pool": ("with fork.Pool(2) as pool: pool.map(save, range(20))", 0),
    "executor": ("with concurrent.futures.ProcessPoolExecutor(2, fork) as pool: pool.map(save, range(20))", 0),
    "forked job": ("save(0)\nif not os.fork(): save_all(); os._exit(0)\nos.wait(); os._exit(3)", 3),
    "exec": ("save_all(); os.execlp('true', 'true')", 0),
    "SIGTERM": ("save_all(); terminate()", -signal.SIGTERM),
    "SIGTERM after writes in a thread": (
        "thread = threading.Thread(target=save_all); thread.start(); thread.join(); terminate()",
        -signal.SIGTERM,
    ),
    "SIGTERM while blocked in C": (
        "save_all(); threading.Timer(0.1, terminate).start()\n"
        "lock, libc = ctypes.create_string_buffer(64), ctypes.CDLL(None)\n"
        "libc.pthread_mutex_init(lock, None); libc.pthread_mutex_lock(lock); libc.pthread_mutex_lock(lock)",
        -signal.SIGTERM,
    ),
    "a handler that was installed first": (
        "signal.signal(signal.SIGTERM, lambda *_: os._exit(4)); save_all(); terminate()",
        4,
    ),
    "a handler that was installed later": (
        "save_all(); signal.signal(signal.SIGTERM, lambda *_: sys.exit(4)); store.shutdown(); terminate()",
        4,
    ),
    "SIGTERM after a daemon has closed all descriptors": (
        "save_all(); os.closerange(3, 4096); save(0); terminate()",
        -signal.SIGTERM,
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


def test_no_write_returns_after_the_last_checkpoint(tmp_path: Path) -> None:
    code = "threading.Timer(0.3, terminate).start()\nfor n in range(10**6): save(n); print(n, flush=True)"
    done = run(tmp_path, code)
    assert done.returncode == -signal.SIGTERM
    assert count_after_a_power_cut(tmp_path) >= len(done.stdout.split())


def test_cache_installs_no_exit_hooks(tmp_path: Path) -> None:
    code = (
        "before = os._exit; store.write('set', 0, b'k', (1, 4, b'v'), None, 'always')\n"
        "print(os._exit is before, [thread.name for thread in threading.enumerate()])"
    )
    assert run(tmp_path, code).stdout == "True ['MainThread', 'keyspace-maintenance']\n"


def test_sigterm_is_caught_only_until_the_store_is_clean(tmp_path: Path) -> None:
    code = "for step in save_all, store.mark_clean: step(); print(bool(ctypes.pythonapi.PyOS_getsig(signal.SIGTERM)))"
    assert run(tmp_path, code).stdout.split() == ["True", "False"]


@contextmanager
def reader(path: Path) -> Iterator[Store]:
    store = Store(str(path), small_options(durability="interval"))
    try:
        yield store
    finally:
        store._maintenance.stop()
        store._close()


@pytest.mark.parametrize("kind", ["idle", "opened as a cache", "opened beside a writer", "shut down"])
def test_a_reader_takes_the_checkpoint_of_a_killed_writer(tmp_path: Path, kind: str) -> None:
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
        assert run(tmp_path, "save_all(); os.kill(os.getpid(), signal.SIGKILL)").returncode == -signal.SIGKILL
        if kind == "shut down":
            store.shutdown()
        else:
            checkpoints = store._opened().checkpoints
            await_condition(lambda: (kind == "idle" or got(store, b"0")) and not checkpoints.is_behind())
    assert count_after_a_power_cut(tmp_path) == 20


@pytest.mark.slow
def test_a_restored_default_handler_blocks_no_write(tmp_path: Path) -> None:
    program = """
import os, signal, sys, time
from django_keyspace.store import open_store
from django_keyspace.store.concurrency import exit_guard
for name in "ab":
    signal.signal(signal.SIGTERM, signal.signal(signal.SIGTERM, print))
    open_store(os.path.join(sys.argv[1], name)).write("set", 0, b"k", (1, 0, b"kept"), None, "always")
print(bool(exit_guard._get_handler(signal.SIGTERM)), flush=True)
os.kill(os.getpid(), signal.SIGTERM)
time.sleep(60)
"""
    done = subprocess.run([sys.executable, "-c", program, tmp_path], capture_output=True, text=True, timeout=50)
    assert (done.stdout, done.returncode) == ("True\n", -signal.SIGTERM), done.stderr
