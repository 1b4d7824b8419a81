"""A data file that has grown far beyond its data is replaced by a smaller one, and no process writes to the old one."""

import json
import logging
import os
import subprocess
import sys
from pathlib import Path
from unittest import mock

import lmdb
import pytest

from django_keyspace.exceptions import DamagedStore
from django_keyspace.store import Store
from django_keyspace.store.files.folder import DATA_FILE, READERS_FILE, STATE_FILE
from django_keyspace.store.repair import compaction
from django_keyspace.store.repair.compaction import compact, renew
from django_keyspace.store.stats.slow_calls import SLOW_FILE
from tests.store.helpers import MIB, counted, got, put, small_options

HOLDER = """
import sys
from django_keyspace.store import open_store
from tests.store.helpers import got, put, small_options
store = open_store(sys.argv[1], small_options(max_bytes=2 * 2**20))
got(store, b"k")
with store._environment.begin():
    print("holds", flush=True)
    sys.stdin.readline()
put(store, b"from the holder")
print(got(store, b"last"), flush=True)
"""


def make(path: Path, max_bytes: int = 2 * MIB) -> Store:
    store = Store(str(path), small_options(max_bytes=max_bytes, durability="interval"))
    store._maintenance.start = lambda: None
    return store


def size(path: Path) -> int:
    return os.path.getsize(path / DATA_FILE)


def fill(store: Store, *, kept: bool = False) -> None:
    for number in range(6_000):
        put(store, b"%d" % (number % 100), b"x" * 5_000, kept=kept)


def test_stopped_reader_does_not_make_the_file_grow_without_bound(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    store = make(tmp_path)
    put(store, b"k")
    holder = subprocess.Popen([sys.executable, "-c", HOLDER, str(tmp_path)], stdin=-1, stdout=-1, text=True)
    assert holder.stdout.readline() == "holds\n"
    with caplog.at_level(logging.WARNING, "django_keyspace.store"):
        fill(store)
    assert size(tmp_path) <= 12 * MIB
    assert f"{holder.pid} " in caplog.text, "the log names the process that holds the old pages"
    assert got(store, b"k") == b"v" and got(store, b"99") == b"x" * 5_000 and counted(store) == 101
    put(store, b"last")
    assert holder.communicate("go on\n", timeout=30)[0] == "b'v'\n"
    assert got(store, b"from the holder") == b"v"
    store.shutdown()
    assert json.loads((tmp_path / STATE_FILE).read_text())["clean"] is True


@pytest.mark.slow
@pytest.mark.exhaustive
def test_kept_records_are_copied_when_no_other_process_uses_the_store(tmp_path: Path) -> None:
    store = make(tmp_path)
    put(store, b"k")
    with store._opened().begin():  # as a thread of this process that is stuck
        fill(store, kept=True)
    assert size(tmp_path) > 12 * MIB
    store.shutdown()
    assert got(store, b"99") == b"x" * 5_000 and counted(store) == 101
    assert size(tmp_path) <= 5 * MIB
    store.shutdown()


@pytest.mark.parametrize("kept", [False, True])
def test_a_file_in_use_is_replaced_only_if_all_records_are_evictable(tmp_path: Path, kept: bool) -> None:
    store = make(tmp_path)
    put(store, b"k", kept=kept)
    before = store.folder.identity()
    assert renew(store._opened()) is not kept
    assert (store.folder.identity() == before) is kept
    store.shutdown()


def test_a_copy_that_fails_half_way_replaces_nothing(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    def copy_a_part(descriptor: int, compact: bool) -> None:
        os.write(descriptor, (tmp_path / DATA_FILE).read_bytes()[:8192])
        raise lmdb.Error("Input/output error")

    store = make(tmp_path)
    put(store, b"k", kept=True)
    environment, before = store._opened(), store.folder.identities()
    with mock.patch.object(environment, "lmdb", wraps=environment.lmdb) as spy:
        spy.copyfd = copy_a_part
        assert not compact(environment)
    store.shutdown()
    assert store.folder.identities() == before and not list(tmp_path.glob("*.new"))
    assert got(store, b"k") == b"v" and "Input/output error" in caplog.text
    store.shutdown()


def test_a_start_with_a_smaller_limit_makes_the_file_smaller(tmp_path: Path) -> None:
    store = make(tmp_path, 32 * MIB)
    for number in range(5_000):
        put(store, b"%d" % number, b"x" * 5_000)
    store.shutdown()
    assert size(tmp_path) > 24 * MIB
    store = make(tmp_path, 4 * MIB)
    for number in range(300):
        put(store, b"new%d" % number, b"x" * 5_000)
    assert size(tmp_path) <= 12 * MIB
    assert got(store, b"new299") is not None
    store.shutdown()


def test_store_keeps_working_without_space_for_a_copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("django_keyspace.store.repair.compaction.free_disk_bytes", lambda path: 1000)
    store = make(tmp_path)
    put(store, b"k")
    with store._opened().begin():
        fill(store)
    assert size(tmp_path) > 12 * MIB and got(store, b"99") == b"x" * 5_000
    left = {path.name for path in tmp_path.iterdir()} - {SLOW_FILE, "keyspace.usage"}
    assert left == {DATA_FILE, STATE_FILE, "keyspace.lock", READERS_FILE}
    store.shutdown()


def test_reader_table_is_allocated_before_it_is_mapped(tmp_path: Path) -> None:
    store = make(tmp_path)
    for _ in range(2 if hasattr(os, "posix_fallocate") else 1):  # holes are filled only with that call
        assert got(store, b"k") is None
        found = (tmp_path / READERS_FILE).stat()
        assert found.st_blocks * 512 >= found.st_size > 100_000
        store.shutdown()
        os.truncate(tmp_path / READERS_FILE, 0)  # as an earlier release leaves it: a hole
        os.truncate(tmp_path / READERS_FILE, found.st_size)


def test_opening_removes_what_a_killed_compaction_has_left(tmp_path: Path) -> None:
    store = make(tmp_path)
    put(store, b"k", kept=True)
    store.shutdown()
    for name in (DATA_FILE, READERS_FILE, STATE_FILE):
        (tmp_path / f"{name}.new").write_bytes(b"half of it")
    assert got(store, b"k") == b"v"
    assert not list(tmp_path.glob("*.new"))
    store.shutdown()


def test_opening_spares_the_folder_of_a_restore(tmp_path: Path) -> None:
    store = make(tmp_path)
    put(store, b"k")
    store.shutdown()
    restored = tmp_path / "data.mdb.new" / DATA_FILE
    restored.parent.mkdir()
    restored.write_bytes(b"a backup")
    assert got(store, b"k") == b"v"
    assert restored.read_bytes() == b"a backup"
    store.shutdown()


def test_the_copy_stays_while_the_data_file_cannot_be_opened(tmp_path: Path) -> None:
    store = make(tmp_path)
    put(store, b"k", kept=True)
    store.shutdown()
    copy = (tmp_path / DATA_FILE).rename(tmp_path / "data.mdb.new")
    (tmp_path / DATA_FILE).write_bytes(bytes(8192))
    with pytest.raises(DamagedStore):
        got(store, b"k")
    assert copy.exists()


def test_the_copy_of_a_killed_process_counts_as_free_space(tmp_path: Path) -> None:
    store = make(tmp_path)
    put(store, b"k")
    copy = tmp_path / "data.mdb.new"
    copy.write_bytes(b"half of it")
    with mock.patch.object(compaction, "free_disk_bytes", lambda path: 0 if copy.exists() else 2**30):
        assert compact(store._opened())
    store._close()
