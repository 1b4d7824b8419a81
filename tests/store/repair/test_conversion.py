"""Data files move between Windows, which has LMDB 0.9, and other systems. Here, Windows is imitated by its engine."""

import os
from pathlib import Path

import lmdb
import pytest

from django_keyspace._platform import IS_WINDOWS
from django_keyspace.exceptions import ForeignStore, StorageError
from django_keyspace.store import Store
from django_keyspace.store.files.folder import DATA_FILE, NEW_SUFFIX
from django_keyspace.store.files.page_check import LmdbFile
from django_keyspace.store.repair import conversion
from tests.store.files.helpers import as_on_windows, cut_power, make, next_id
from tests.store.helpers import counted, got, put

pytestmark = pytest.mark.skipif(IS_WINDOWS, reason="needs both engines")


def engine_of(folder: Path) -> int:
    with LmdbFile(str(folder / DATA_FILE)) as file:
        return file.engine


def rows_of(store: Store) -> list[object]:
    opened = store._opened()
    handles = (opened.deadlines, opened.overlay, opened.sessions, *opened.databases.values())
    with opened.begin() as txn:
        return [opened.read_meta(txn).revision, opened.kept_records(txn, 0), *(list(txn.cursor(db)) for db in handles)]


def test_everything_survives_the_way_there_and_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(conversion, "_COMMIT_BYTES", 50_000)
    store = make(tmp_path)
    for number in range(300):
        put(store, b"%d" % number, b"x" * 20 * number, 600_000 if number % 2 else None, kept=number % 3 == 0)
    store.write("set_expiry", 0, b"k" * 500, 600_000)
    store.write("collection_write", 0, "rpush", [b"list", *[b"member" * 10] * 1000], 0, 0, None)
    next_id(store)
    store.shutdown()
    before = rows_of(store)
    store.shutdown()
    with as_on_windows():
        assert rows_of(store) == before and engine_of(tmp_path) == 0
        store.shutdown()
    assert rows_of(store) == before and engine_of(tmp_path) == 1
    put(store, b"k" * 1024)
    store.shutdown()


def test_a_folder_that_was_copied_while_in_use_returns_to_its_checkpoint(tmp_path: Path) -> None:
    store = make(tmp_path)
    with as_on_windows():
        put(store, b"synced", kept=True)
        store.sync()
        put(store, b"unsynced", kept=True)
        cut_power(store)
    assert (got(store, b"synced"), got(store, b"unsynced"), engine_of(tmp_path)) == (b"v", None, 1)
    store.shutdown()


def test_cached_values_with_long_keys_are_left_out(tmp_path: Path) -> None:
    store = make(tmp_path)
    for size in (500, 501, 1024):
        put(store, b"k" * size, expire=600_000)
    store.shutdown()
    with as_on_windows():
        assert got(store, b"k" * 500) == b"v" and counted(store) == 1
        store.shutdown()


@pytest.mark.parametrize("is_record", [True, False], ids=["kept record", "expiry"])
def test_other_long_keys_are_refused_and_the_file_stays(tmp_path: Path, is_record: bool) -> None:
    store, key = make(tmp_path), b"long:" * 101
    if is_record:
        put(store, key, kept=True)
    else:
        store.write("set_expiry", 0, key, 600_000)
    store.shutdown()
    before = (tmp_path / DATA_FILE).read_bytes()
    with as_on_windows(), pytest.raises(StorageError, match=r"'long:long:.* has 505 bytes.*Delete that record"):
        got(store, b"k")
    assert (tmp_path / DATA_FILE).read_bytes() == before and not os.path.exists(tmp_path / (DATA_FILE + NEW_SUFFIX))


def test_another_program_s_file_is_not_converted(tmp_path: Path) -> None:
    store = make(tmp_path)
    put(store, b"k")
    store.shutdown()
    os.remove(tmp_path / DATA_FILE)
    with lmdb.open(str(tmp_path), lib_version=0) as foreign, foreign.begin(write=True) as txn:
        txn.put(b"theirs", b"data")
    with pytest.raises(ForeignStore):
        got(store, b"k")
    assert engine_of(tmp_path) == 0


def test_a_converted_file_is_private(tmp_path: Path) -> None:
    store = make(tmp_path)
    with as_on_windows():
        put(store, b"k")
        store.shutdown()
    assert got(store, b"k") == b"v"
    store.shutdown()
    assert (tmp_path / DATA_FILE).stat().st_mode & 0o777 == 0o600
