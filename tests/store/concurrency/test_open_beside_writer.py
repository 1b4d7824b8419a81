"""A process opens a store while another one holds the writer lock, or is paused in mid-write."""

from __future__ import annotations

import fcntl
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from django_keyspace.exceptions import LockTimeout
from django_keyspace.store import StoreOptions, forget_store, open_store
from django_keyspace.store.files.folder import LOCK_FILE

VALUE = (1, 0, b"value")
PAUSED = """
import os, signal, sys
from django_keyspace.store import open_store
store = open_store(sys.argv[1])
store.write("set", 0, b"other", (1, 0, b"x"), None, "always")
with store._environment.begin(write=True):
    os.kill(os.getpid(), signal.SIGSTOP)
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
