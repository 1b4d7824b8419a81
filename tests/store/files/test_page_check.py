"""Checks that a data file has every used page: a file that LMDB left short is intact, a truncated one is not."""

import os
import random
import shutil
from pathlib import Path
from typing import Any

import lmdb
import lmdb.verify
import pytest

from django_keyspace.exceptions import DamagedStore
from django_keyspace.store import Store
from django_keyspace.store.files.folder import DATA_FILE
from django_keyspace.store.files.page_check import LmdbFile
from django_keyspace.store.stores.read_only import ReadOnlyStore
from django_keyspace.store.stores.registry import forget_store, open_store
from tests.store.helpers import got, put, small_options, val

PAGE = 4096


def make(path: Path, **options: Any) -> Store:
    store = Store(str(path), small_options(**options))
    store._maintenance.start = lambda: None
    return store


def leave_short(store: Store) -> None:
    """Allocate pages at the end of the file, free them in the same transaction, and end: LMDB does not write them."""
    for number in range(6):  # their free pages are what the last transaction writes to
        put(store, b"%d" % number)
    store.write_many([("set", 0, b"page", val(b"v" * 50_000, kept=True), None, "always"), ("delete", 0, b"page")])
    store._close()


def is_short(path: Path) -> bool:
    with LmdbFile(str(path / DATA_FILE)) as file:
        return os.path.getsize(path / DATA_FILE) < (file.last_page + 1) * file.page_bytes


def content(path: Path) -> list[tuple[bytes, bytes]]:
    with lmdb.open(str(path), max_dbs=4, map_size=2**26) as environment:
        names = [b"one", b"other"]
        databases = [environment.open_db(name) for name in names]
        with environment.begin() as txn:
            return [item for database in databases for item in txn.cursor(db=database)]


def fill(path: Path, lib_version: int) -> None:
    """Write and delete values of all sorts, and end with a file that is too short for its last page."""
    generator = random.Random(lib_version)
    with lmdb.open(str(path), lib_version=lib_version, max_dbs=4, map_size=2**26) as environment:
        databases = [environment.open_db(name) for name in (b"one", b"other", b"empty")]
        for _ in range(20):
            with environment.begin(write=True) as txn:
                for number in range(60):
                    key, database = b"%d" % generator.randrange(150), generator.choice(databases[:2])
                    txn.delete(key, db=database)
                    if number % 2:
                        size = generator.choice([10, 11, 700, 2100, 4080, 9_000])
                        txn.put(key, generator.randbytes(size), db=database)
        with environment.begin(write=True) as txn:
            txn.put(b"last", bytes(60_000), db=databases[0])
            txn.delete(b"last", db=databases[0])


@pytest.mark.slow
@pytest.mark.parametrize("lib_version", [0, 1])
def test_truncated_file_is_damaged_only_if_used_pages_are_lost(tmp_path: Path, lib_version: int) -> None:
    path = tmp_path / "whole"
    fill(path, lib_version)
    whole, size = content(path), os.path.getsize(path / DATA_FILE)
    verdicts = set()
    for pages in reversed(range(2, size // PAGE + 1)):
        shutil.copytree(path, tmp_path / "cut")
        data = str(tmp_path / "cut" / DATA_FILE)
        os.truncate(data, pages * PAGE)
        with LmdbFile(data) as file:
            try:
                file.check_length()
                is_whole = True
            except lmdb.CorruptedError:
                is_whole = False
            if is_whole:
                file.check_all()
        os.truncate(data, size + 2**20)
        assert is_whole is (lmdb.verify.verify(data) == [] and content(tmp_path / "cut") == whole), f"{pages} pages"
        shutil.rmtree(tmp_path / "cut")
        verdicts.add(is_whole)
    assert verdicts == {True, False}


@pytest.mark.parametrize("kept", [False, True])
def test_file_that_lmdb_left_short_opens_intact(tmp_path: Path, caplog: pytest.LogCaptureFixture, kept: bool) -> None:
    store = make(tmp_path)
    put(store, b"k", kept=kept)
    leave_short(store)
    assert is_short(tmp_path)
    again = make(tmp_path)
    assert got(again, b"k") == b"v"
    assert not is_short(tmp_path), "releases that take a short file for a damaged one open it, too"
    assert caplog.text == "" and again.counters.damaged == 0
    again.shutdown()


def test_short_file_that_was_also_truncated_is_damaged(tmp_path: Path) -> None:
    store = make(tmp_path)
    put(store, b"k", bytes(30_000), kept=True)
    leave_short(store)
    os.truncate(tmp_path / DATA_FILE, os.path.getsize(tmp_path / DATA_FILE) - 8 * PAGE)
    with pytest.raises(DamagedStore):
        got(make(tmp_path), b"k")


def test_readers_leave_a_short_file_unchanged(tmp_path: Path) -> None:
    store = make(tmp_path / "store")
    put(store, b"k")
    leave_short(store)
    visited = open_store(tmp_path / "store", small_options(), ReadOnlyStore)
    assert isinstance(visited, ReadOnlyStore)
    assert visited.read_at(0, 0, "get", (0, b"k"))[0] is not None
    assert is_short(tmp_path / "store")
    forget_store(visited)


def damage(path: Path, page: int, data: bytes) -> None:
    with open(path / DATA_FILE, "r+b") as file:
        file.seek(page * PAGE)
        file.write(data)


@pytest.mark.slow
@pytest.mark.parametrize("data", [b"some words that another program has written " * 4, bytes(200), b"\xff" * 24])
def test_damage_of_any_page_is_either_noticed_or_harmless_at_the_first_start(tmp_path: Path, data: bytes) -> None:
    """A cache works after it, whichever page it is: with what is left, or empty."""
    sound = tmp_path / "sound"
    store = make(sound)
    for number in range(60):
        put(store, b"k%d" % number, b"x" * 300)
    store.shutdown()
    for page in range(2, os.path.getsize(sound / DATA_FILE) // PAGE):
        shutil.copytree(sound, tmp_path / "damaged")
        damage(tmp_path / "damaged", page, data)
        again = make(tmp_path / "damaged")
        for number in range(60):
            assert got(again, b"k%d" % number) in (None, b"x" * 300), f"page {page}"
            put(again, b"k%d" % number, b"y" * 300)
            assert got(again, b"k%d" % number) == b"y" * 300
        again.shutdown()
        shutil.rmtree(tmp_path / "damaged")
