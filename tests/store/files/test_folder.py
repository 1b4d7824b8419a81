"""The folder of a store: whose it is, whether its file can be trusted, and what is done about a damaged one."""

import contextlib
import errno
import json
import logging
import os
from pathlib import Path
from typing import Any

import lmdb
import pytest

from django_keyspace.exceptions import DamagedStore, ForeignStore, NoSpace, StorageError, UncleanStore
from django_keyspace.store import Store, errors
from django_keyspace.store.environment import environment
from django_keyspace.store.files import folder
from django_keyspace.store.files.folder import DATA_FILE, STATE_FILE, Folder, FolderState
from django_keyspace.store.files.open_elsewhere import Presence
from django_keyspace.store.stores import standalone as store_module
from tests.store.files.helpers import cut_power
from tests.store.helpers import got, put, small_options


def make(path: Path, **options: Any) -> Store:
    store = Store(str(path), small_options(**options))
    store._maintenance.start = lambda: None
    return store


def state(path: Path) -> dict[str, Any]:
    return json.loads((path / STATE_FILE).read_text())


def change_state(path: Path, **fields: Any) -> None:
    (path / STATE_FILE).write_text(json.dumps({**state(path), **fields}))


def kill(store: Store) -> None:
    """Leave a store as a killed process does: nothing is marked clean."""
    store._close()


def test_a_new_store_is_private_and_complete(tmp_path: Path) -> None:
    path = tmp_path / "deep" / "store"
    store = make(path)
    assert not path.exists(), "nothing is made before the first operation"
    assert got(store, b"k") is None
    assert oct(path.stat().st_mode & 0o777) == "0o700"
    assert {"data.mdb", "lock.mdb", "keyspace.lock", "keyspace.json"} <= set(os.listdir(path))
    found = state(path)
    assert (found["format"], found["clean"], found["keeps_records"]) == (1, True, False)
    assert len(found["store_id"]) == 32 and found["boot_id"] == folder.boot_id()
    store.shutdown()


@pytest.mark.parametrize("code", [errno.EMFILE, errno.ENFILE])
def test_unreadable_boot_id_is_not_mistaken_for_a_reboot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    """A cache with unsynced writes starts empty after a reboot. Running out of descriptors must not look like one."""
    store = make(tmp_path)
    put(store, b"k")
    kill(store)
    with monkeypatch.context() as starved:
        starved.setattr(
            "django_keyspace.store.files.folder.read_boot_id",
            lambda: (_ for _ in ()).throw(OSError(code, os.strerror(code))),
        )
        with pytest.raises(StorageError, match="boot id of this machine"):
            got(make(tmp_path), b"k")
    again = make(tmp_path)
    assert got(again, b"k") == b"v"
    again.shutdown()


def test_a_file_in_place_of_the_folder(tmp_path: Path) -> None:
    (tmp_path / "store").write_text("mine")
    with pytest.raises(StorageError, match="is a file"):
        got(make(tmp_path / "store"), b"k")
    with pytest.raises(StorageError, match="cannot be created"):
        got(make(tmp_path / "store" / "below"), b"k")
    assert (tmp_path / "store").read_text() == "mine"


def test_a_folder_that_cannot_be_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tmp_path.joinpath("store").mkdir()
    monkeypatch.setattr(os, "access", lambda *args: False)  # root may write everywhere
    with pytest.raises(StorageError, match="cannot be written by this user"):
        got(make(tmp_path / "store"), b"k")
    monkeypatch.undo()
    store = make(tmp_path / "store")
    put(store, b"k")
    store.shutdown()


def test_a_state_file_that_cannot_be_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*args: Any) -> None:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(os, "replace", full)
        with pytest.raises(StorageError, match="No space left"):
            put(make(tmp_path / "store"), b"k")
    store = make(tmp_path / "store")
    put(store, b"k")
    store.shutdown()


def test_foreign_lmdb_database_is_not_touched(tmp_path: Path) -> None:
    with lmdb.open(str(tmp_path)) as other, other.begin(write=True) as txn:
        txn.put(b"their", b"data")
    before = (tmp_path / DATA_FILE).read_bytes()
    with pytest.raises(ForeignStore, match="did not create"):
        put(make(tmp_path), b"k")
    # ... nor with a state file that says it were ours.
    Folder(str(tmp_path)).save()
    change_state(tmp_path, boot_id=folder.boot_id())
    with pytest.raises(ForeignStore, match="did not create"):
        put(make(tmp_path), b"k")
    assert (tmp_path / DATA_FILE).read_bytes() == before


def test_a_store_of_a_newer_format_is_not_touched(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = make(tmp_path)
    put(store, b"k")
    store.shutdown()
    change_state(tmp_path, format=2)
    with pytest.raises(ForeignStore, match="format 2"):
        got(make(tmp_path), b"k")
    change_state(tmp_path, format=1, something_new=True)
    with monkeypatch.context() as patch:
        patch.setattr(environment, "META_FORMAT", 9)
        with pytest.raises(ForeignStore, match="format 1"):
            got(make(tmp_path), b"k")
    again = make(tmp_path)
    assert got(again, b"k") == b"v"
    again.shutdown()


@pytest.mark.parametrize("text", ["", "{", "[]", "{}", "7", "null", "\xff"])
def test_a_damaged_state_file_is_an_error(tmp_path: Path, text: str) -> None:
    store = make(tmp_path)
    put(store, b"k")
    store.shutdown()
    (tmp_path / STATE_FILE).write_text(text, encoding="latin-1")
    with pytest.raises(DamagedStore, match="cannot be read"):
        got(make(tmp_path), b"k")


@pytest.mark.parametrize("durability", ["commit", "interval", "none"])
def test_the_state_says_whether_writes_may_be_unsynced(tmp_path: Path, durability: str) -> None:
    store = make(tmp_path, durability=durability)
    got(store, b"k")
    assert state(tmp_path)["clean"] is True
    store.write("delete", 0, b"missing")
    assert state(tmp_path)["clean"] is True, "nothing was written"
    put(store, b"k")
    assert state(tmp_path)["clean"] is (durability == "commit")
    store.mark_clean()
    assert state(tmp_path)["clean"] is True
    put(store, b"k2")
    assert state(tmp_path)["clean"] is (durability == "commit")
    store.shutdown()
    assert state(tmp_path)["clean"] is True
    again = make(tmp_path, durability=durability)
    put(again, b"k3")
    assert state(tmp_path)["clean"] is (durability == "commit")
    kill(again)
    third = make(tmp_path, durability=durability)
    assert [got(third, key) for key in (b"k", b"k2", b"k3")] == [b"v"] * 3, "a killed process loses nothing"
    third.shutdown()


@pytest.mark.parametrize("earlier", ["interval", "none"])
@pytest.mark.parametrize("kept", [False, True])
@pytest.mark.parametrize("by", ["opening", "upkeep", "shutdown", "a reader's shutdown"])
def test_commit_cleans_a_store_that_another_setting_left_unclean(
    tmp_path: Path, earlier: str, kept: bool, by: str
) -> None:
    old = make(tmp_path, durability=earlier)
    put(old, b"cached")
    put(old, b"old", kept=kept)
    kill(old)
    store = make(tmp_path, durability="commit")
    with contextlib.closing(Presence(str(tmp_path))) if by != "opening" else contextlib.nullcontext():
        assert got(store, b"old") == b"v"
    assert bool(state(tmp_path)["clean"]) == (by == "opening")
    if by != "a reader's shutdown":
        put(store, b"new")
    if by == "upkeep":
        store._maintenance.tick()
    if by.endswith("shutdown"):
        store.shutdown()
    cut_power(store)
    assert (got(store, b"cached"), got(store, b"old")) == (b"v", b"v")
    store.shutdown()
    old.folder._boot = store.folder._boot
    put(old, b"unsynced")
    assert not state(tmp_path)["clean"]
    old.shutdown()


def test_state_file_records_the_presence_of_kept_records(tmp_path: Path) -> None:
    store = make(tmp_path)
    put(store, b"k")
    assert state(tmp_path)["keeps_records"] is False
    put(store, b"kept", kept=True)
    assert state(tmp_path)["keeps_records"] is True
    store.shutdown()
    assert state(tmp_path)["keeps_records"] is True


def test_after_a_power_cut_an_unclean_cache_starts_empty_and_says_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    store = make(tmp_path)
    put(store, b"k")
    kill(store)
    monkeypatch.setattr(folder, "boot_id", lambda: "another boot")
    again = make(tmp_path)
    with caplog.at_level(logging.WARNING, "django_keyspace.store"):
        assert got(again, b"k") is None
    assert [record.levelname for record in caplog.records] == ["WARNING"] and "starts empty" in caplog.text
    put(again, b"k2")
    again.shutdown()
    assert state(tmp_path)["boot_id"] == "another boot"


def test_after_a_power_cut_a_clean_cache_is_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    store = make(tmp_path)
    put(store, b"k")
    store.shutdown()
    monkeypatch.setattr(folder, "boot_id", lambda: "another boot")
    again = make(tmp_path)
    assert got(again, b"k") == b"v"
    again.shutdown()
    assert state(tmp_path)["boot_id"] == "another boot" and caplog.text == ""


def test_after_a_power_cut_an_unclean_store_with_kept_records_refuses(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = make(tmp_path)
    put(store, b"kept", kept=True)
    kill(store)
    data = (tmp_path / DATA_FILE).read_bytes()
    with monkeypatch.context() as patch:
        patch.setattr(folder, "boot_id", lambda: "another boot")
        for _ in range(2):
            with pytest.raises(UncleanStore, match="backup"):
                got(make(tmp_path), b"kept")
    assert (tmp_path / DATA_FILE).read_bytes() == data
    same_boot = make(tmp_path)
    assert got(same_boot, b"kept") == b"v"
    same_boot.shutdown()


def test_boot_id_is_read_where_the_system_has_one(monkeypatch: pytest.MonkeyPatch) -> None:
    if os.path.exists("/proc/sys/kernel/random/boot_id"):
        assert len(folder.boot_id()) == 36 and folder.boot_id() == folder.boot_id()

    def missing() -> str:
        raise FileNotFoundError

    monkeypatch.setattr(folder, "read_boot_id", missing)
    assert folder.boot_id() == ""


def test_flags_of_other_processes_are_not_lost(tmp_path: Path) -> None:
    one, two = Folder(str(tmp_path)), Folder(str(tmp_path))
    one.state = FolderState(store_id="x", boot_id="y")
    one.save()
    assert two.prepare() is True  # there is a state file but no data yet
    two.mark_keeps_records()
    one.mark_dirty()
    assert (state(tmp_path)["clean"], state(tmp_path)["keeps_records"]) == (False, True)


# ------------------------------------------------------------------------------------------------------ damage


def damage_header(path: Path) -> None:
    with open(path, "r+b") as file:
        file.write(os.urandom(4096) * 2)


def damage_by_cutting(path: Path) -> None:
    os.truncate(path, os.path.getsize(path) // 2 // 4096 * 4096)


def damage_by_cutting_all(path: Path) -> None:
    os.truncate(path, 100)


def damage_by_emptying(path: Path) -> None:
    os.truncate(path, 0)


DAMAGES = [damage_header, damage_by_cutting, damage_by_cutting_all, damage_by_emptying]


def filled(path: Path, *, kept: bool) -> None:
    store = make(path)
    for number in range(300):
        put(store, b"k%03d" % number, b"x" * 1_000, kept=kept)
    store.shutdown()


@pytest.mark.parametrize("damage", DAMAGES)
def test_damaged_cache_starts_empty_and_logs_one_line(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, damage: Any
) -> None:
    filled(tmp_path, kept=False)
    damage(tmp_path / DATA_FILE)
    store = make(tmp_path)
    with caplog.at_level(logging.WARNING, "django_keyspace.store"):
        assert got(store, b"k000") is None
        put(store, b"k000", b"new")
        assert got(store, b"k000") == b"new"
    assert [record.levelname for record in caplog.records] == ["ERROR"], caplog.text
    assert "damaged" in caplog.text and store.counters.damaged == 1
    assert (tmp_path / "data.mdb.damaged").exists()
    store.shutdown()


@pytest.mark.parametrize("damage", DAMAGES)
def test_a_damaged_store_with_kept_records_refuses(tmp_path: Path, damage: Any) -> None:
    filled(tmp_path, kept=True)
    damage(tmp_path / DATA_FILE)
    data = (tmp_path / DATA_FILE).read_bytes()
    store = make(tmp_path)
    for _ in range(2):
        with pytest.raises(DamagedStore, match="backup"):
            got(store, b"k000")
    with pytest.raises(DamagedStore):
        put(store, b"k")
    assert (tmp_path / DATA_FILE).read_bytes() == data or not data


def test_flipped_bytes_of_a_value_are_noticed_when_it_is_read(tmp_path: Path) -> None:
    from django_keyspace.store.records.record import payload_of

    store = make(tmp_path)
    put(store, b"large", b"MARK" * 5_000)
    put(store, b"small", b"fine")
    store.shutdown()
    data = (tmp_path / DATA_FILE).read_bytes()
    position = data.index(b"MARK" * 100) + 300
    with open(tmp_path / DATA_FILE, "r+b") as file:
        file.seek(position)
        file.write(b"\0")
    again = make(tmp_path)
    assert got(again, b"small") == b"fine"
    with pytest.raises(DamagedStore):
        payload_of(again.read("get", 0, b"large"))
    with pytest.raises(DamagedStore):
        again.write("append", 0, b"large", (1, 4, b"x"), None)
    again.shutdown()


@pytest.mark.parametrize("writes", [False, True])
def test_damage_that_shows_while_the_store_is_in_use(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, writes: bool
) -> None:
    """LMDB finds a bad page in mid-use: the file is set aside, and the same call answers from an empty cache."""
    store = make(tmp_path)
    put(store, b"k")
    name = "set" if writes else "get"
    real = store_module.WRITES["set"] if writes else store._reads
    failures = [lmdb.CorruptedError("bad page")] * (1 if writes else 2)  # a read confirms damage first

    def fail_at_first(*args: Any) -> Any:
        if failures:
            raise failures.pop()
        return real(*args) if writes else real[name](*args)

    if writes:
        monkeypatch.setitem(store_module.WRITES, "set", fail_at_first)
    else:
        monkeypatch.setattr(store, "_reads", {**real, name: fail_at_first})
    with caplog.at_level(logging.ERROR, "django_keyspace.store"):
        if writes:
            put(store, b"new", b"after")
            assert got(store, b"new") == b"after"
        assert got(store, b"k") is None
    assert [record.levelname for record in caplog.records] == ["ERROR"]
    assert store.counters.damaged == 1
    put(store, b"k", b"again")
    assert got(store, b"k") == b"again"
    store.shutdown()


def test_lock_file_of_another_user(tmp_path: Path) -> None:
    (tmp_path / "keyspace.lock").mkdir()  # root may open any file
    with pytest.raises(StorageError, match="lock file"):
        got(make(tmp_path), b"k")


def test_a_data_file_that_cannot_be_opened(tmp_path: Path) -> None:
    store = make(tmp_path)
    put(store, b"k")
    store.shutdown()
    (tmp_path / DATA_FILE).unlink()
    (tmp_path / DATA_FILE).mkdir()
    with pytest.raises(StorageError):
        got(make(tmp_path), b"k")


def test_errors_of_lmdb_are_explained(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """LMDB's report of a full disk decides: space may be free again when the disk is checked."""

    def explained(kind: type[lmdb.Error], code: int = 0) -> StorageError:
        error = kind("why")
        error.code = code  # as lmdb sets it
        found = errors.explain(error, str(tmp_path))
        assert isinstance(found, StorageError)
        return found

    assert isinstance(explained(lmdb.CorruptedError), DamagedStore)
    assert "containers" in str(explained(lmdb.LockError))
    assert "reader slots" in str(explained(lmdb.ReadersFullError))
    assert "owner or the permissions" in str(explained(lmdb.Error, errno.EACCES))
    assert "ulimit -n" in str(explained(lmdb.Error, errno.EMFILE))
    # ENOSPC means a full disk even if space is free again. An ambiguous error means that only while the disk is full.
    for kind, code, with_room in [
        (lmdb.DiskError, errno.ENOSPC, NoSpace),
        (lmdb.Error, errno.ENOSPC, NoSpace),
        (lmdb.Error, errno.EDQUOT, NoSpace),
        (lmdb.MapFullError, 0, StorageError),
        (lmdb.Error, errno.EIO, StorageError),
    ]:
        monkeypatch.setattr(errors, "free_disk_bytes", lambda path: 10**9)
        assert type(explained(kind, code)) is with_room
        monkeypatch.setattr(errors, "free_disk_bytes", lambda path: 5)
        assert type(explained(kind, code)) is NoSpace
