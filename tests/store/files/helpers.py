"""Stores with checkpoints, power cuts, and the LMDB of Windows."""

import mmap
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.operations import MODELS_BASE
from django_keyspace.store import Store
from django_keyspace.store.environment import environment
from django_keyspace.store.files import page_check
from django_keyspace.store.repair import conversion
from tests.store.helpers import small_options

SEQUENCE = b"sshop.order\0"


def make(path: Path, **options: Any) -> Store:
    store = Store(str(path), small_options(**{"durability": "interval", **options}))
    store._maintenance.start = lambda: None
    return store


def next_id(store: Store, count: int = 1) -> int:
    return int(store.write("incr", MODELS_BASE, SEQUENCE, count, 0, None, 0))


def cut_power(store: Store) -> None:
    """End the process without a sync; the store's next use is in another boot."""
    store._close()
    store.folder._boot = uuid.uuid4().hex


@contextmanager
def as_on_windows() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(environment, "LMDB_ENGINE", 0)
        patch.setattr(conversion, "LMDB_ENGINE", 0)
        patch.setattr(page_check, "LMDB_PAGE_BYTES", mmap.PAGESIZE)
        patch.setattr(conversion, "STORED_KEY_BYTES_MAX", 500)
        yield
