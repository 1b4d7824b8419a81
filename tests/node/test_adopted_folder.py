"""A node that is started on a store's folder serves that store: the way from a site's folder, or from a backup, to a node."""

from pathlib import Path

import pytest

from django_keyspace.exceptions import ConfigurationError
from django_keyspace.node.cluster.node import is_clustered
from django_keyspace.node.settings.config import NodeConfig
from django_keyspace.node.state.data_folder import DataFolder
from django_keyspace.store import forget_store, open_store


def test_a_node_serves_the_store_whose_folder_it_is_given(tmp_path: Path) -> None:
    store = open_store(tmp_path)
    store.write("set", 0, b"a", (1, 0, b"1"), None, "always")
    forget_store(store)
    folder = DataFolder(str(tmp_path), "n1")
    try:
        assert folder.store_path == str(tmp_path) and folder.has_own_store
        with pytest.raises(ConfigurationError):
            is_clustered(
                NodeConfig(node_id="n1", host="127.0.0.1", port=0, data=str(tmp_path), join=("127.0.0.1:1",)), folder
            )
    finally:
        folder.release()


def test_an_empty_folder_gets_a_store_of_its_own(tmp_path: Path) -> None:
    folder = DataFolder(str(tmp_path), "n1")
    try:
        assert folder.store_path == str(tmp_path / "store") and not folder.has_own_store
    finally:
        folder.release()
