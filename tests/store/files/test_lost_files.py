"""The store keeps its data and its single lock when small files are deleted or the boot id is unknown."""

import itertools
import json
import logging
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest

from django_keyspace.exceptions import DamagedStore, UncleanStore
from django_keyspace.store import Store, clock
from django_keyspace.store.files import folder
from django_keyspace.store.files.closed_descriptors import identity_of
from django_keyspace.store.files.folder import DATA_FILE, LOCK_FILE, READERS_FILE, STATE_FILE
from django_keyspace.store.files.page_check import LmdbFile
from django_keyspace.store.records.record import META_KEY
from tests.store.helpers import counted, got, put, small_options, val
from tests.support.waiting import await_condition

SMALL_FILES = (STATE_FILE, LOCK_FILE, READERS_FILE)
SOME = [names for count in (1, 2, 3) for names in itertools.combinations(SMALL_FILES, count)]


def make(path: Path) -> Store:
    store = Store(str(path), small_options(durability="interval"))
    store._maintenance.start = lambda: None
    return store


def state(path: Path) -> dict[str, object]:
    return json.loads((path / STATE_FILE).read_text())


@pytest.mark.parametrize("names", SOME, ids="+".join)
@pytest.mark.parametrize("kept", [False, True])
def test_stopped_store_is_intact_without_its_small_files(tmp_path: Path, names: tuple[str, ...], kept: bool) -> None:
    store = make(tmp_path)
    put(store, b"k", kept=kept)
    store.shutdown()
    before = state(tmp_path)
    for name in names:
        (tmp_path / name).unlink()
    assert got(store, b"k") == b"v"
    assert {**state(tmp_path), "store_id": ""} == {**before, "store_id": ""}
    put(store, b"k2")
    assert state(tmp_path)["clean"] is (None if kept else False)
    store.shutdown()


def test_an_unclean_store_stays_so_without_its_state_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = make(tmp_path)
    put(store, b"k", kept=True)
    store._close()
    (tmp_path / STATE_FILE).unlink()
    assert got(store, b"k") == b"v", "a killed process loses nothing"
    assert (state(tmp_path)["clean"], state(tmp_path)["keeps_records"]) == (False, True)
    store._close()
    monkeypatch.setattr(folder, "boot_id", lambda: "another boot")
    with pytest.raises(UncleanStore):
        got(make(tmp_path), b"k")


COUNTER = """
import sys
from django_keyspace.store import open_store
from tests.store.helpers import small_options
store = open_store(sys.argv[1], small_options(durability="interval"))
print(store.write("incr", 0, b"n", 1, 0, None, 0), flush=True)
for line in sys.stdin:
    for _ in range(int(line)):
        store.write("incr", 0, b"n", 1, 0, None, 0)
    print("done", flush=True)
"""


class Counter:
    """A process that counts a shared counter up."""

    def __init__(self, path: Path) -> None:
        command = [sys.executable, "-c", COUNTER, str(path)]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def hear(self) -> str:
        return self.process.stdout.readline().strip()

    def begin(self, times: int) -> None:
        self.process.stdin.write(f"{times}\n")
        self.process.stdin.flush()

    def end(self) -> None:
        self.process.stdin.close()
        assert self.process.wait(30) == 0
        self.process.stdout.close()


@pytest.mark.slow
@pytest.mark.parametrize("names", [(LOCK_FILE,), (READERS_FILE,), SMALL_FILES], ids="+".join)
@pytest.mark.exhaustive
def test_processes_share_one_lock_after_its_file_was_deleted(tmp_path: Path, names: tuple[str, ...]) -> None:
    old = Counter(tmp_path)
    assert old.hear() == "1"
    old.begin(4000)
    for name in names:
        (tmp_path / name).unlink(missing_ok=True)
    new = Counter(tmp_path)
    assert new.hear().isdigit()
    assert old.hear() == "done"
    for counter in (old, new):
        counter.begin(4000)
    assert [counter.hear() for counter in (old, new)] == ["done", "done"]
    for counter in (old, new):
        counter.end()
    store = make(tmp_path)
    assert store.write("incr", 0, b"n", 1, 0, None, 0) == 1 + 4000 + 1 + 8000 + 1
    assert not list(tmp_path.glob("*.damaged"))
    store.shutdown()


def test_upkeep_refreshes_file_modification_times(tmp_path: Path) -> None:
    store = make(tmp_path)
    put(store, b"k")
    for name in (*SMALL_FILES, DATA_FILE):
        os.utime(tmp_path / name, (0, 0))
    store._maintenance.tick()
    assert all((tmp_path / name).stat().st_mtime > time.time() - 600 for name in (*SMALL_FILES, DATA_FILE))
    store.shutdown()


def write_under_the_lock(store: Store) -> None:
    with store.exclusive(5) as write_many:
        assert write_many([("set", 0, b"mine", val(b"v", kept=True), None, "always")]) == [True]


FIRST_WRITES = {
    "single": lambda store: put(store, b"mine", kept=True),
    "batch": lambda store: store.write_many([("set", 0, b"mine", val(b"v"), None, "always")] * 2),
    "exclusive": write_under_the_lock,
}


def delete_files(path: Path) -> None:
    for file in path.iterdir():
        file.unlink()


@pytest.mark.parametrize("write", FIRST_WRITES)
@pytest.mark.parametrize("remove", [shutil.rmtree, delete_files])
@pytest.mark.parametrize("is_replaced", [False, True])
def test_first_write_goes_to_the_folder_as_it_is_now(
    tmp_path: Path, write: str, remove: Callable[[Path], None], is_replaced: bool
) -> None:
    store = make(tmp_path / "store")
    assert got(store, b"mine") is None
    remove(tmp_path / "store")
    other = make(tmp_path / "store")
    if is_replaced:
        put(other, b"theirs")
        other.shutdown()
    FIRST_WRITES[write](store)
    store.shutdown()
    assert got(other, b"mine") == b"v"
    assert counted(other) == 1 + is_replaced
    other.shutdown()


@pytest.mark.parametrize("remove", [shutil.rmtree, delete_files])
@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_durable_store_that_is_deleted_in_use_raises(
    tmp_path: Path, remove: Callable[[Path], None], is_replaced: bool
) -> None:
    store = make(tmp_path / "store")
    put(store, b"invoice", kept=True)
    remove(tmp_path / "store")
    if is_replaced:  # by a process that has started since
        store._close()
        other = make(tmp_path / "store")
        put(other, b"theirs", kept=True)
        other.shutdown()
    for call in (put, got, put):
        with pytest.raises(DamagedStore, match="deleted or exchanged while in use"):
            call(store, b"invoice")
    assert (tmp_path / "store" / DATA_FILE).exists() == is_replaced


def test_a_durable_store_that_is_put_back_works_again(tmp_path: Path) -> None:
    store = make(tmp_path / "store")
    put(store, b"invoice", kept=True)
    (tmp_path / "store").rename(tmp_path / "moved")
    with pytest.raises(DamagedStore):
        put(store, b"other")
    (tmp_path / "moved").rename(tmp_path / "store")
    assert got(store, b"invoice") == b"v"
    store.shutdown()


def test_a_durable_store_may_be_deleted_after_its_shutdown(tmp_path: Path) -> None:
    store = make(tmp_path / "store")
    put(store, b"invoice", kept=True)
    store.shutdown()
    shutil.rmtree(store.path)
    assert got(store, b"invoice") is None
    store.shutdown()


def test_first_snapshot_shows_the_folder_as_it_is_now(tmp_path: Path) -> None:
    store = make(tmp_path / "store")
    put(store, b"k")
    shutil.rmtree(store.path)
    with store.snapshot() as snapshot:
        assert snapshot.txn.stat(snapshot.environment.databases[0])["entries"] == 0
    store.shutdown()


# ------------------------------------------------------------------------------------------------------ boots


@pytest.mark.parametrize(("then", "now"), [("", "a boot"), ("a boot", ""), ("", "")])
def test_unknown_boot_id_is_not_a_reboot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, then: str, now: str
) -> None:
    monkeypatch.setattr(folder, "boot_id", lambda: then)
    store = make(tmp_path)
    put(store, b"k", kept=True)
    store._close()
    monkeypatch.setattr(folder, "boot_id", lambda: now)
    assert got(store, b"k") == b"v" and caplog.text == ""
    assert (state(tmp_path)["boot_id"], state(tmp_path)["clean"]) == (then or now, None)
    store.shutdown()


@pytest.mark.parametrize(("then", "now"), [("", "a boot"), ("a boot", ""), ("", "")])
def test_unknown_boot_id_is_a_reboot_if_the_file_predates_the_boot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, then: str, now: str
) -> None:
    monkeypatch.setattr(folder, "boot_id", lambda: then)
    store = make(tmp_path)
    put(store, b"k")
    store._close()
    before_start_s = time.time() - clock.boot_ms() / 1000 - 3600
    os.utime(tmp_path / DATA_FILE, (before_start_s, before_start_s))
    monkeypatch.setattr(folder, "boot_id", lambda: now)
    with caplog.at_level(logging.WARNING, "django_keyspace.store"):
        assert got(store, b"k") is None and "starts empty" in caplog.text
    store.shutdown()


@pytest.mark.parametrize(("then", "now"), [("", "a boot"), ("a boot", ""), ("", "")])
def test_unknown_boot_id_is_a_reboot_if_the_uptime_has_fallen(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, then: str, now: str
) -> None:
    monkeypatch.setattr(folder, "boot_id", lambda: then)
    monkeypatch.setattr(clock, "boot_ms", lambda: 3_600_000)
    store = make(tmp_path)
    put(store, b"k")
    revision = store.last_revision()
    store._close()
    monkeypatch.setattr(folder, "boot_id", lambda: now)
    monkeypatch.setattr(clock, "boot_ms", lambda: 2_000)
    assert got(store, b"k") is None
    assert store.last_revision() > revision + 10**9
    store.shutdown()


def test_the_checkpoint_tells_the_uptime_if_the_last_commit_is_torn(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(folder, "boot_id", lambda: "")
    monkeypatch.setattr(clock, "boot_ms", lambda: 3_600_000)
    store = make(tmp_path)
    put(store, b"synced", kept=True)
    store.sync()
    put(store, b"lost", kept=True)
    page_bytes = store._opened().page_bytes
    store._close()
    with LmdbFile(str(tmp_path / DATA_FILE)) as file:
        last_meta = dict(file.main_records())[META_KEY]
    content = (tmp_path / DATA_FILE).read_bytes()
    with open(tmp_path / DATA_FILE, "r+b") as data:
        data.seek(content.index(last_meta) // page_bytes * page_bytes)
        data.write(bytes(page_bytes))
    monkeypatch.setattr(clock, "boot_ms", lambda: 2_000)
    assert (got(store, b"synced"), got(store, b"lost")) == (b"v", None)
    store.shutdown()


def test_file_held_by_a_live_process_belongs_to_this_boot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A container may have a boot id of its own."""
    living = Counter(tmp_path)
    assert living.hear() == "1"
    await_condition(lambda: state(tmp_path)["clean"] is None)
    monkeypatch.setattr(folder, "boot_id", lambda: "another boot")
    store = make(tmp_path)
    assert store.write("incr", 0, b"n", 1, 0, None, 0) == 2
    living.end()
    store.shutdown()


def test_a_read_only_disk_is_named(tmp_path: Path) -> None:
    store = make(tmp_path / "store")
    put(store, b"k")
    store.shutdown()
    command = f"mount --bind {tmp_path} {tmp_path} && mount -o remount,ro,bind {tmp_path} && exec {sys.executable} -c "
    code = f"from django_keyspace.store import open_store\nopen_store('{tmp_path}/store').read('get', 0, b'k')"
    done = subprocess.run(
        ["unshare", "-m", "sh", "-c", command + f'"{code}"'], capture_output=True, text=True, check=False
    )
    if "django_keyspace" not in done.stderr:
        pytest.skip("mounting is not allowed here")
    assert "mounted read-only" in done.stderr.splitlines()[-1]


def open_inodes() -> set[object]:
    return {identity_of(int(name)) for name in os.listdir("/dev/fd")}


def test_the_inodes_of_a_deleted_store_are_not_free_until_lmdb_has_forgotten_them(tmp_path: Path) -> None:
    store = make(tmp_path / "store")
    put(store, b"k")
    inodes = {store.folder.identity(DATA_FILE), store.folder.identity(READERS_FILE)}
    environment = store.handle.environment
    real_close = environment.lmdb.close
    held = set()

    def close() -> None:
        real_close()
        held.update(open_inodes())

    environment.lmdb = SimpleNamespace(close=close)
    shutil.rmtree(store.path)
    store.handle.close()
    assert inodes <= held
    assert not inodes & open_inodes()
