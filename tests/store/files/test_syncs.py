"""The store really asks for its syncs. The simulation of power cuts replaces them, so it cannot show that."""

from pathlib import Path
from unittest import mock

import pytest

from django_keyspace.store.files import checkpoint_file, folder
from tests.store.files.helpers import cut_power, make
from tests.store.helpers import got, put


def test_lmdb_syncs_each_commit_with_durability_commit(tmp_path: Path) -> None:
    store = make(tmp_path, durability="commit")
    flags = store._opened().lmdb.flags()
    store.shutdown()
    assert flags["sync"] and flags["metasync"]


def test_durability_commit_holds_beside_a_writer_that_uses_checkpoints(tmp_path: Path) -> None:
    other = make(tmp_path)
    put(other, b"earlier", kept=True)
    other._close()
    store = make(tmp_path, durability="commit")
    put(store, b"last", kept=True)
    cut_power(store)
    assert got(store, b"last") == b"v"
    store.shutdown()


@pytest.mark.parametrize(("method", "kept"), [("sync", True), ("mark_clean", False)])
def test_a_sync_is_forced_on_lmdb(tmp_path: Path, method: str, kept: bool) -> None:
    store = make(tmp_path)
    put(store, b"k", kept=kept)
    environment = store._opened()
    with mock.patch.object(environment, "lmdb", wraps=environment.lmdb) as spy:
        getattr(store, method)()
    store.shutdown()
    spy.sync.assert_called_with(True)


def test_a_new_state_file_is_synced_before_it_replaces_the_old_one(tmp_path: Path) -> None:
    store, state_file, seen = make(tmp_path), tmp_path / folder.STATE_FILE, []
    store._opened()
    old = state_file.read_text()
    with mock.patch.object(folder, "sync_file", lambda descriptor: seen.append(state_file.read_text())):
        put(store, b"k")
    assert seen == [old] != [state_file.read_text()]
    store.shutdown()


def test_the_checkpoint_file_is_synced(tmp_path: Path) -> None:
    store = make(tmp_path)
    put(store, b"k", kept=True)
    with mock.patch.object(checkpoint_file, "sync_data") as sync_data:
        store.sync()
    store.shutdown()
    sync_data.assert_called()
