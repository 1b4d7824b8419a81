"""A process opens a store while another one holds the writer lock, or is paused in mid-write."""

import contextlib
import fcntl
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from django_keyspace.exceptions import DamagedStore, LockTimeout
from django_keyspace.store import Store, StoreOptions, forget_store, open_store
from django_keyspace.store.files.folder import DATA_FILE, LOCK_FILE
from django_keyspace.store.repair import startup

VALUE = (1, 0, b"value")
PAUSED = """
import os, signal, sys
from django_keyspace.store import open_store
store = open_store(sys.argv[1])
store.write("set", 0, b"other", (1, 0, b"x"), None, "always")
with store._environment.begin(write=True):
    os.kill(os.getpid(), signal.SIGSTOP)
"""
COMPACTING = """
import sys
from django_keyspace.store import open_store
from django_keyspace.store.repair import compaction, startup
def paused(*arguments, step=getattr(compaction, sys.argv[2])):
    step(*arguments)
    print("paused", flush=True)
    sys.stdin.readline()
setattr(compaction, sys.argv[2], paused)
startup.GROWTH_LEAST, startup.Environment.is_mostly_free = -2**60, lambda self: True
open_store(sys.argv[1]).write("delete", 0, b"k")
"""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    store = open_store(tmp_path / "store")
    store.write("set", 0, b"k", VALUE, None, "always")
    forget_store(store)
    return tmp_path / "store"


def test_a_new_reader_waits_for_no_writer(folder: Path) -> None:
    with (folder / LOCK_FILE).open("r+") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        store = open_store(folder, StoreOptions(lock_wait_ms=400))
        assert store.read("get", 0, b"k").endswith(b"value")
        with pytest.raises(LockTimeout):
            store.write("set", 0, b"k", VALUE, None, "always")
        fcntl.flock(held, fcntl.LOCK_UN)
    assert store.write("set", 0, b"new", VALUE, None, "always")
    forget_store(store)


def test_a_store_that_has_to_be_changed_waits_for_the_lock(folder: Path, tmp_path: Path) -> None:
    with (folder / LOCK_FILE).open("r+") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        store = open_store(folder, StoreOptions(lock_wait_ms=400, databases=40))
        with pytest.raises(LockTimeout):
            store.read("get", 0, b"k")
    assert store.read("get", 39, b"k") is None
    forget_store(store)


def test_a_writer_that_is_paused_within_lmdb(folder: Path) -> None:
    paused = subprocess.Popen([sys.executable, "-c", PAUSED, str(folder)])
    try:
        assert os.WIFSTOPPED(os.waitpid(paused.pid, os.WUNTRACED)[1])
        with (folder / LOCK_FILE).open("r+") as held:
            fcntl.flock(held, fcntl.LOCK_EX)
            store = open_store(folder, StoreOptions(lock_wait_ms=400))
            assert store.read("get", 0, b"k").endswith(b"value")
    finally:
        paused.send_signal(signal.SIGCONT)
        paused.wait()
    forget_store(store)


@contextlib.contextmanager
def compacting(folder: Path, step: str) -> Iterator[None]:
    """Pause another process after a step of its compaction. When the block ends, it finishes and deletes the record."""
    with subprocess.Popen([sys.executable, "-c", COMPACTING, folder, step], stdin=-1, stdout=-1, text=True) as other:
        assert other.stdout.readline() == "paused\n"
        yield
    assert other.returncode == 0


def get(store: Store) -> bytes | None:
    return store.read("get", 0, b"k")


def get_in_snapshot(store: Store) -> bytes | None:
    with store.snapshot() as snapshot:
        return snapshot.txn.get(b"k", db=snapshot.environment.databases[0])


@pytest.mark.parametrize("read", [get, get_in_snapshot])
def test_a_reader_that_arrives_during_a_compaction_sees_later_writes(folder: Path, read) -> None:
    store = open_store(folder)
    with compacting(folder, "sync_file"):
        assert read(store) and read(store)
        store._next_file_check_ms = 2**62  # the periodic check must not be what notices
    assert read(store) is None
    forget_store(store)


def test_a_reader_that_arrives_beside_a_writer_reports_deleted_durable_records(folder: Path) -> None:
    store = open_store(folder)
    with (folder / LOCK_FILE).open("r+") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        assert get(store)
        store._next_file_check_ms = 2**62  # the periodic check must not be what notices
    (folder / DATA_FILE).unlink()
    with pytest.raises(DamagedStore, match="is missing"):
        get(store)
    forget_store(store)


def test_no_reader_opens_the_old_data_with_the_new_reader_table(folder: Path) -> None:
    store = open_store(folder)
    with compacting(folder, "create_with_room"):
        assert startup.open_while_locked(store.folder, store.options) is None
    assert get(store) is None
    forget_store(store)


def test_reads_stop_checking_the_files_once_the_lock_is_free(folder: Path) -> None:
    store = open_store(folder)
    with (folder / LOCK_FILE).open("r+") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        assert get(store) and get(store) and store._opened().may_be_replaced
    store._next_refresh_ms = store._next_file_check_ms = 0
    assert get(store) and not store._opened().may_be_replaced
    forget_store(store)
