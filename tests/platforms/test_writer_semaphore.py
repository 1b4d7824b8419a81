"""LMDB's writer lock where it is a semaphore: a dead holder blocks no other process, and a living one keeps it."""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from django_keyspace.exceptions import LockTimeout
from django_keyspace.store import Store, open_store
from django_keyspace.store.concurrency.writer_semaphore import semaphore_name
from django_keyspace.store.files.folder import LOCK_FILE
from tests.store.helpers import got, put, small_options

on_macos = pytest.mark.skipif(sys.platform != "darwin", reason="needs macOS or .ci/macos")
Start = Callable[[str], "subprocess.Popen[str]"]

OPEN = """
import signal, sys
from django_keyspace.store import open_store
from tests.store.helpers import got, put, small_options
store = open_store(sys.argv[1], small_options())

def pause(*_):
    print("ready", flush=True)
    sys.stdin.read()
"""
IN_A_WRITE = f"""{OPEN}
from django_keyspace.store import clock
got(store, b"theirs")
log_time = clock.log_time
clock.log_time = lambda *arguments: pause() or log_time(*arguments)
put(store, b"theirs")
"""
IN_AN_OPENING = f"""{OPEN}
from django_keyspace.store.environment.environment import Environment

def check_format(self):
    with self.lmdb.begin(write=True):
        pause()

Environment._check_format = check_format
got(store, b"theirs")
"""
ANOTHER_PROGRAM = """
import lmdb, sys
with lmdb.open(sys.argv[1]) as environment, environment.begin(write=True):
    print("ready", flush=True)
    sys.stdin.read()
"""
COUNTING = f"""{OPEN}
from django_keyspace.backend import KeyspaceCache
from django.conf import settings
settings.configure(SECRET_KEY="k")
cache = KeyspaceCache(sys.argv[1] + "-counted", {{}})
cache.add("count", 0)
added = []

def add_in_handler(*_):
    added.append(cache.incr("count"))
    signal.setitimer(signal.ITIMER_REAL, 0.002)

signal.signal(signal.SIGALRM, add_in_handler)
pause()
add_in_handler()
while len(added) < 2000:
    added.append(cache.incr("count"))
signal.signal(signal.SIGALRM, signal.SIG_IGN)
print(*added)
"""


@pytest.fixture
def store(store_folder: Path) -> Store:
    """Stays open, so that LMDB does not replace the semaphores, as it does for the first process."""
    store = open_store(store_folder, small_options(lock_wait_ms=200))
    put(store, b"ours")
    return store


@pytest.fixture
def start(store_folder: Path) -> Iterator[Start]:
    """Starts a program on the store and waits until it pauses. Closing its input lets it continue."""
    with contextlib.ExitStack() as stack:

        def start(program: str) -> subprocess.Popen[str]:
            command = [sys.executable, "-c", program, str(store_folder)]
            process = stack.enter_context(
                subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            )
            stack.callback(process.kill)
            assert process.stdout.readline() == "ready\n"
            return process

        yield start


def kill(process: subprocess.Popen[str]) -> None:
    process.kill()
    process.wait()


@on_macos
@pytest.mark.parametrize("program", [IN_A_WRITE, IN_AN_OPENING, ANOTHER_PROGRAM], ids=["write", "opening", "other"])
def test_writes_go_on_after_the_holder_is_killed(store: Store, start: Start, program: str) -> None:
    kill(start(program))
    put(store, b"after")
    assert got(store, b"theirs") is None
    start(ANOTHER_PROGRAM)
    with pytest.raises(LockTimeout, match="another program"):  # the semaphore was not posted twice
        put(store, b"beside")


@on_macos
def test_the_store_opens_after_the_holder_is_killed(store: Store, start: Start) -> None:
    kill(start(IN_A_WRITE))
    writer = start(IN_A_WRITE)
    writer.stdin.close()
    assert writer.wait() == 0 and got(store, b"theirs") == b"v"


@on_macos
def test_a_killed_holder_that_was_not_reaped_blocks_no_writer(store_folder: Path, start: Start) -> None:
    store = open_store(store_folder, small_options())
    put(store, b"ours")
    os.kill(start(IN_A_WRITE).pid, signal.SIGKILL)
    put(store, b"after")


@on_macos
@pytest.mark.parametrize("program", [IN_A_WRITE, ANOTHER_PROGRAM], ids=["write", "other"])
def test_a_living_holder_keeps_it_even_without_the_lock_file(
    store: Store, store_folder: Path, start: Start, program: str
) -> None:
    holder = start(program)
    store.shutdown()
    (store_folder / LOCK_FILE).unlink()
    (store_folder / LOCK_FILE).touch()
    with pytest.raises(LockTimeout, match="LMDB's writer lock"):
        put(store, b"beside")
    holder.stdin.close()
    assert holder.wait() == 0
    put(store, b"after")
    assert got(store, b"beside") is None


@on_macos
@pytest.mark.slow
def test_processes_count_exactly_while_signal_handlers_write(start: Start) -> None:
    processes = [start(COUNTING) for _ in range(3)]
    for process in processes:
        process.stdin.close()
    counts = [int(count) for process in processes for count in process.stdout.read().split()]
    assert len(counts) >= 6000 and sorted(counts) == list(range(1, len(counts) + 1))


@pytest.mark.parametrize(
    ("header", "wanted"),
    [
        ("dec0efbe 02005728 0000000000000000 0100000000000000 c89188b446f02da6", b"/MDBw@yTb_IJdxp"),
        ("dec0efbe 01000100", None),  # LMDB 0.9
        ("", None),
    ],
)
def test_the_name_comes_from_the_lock_file(header: str, wanted: bytes | None) -> None:
    assert semaphore_name(bytes.fromhex(header)) == wanted


def test_only_a_semaphore_is_guarded(store: Store) -> None:
    assert (store.handle.environment.semaphore is not None) == (sys.platform == "darwin")
