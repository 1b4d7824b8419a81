from pathlib import Path

import pytest

from django_keyspace.store import Store, open_store
from django_keyspace.store.collections import tree
from tests.store.helpers import small_options


@pytest.fixture
def store(store_folder: Path) -> Store:
    return open_store(store_folder, small_options())


@pytest.fixture
def tiny_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes deep trees of few members."""
    monkeypatch.setattr(tree, "PAGE_BYTES", 60)
    monkeypatch.setattr(tree, "_SPARSE_BYTES", 20)
