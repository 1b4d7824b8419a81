"""Transient disk errors: a failed sync is remembered, and a fatal LMDB error affects only one call."""

import contextlib
import errno
import json
import os
from pathlib import Path
from typing import Any

import lmdb
import pytest

from django_keyspace.exceptions import DamagedStore, StorageError
from django_keyspace.store import Store
from django_keyspace.store.files import failed_sync, folder
from django_keyspace.store.files.folder import DATA_FILE, FAILED_SYNC_FILE, STATE_FILE
from django_keyspace.store.files.open_elsewhere import Presence
from tests.store.helpers import got, put, small_options


def make(path: Path, durability: str = "interval") -> Store:
    store = Store(str(path), small_options(durability=durability))
    store._maintenance.start = lambda: None
    return store


def is_clean(path: Path) -> bool:
    return bool(json.loads((path / STATE_FILE).read_text())["clean"])


class Failing:
    """An environment of LMDB of which one method fails."""

    def __init__(self, real: Any, name: str, error: lmdb.Error) -> None:
        self._real, self._name, self._error = real, name, error

    def __getattr__(self, name: str) -> Any:
        return self._fail if name == self._name else getattr(self._real, name)

    def _fail(self, *_: Any) -> None:
        raise self._error


def fail_to_sync(store: Store) -> None:
    environment = store._opened()
    real = environment.lmdb
    environment.lmdb = Failing(real, "sync", lmdb.Error("mdb_env_sync: Input/output error"))
    try:
        with pytest.raises(lmdb.Error):
            environment.sync()
    finally:
        environment.lmdb = real


def test_failed_sync_is_remembered_until_the_data_is_rewritten(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = make(tmp_path)
    put(store, b"k", b"x" * 50_000)
    fail_to_sync(store)
    assert (tmp_path / FAILED_SYNC_FILE).exists()
    writes = []
    with monkeypatch.context() as broken:
        broken.setattr(folder, "write_anew", lambda path: (_ for _ in ()).throw(OSError(5, "Input/output error")))
        with pytest.raises(StorageError, match="rewritten"):
            store.mark_clean()
    assert not is_clean(tmp_path) and (tmp_path / FAILED_SYNC_FILE).exists()
    monkeypatch.setattr(folder, "write_anew", lambda path: writes.append(path) or failed_sync.write_anew(path))
    store.mark_clean()
    assert is_clean(tmp_path) and not (tmp_path / FAILED_SYNC_FILE).exists() and len(writes) == 1
    assert got(store, b"k") == b"x" * 50_000
    store.shutdown()


def test_a_cache_whose_sync_has_failed_starts_empty_after_a_reboot_even_if_it_was_marked_clean(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = make(tmp_path)
    put(store, b"k")
    fail_to_sync(store)
    store._close()
    (tmp_path / STATE_FILE).write_text(json.dumps({**json.loads((tmp_path / STATE_FILE).read_text()), "clean": True}))
    monkeypatch.setattr(folder, "boot_id", lambda: "another boot")
    assert got(store, b"k") is None
    store.shutdown()


def test_upkeep_rewrites_the_data_and_does_not_mark_it_clean(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = make(tmp_path)
    put(store, b"k")
    written: list[str] = []
    monkeypatch.setattr(folder, "write_anew", written.append)
    with monkeypatch.context() as broken:
        broken.setattr(store._opened(), "lmdb", Failing(store._opened().lmdb, "sync", lmdb.Error("Input/output error")))
        with pytest.raises(StorageError):
            for _ in range(4):
                store._maintenance.tick()
    assert written == []
    for _ in range(8):
        store._maintenance.tick()
    assert written == [str(tmp_path / DATA_FILE)] and not is_clean(tmp_path)
    store.shutdown()
    assert is_clean(tmp_path)


def open_beside_unsynced_writes(path: Path) -> Store:
    """Return a store with ``commit``, in whose folder a killed process with another setting has left unsynced writes."""
    killed = make(path, "none")
    put(killed, b"unsynced", kept=True)
    killed._close()
    store = make(path, "commit")
    with contextlib.closing(Presence(str(path))):
        put(store, b"first")
    assert not is_clean(path)
    return store


def fail_next_commit(store: Store, code: int) -> None:
    def fail(*_: Any) -> None:
        del store._commit
        error = lmdb.Error(f"mdb_txn_commit: {os.strerror(code)}")
        error.code = code
        raise error

    store._commit = fail


@pytest.mark.parametrize("by", ["a write", "the fast path", "the upkeep"])
def test_commit_does_not_vouch_for_writes_that_its_failed_sync_may_have_dropped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, by: str
) -> None:
    store = open_beside_unsynced_writes(tmp_path)
    written: list[str] = []
    monkeypatch.setattr(folder, "write_anew", written.append)
    with monkeypatch.context() as broken:
        if by == "the upkeep":
            failing = Failing(store._opened().lmdb, "sync", lmdb.Error("Input/output error"))
            broken.setattr(store._opened(), "lmdb", failing)
            with pytest.raises(StorageError):
                store._maintenance.tick()
        elif by == "the fast path":
            broken.setattr(store._maintenance, "is_running", True)
            fail_next_commit(store, errno.EIO)
            put(store, b"k")  # the retry succeeds, so the caller sees nothing of the error
        else:
            fail_next_commit(store, errno.EIO)
            with pytest.raises(StorageError):
                put(store, b"k")
    for _ in range(6):
        store._maintenance.tick()
    assert written == [str(tmp_path / DATA_FILE)] and not is_clean(tmp_path)
    store.shutdown()
    assert is_clean(tmp_path)


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
def test_failed_commit_is_no_failed_sync_in_a_clean_store_or_on_a_full_disk(tmp_path: Path, code: int) -> None:
    store = open_beside_unsynced_writes(tmp_path)
    if code == errno.EIO:
        store.mark_clean()
    fail_next_commit(store, code)
    with contextlib.suppress(StorageError):
        put(store, b"k")
    assert not (tmp_path / FAILED_SYNC_FILE).exists()
    store.shutdown()


def test_rewrite_changes_nothing_and_keeps_holes(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"begin" + bytes(5_000))
    os.truncate(path, 2**30)
    with open(path, "r+b") as file:
        file.seek(2**29)
        file.write(b"middle")
    taken = path.stat().st_blocks
    failed_sync.write_anew(str(path))
    assert path.stat().st_blocks == taken and path.stat().st_size == 2**30
    with open(path, "rb") as file:
        assert file.read(5) == b"begin"
        file.seek(2**29)
        assert file.read(6) == b"middle"


@pytest.mark.parametrize("writes", [False, True])
def test_store_is_reopened_after_a_fatal_lmdb_error(tmp_path: Path, writes: bool) -> None:
    store = make(tmp_path)
    put(store, b"k")
    environment = store._opened()
    environment.begin = store.handle.begin = Failing(environment.lmdb, "begin", lmdb.PanicError("MDB_PANIC"))._fail
    if writes:
        put(store, b"k", b"new")
    assert got(store, b"k") == (b"new" if writes else b"v")
    assert store._environment is not environment
    store.shutdown()


@pytest.mark.parametrize("kept", [False, True])
@pytest.mark.parametrize("writes", [False, True])
def test_damage_that_looks_like_a_lost_race_is_found_by_the_call_that_meets_it(
    tmp_path: Path, kept: bool, writes: bool
) -> None:
    store = make(tmp_path)
    for number in range(3):
        put(store, b"%d" % number, kept=kept)
    # Overwrite the database's root page, as a program would that mistook the file for its own.
    data = (tmp_path / DATA_FILE).read_bytes()
    pages = [page for page in range(2, len(data) // 4096) if b"\x01\x002" in data[page * 4096 : (page + 1) * 4096]]
    with open(tmp_path / DATA_FILE, "r+b") as file:
        for page in pages:
            file.seek(page * 4096 + 8)
            file.write(b"\xff" * 7)
    if kept:
        with pytest.raises(DamagedStore):
            put(store, b"0") if writes else got(store, b"0")
    elif writes:
        put(store, b"0", b"new")
        assert got(store, b"0") == b"new"
    else:
        assert got(store, b"0") is None
    store.shutdown()
