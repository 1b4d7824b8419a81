"""A folder stays usable on a disk that has no free block, and never gets one."""

import errno
import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import lmdb
import pytest

from django_keyspace.exceptions import NoSpace, StorageError
from django_keyspace.store import Store
from django_keyspace.store.files import folder
from django_keyspace.store.files.folder import RESERVE_FILE, STATE_FILE, Folder
from django_keyspace.store.repair import startup
from tests.store.files.helpers import cut_power, make
from tests.store.helpers import got, put


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    store = make(tmp_path / "store")
    put(store, b"k")
    store.mark_clean()
    yield store
    store._close()


def refuse_new_files(monkeypatch: pytest.MonkeyPatch, code: int = errno.ENOSPC) -> None:
    monkeypatch.setattr(folder, "create_file", mock.Mock(side_effect=OSError(code, os.strerror(code))))


def state_file(store: Store) -> Path:
    return Path(store.path, STATE_FILE)


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT])
@pytest.mark.parametrize("is_padded", [True, False], ids=["this release", "an earlier release"])
def test_an_idle_cache_deletes(store: Store, monkeypatch: pytest.MonkeyPatch, code: int, is_padded: bool) -> None:
    path = state_file(store)
    if not is_padded:
        path.write_bytes(path.read_bytes().rstrip() + b"\n")
    size_bytes = path.stat().st_size
    refuse_new_files(monkeypatch, code)
    assert store.write("delete", 0, b"k")
    assert json.loads(path.read_text())["clean"] is False
    assert path.stat().st_size == size_bytes
    store.mark_clean()
    assert json.loads(path.read_text())["clean"] is True


def test_a_store_opens_after_a_reboot(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    size_bytes = state_file(store).stat().st_size
    refuse_new_files(monkeypatch)
    cut_power(store)
    store.folder._boot *= 3
    assert got(store, b"k") == b"v"
    assert Folder(store.path).refresh().boot_id == store.folder._boot
    assert state_file(store).stat().st_size == size_bytes


def test_other_errors_do_not_overwrite_the_state(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    refuse_new_files(monkeypatch, errno.EIO)
    with pytest.raises(StorageError, match=r"state file .* cannot be written"):
        store.write("delete", 0, b"k")


def test_a_state_file_with_a_second_name_is_not_overwritten(
    store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    os.link(state_file(store), tmp_path / "backup")
    refuse_new_files(monkeypatch)
    with pytest.raises(StorageError, match="Free some disk space"):
        store.write("delete", 0, b"k")
    assert json.loads((tmp_path / "backup").read_text())["clean"] is True


def test_no_write_commits_until_the_overwritten_state_is_synced(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    refuse_new_files(monkeypatch)
    monkeypatch.setattr(folder, "sync_file", mock.Mock(side_effect=OSError(errno.EIO, "Input/output error")))
    for _ in range(2):
        with pytest.raises(StorageError, match="Input/output error"):
            store.write("delete", 0, b"k")
    assert got(store, b"k") == b"v"


def test_a_half_overwritten_state_is_read_again(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    content = state_file(store).read_bytes()
    monkeypatch.setattr(folder, "read_file", mock.Mock(side_effect=[content[:20] + content[21:90], content]))
    assert Folder(store.path).refresh() == store.folder.state


def test_opening_gives_up_the_reserve_for_its_commit(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    reserve = Path(store.path, RESERVE_FILE)
    reserve.write_bytes(b"room")
    write_meta = startup._write_meta

    def needing_room(*arguments: Any) -> None:
        if reserve.exists():
            raise lmdb.DiskError("No space left on device")
        write_meta(*arguments)

    monkeypatch.setattr(startup, "_write_meta", needing_room)
    store.folder.raise_revision_floor(1000)
    cut_power(store)
    assert got(store, b"k") == b"v"
    assert store.last_revision() == 1000


def test_opening_does_without_its_commit_unless_tokens_could_repeat(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(startup, "_write_meta", mock.Mock(side_effect=lmdb.DiskError("No space left on device")))
    monkeypatch.setattr(startup.clock, "restarted", lambda log_ms: (log_ms, 1))
    cut_power(store)
    assert got(store, b"k") == b"v"
    store.folder.raise_revision_floor(1000)
    cut_power(store)
    with pytest.raises(NoSpace):
        got(store, b"k")
