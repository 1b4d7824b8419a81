"""The operating system is asked for each sync, in the right order. Nothing of the package is replaced here."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from django_keyspace._platform import SYSTEM
from django_keyspace.node.io import disk
from django_keyspace.store import Store
from django_keyspace.store.repair.compaction import compact
from tests.kv.samples import Note
from tests.management.conftest import alias_at, run
from tests.node.journal.helpers import append, open_journal
from tests.store.files.helpers import as_on_windows, cut_power, make
from tests.store.helpers import put

pytestmark = pytest.mark.skipif(SYSTEM != "Linux", reason="other systems have other calls")


class Trace:
    """The completed syncs and renames below a folder, and what each file held when it was last synced."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.calls: list[str] = []
        self._synced: dict[int, bytes] = {}

    def spy(self, real: Any) -> Any:
        def call(*arguments: Any, **options: Any) -> None:
            real(*arguments, **options)
            is_sync = len(arguments) == 1
            path = Path(f"/proc/self/fd/{arguments[0]}" if is_sync else arguments[1]).resolve()
            if path.is_relative_to(self.root):
                if is_sync and path.is_file():
                    self._synced[path.stat().st_ino] = path.read_bytes()
                verb = "sync" if is_sync else "rename to" if path.is_dir() or self.is_synced(path) else "unsynced to"
                self.calls.append(f"{verb} {path.relative_to(self.root)}")

        return call

    def is_synced(self, path: Path) -> bool:
        return self._synced.get(path.stat().st_ino) == path.read_bytes()

    def after(self, call: str) -> list[str]:
        """Return the call that directly follows the first such call, if any."""
        return self.calls[self.calls.index(call) + 1 :][:1]


@pytest.fixture
def trace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Trace:
    trace = Trace(tmp_path.resolve())
    for name in ("fsync", "fdatasync", "replace", "rename"):
        monkeypatch.setattr(os, name, trace.spy(getattr(os, name)))
    return trace


@pytest.fixture
def store(tmp_path: Path, trace: Trace) -> Iterator[Store]:
    store = make(tmp_path / "store")
    put(store, b"k", kept=True)
    yield store
    store.shutdown()


def test_the_journal_is_on_the_disk_when_an_append_returns(tmp_path: Path, trace: Trace) -> None:
    journal, known = open_journal(disk.HostDisk(str(tmp_path))), set()
    for index in range(1, 8):
        append(journal, index, 1, data=b"x" * 3000)
        segments = set((tmp_path / "journal").iterdir())
        assert all(map(trace.is_synced, segments))
        assert segments == known or "sync journal" in trace.calls
        known = segments
        trace.calls.clear()
    journal.close()
    assert len(known) > 1


def test_a_small_file_of_a_node(tmp_path: Path, trace: Trace) -> None:
    disk.replace_file(disk.HostDisk(str(tmp_path)), "node.json", b"{}")
    assert trace.after("rename to node.json") == ["sync ."]


def test_a_new_folder_and_its_state_file(store: Store, trace: Trace) -> None:
    assert trace.calls[:4] == ["sync .", "sync store/keyspace.json.new", "rename to store/keyspace.json", "sync store"]


def test_a_new_checkpoint_file(store: Store, trace: Trace) -> None:
    assert trace.after("sync store/keyspace.checkpoint") == ["sync store"]
    assert trace.is_synced(Path(store.path, "keyspace.checkpoint"))


def test_a_compaction(store: Store, trace: Trace) -> None:
    assert compact(store._opened())
    store._close()
    assert trace.after("rename to store/data.mdb") == ["sync store"]


def test_a_conversion(store: Store, trace: Trace) -> None:
    store.shutdown()
    with as_on_windows():
        store._opened()
    assert trace.after("rename to store/data.mdb") == ["sync store"]


def test_the_return_to_a_checkpoint(store: Store, trace: Trace) -> None:
    cut_power(store)
    store.folder.prepare()
    assert trace.is_synced(Path(store.path, "data.mdb"))


def test_a_failed_sync_is_noted_and_the_data_rewritten(store: Store, trace: Trace) -> None:
    trace.calls.clear()
    store.folder.note_failed_sync()
    store.write_anew()
    assert trace.calls == ["sync store", "sync store/data.mdb"]


def test_a_backup(store: Store, trace: Trace, tmp_path: Path, settings: Any) -> None:
    store.shutdown()
    settings.CACHES = {"default": alias_at(store.path)}
    assert run("keyspace_backup", "--to", tmp_path / "backup").code == 0
    assert trace.after("rename to backup") == ["sync ."]


def test_a_salvaged_store(store: Store, trace: Trace, tmp_path: Path) -> None:
    store.shutdown()
    assert run("keyspace_salvage", store.path, "--to", tmp_path / "saved").code == 0
    assert trace.after("rename to saved") == ["sync ."]


@pytest.mark.parametrize("is_restore", [False, True], ids=["salvage", "restore"])
def test_a_store_that_moves_into_an_empty_folder(is_restore: bool, store: Store, trace: Trace, tmp_path: Path) -> None:
    store.shutdown()
    (new := tmp_path / "new").mkdir()
    if is_restore:
        assert run("keyspace_backup", "--location", store.path, "--to", tmp_path / "backup").code == 0
        assert run("keyspace_restore", tmp_path / "backup", "--data", new).code == 0
    else:
        assert run("keyspace_salvage", store.path, "--to", new).code == 0
    # The trace cannot see LMDB's own sync of the data file.
    calls = [call.replace("unsynced to new/data", "rename to new/data") for call in trace.calls]
    at = calls.index("rename to new/data.mdb")
    assert calls[at - 2 : at + 2] == ["rename to new/keyspace.json", "sync new", "rename to new/data.mdb", "sync new"]


@pytest.mark.parametrize("has_link", [False, True])
def test_a_dump_and_the_copy_of_the_earlier_one(has_link: bool, trace: Trace, tmp_path: Path, settings: Any) -> None:
    def dump() -> list[str]:
        trace.calls.clear()
        assert run("keyspace_dump_models", "samples.Note", "-o", file).code == 0 and trace.is_synced(file)
        return [call for call in trace.calls if " out" in call and "out/." not in call]

    file = tmp_path / "out" / "dump"
    file.parent.mkdir()
    settings.CACHES = {"default": alias_at(tmp_path / "store")}
    Note.objects.create()
    replacement = ["rename to out/dump", "sync out"]
    assert dump() == replacement
    if has_link:
        os.link(file, tmp_path / "link")
        replacement = ["sync out/dump", "sync out"]
    settings.CACHES = {"default": alias_at(tmp_path / "store", model_prefix="west")}
    assert dump() == ["sync out/dump.prev", "sync out", *replacement] and trace.is_synced(file.with_suffix(".prev"))
