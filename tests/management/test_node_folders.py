"""A node's data folder gets no second store."""

import os
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from django.core.cache import cache

from django_keyspace.checks.stores import check_stores
from django_keyspace.exceptions import ForeignStore, KeyspaceError
from django_keyspace.kyoto import KyotoTycoon
from django_keyspace.node.state.data_folder import DataFolder
from django_keyspace.store import forget_store, open_store
from tests.management.conftest import alias_at, run

ADDRESS = "keyspace://127.0.0.1:7123"


def create_store(path: Path | str) -> None:
    store = open_store(path)
    store.read("status")
    forget_store(store)


@pytest.fixture
def data(tmp_path: Path) -> Iterator[Path]:
    """A data folder as a running node holds it."""
    folder = DataFolder(str(tmp_path / "node"), "n1")
    create_store(folder.store_path)
    folder.announce(ADDRESS.removeprefix("keyspace://"))
    yield folder.path
    folder.release()


def test_clients_are_sent_to_the_address(data: Path, settings: Any) -> None:
    files = sorted(os.listdir(data))
    with pytest.raises(KeyspaceError, match=ADDRESS), closing(KyotoTycoon(str(data))) as client:
        client.get("invoice")
    settings.CACHES = {"default": alias_at(data, durability="auto")}
    with pytest.raises(ForeignStore, match=ADDRESS):
        cache.set("invoice", 1)
    assert ADDRESS in str(run("keyspace_status").error)
    assert ADDRESS in check_stores()[0].msg
    assert sorted(os.listdir(data)) == files


def test_an_existing_second_store_opens_and_its_backup_warns(data: Path, settings: Any, tmp_path: Path) -> None:
    create_store(tmp_path / "second")
    shutil.copytree(tmp_path / "second", data, dirs_exist_ok=True)
    settings.CACHES = {"default": alias_at(data)}
    assert cache.set("invoice", 1)
    for words in (["--location", data], ["--alias", "default"]):
        ran = run("keyspace_backup", *words, "--to", tmp_path / "backup", "-v", "0")
        assert ran.code == 0
        assert "lacks the records of the node" in ran.err and f"--location {ADDRESS}" in ran.err


def test_a_store_whose_node_has_become_a_cluster_warns(tmp_path: Path) -> None:
    create_store(tmp_path / "site")
    DataFolder(str(tmp_path / "site"), "n1").release()
    (tmp_path / "site" / "journal").mkdir()
    ran = run("keyspace_backup", "--location", tmp_path / "site", "--to", tmp_path / "backup", "-v", "0")
    assert ran.code == 0
    assert "lacks the records of the node" in ran.err


def test_a_store_that_a_node_has_served_opens_without_a_warning(tmp_path: Path) -> None:
    create_store(tmp_path / "site")
    DataFolder(str(tmp_path / "site"), "n1").release()
    ran = run("keyspace_backup", "--location", tmp_path / "site", "--to", tmp_path / "backup", "-v", "0")
    assert (ran.code, ran.err) == (0, "")
