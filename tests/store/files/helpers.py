"""Stores with checkpoints, and power cuts."""

from __future__ import annotations

import uuid
from pathlib import Path
from typing import Any

from django_keyspace.operations import MODELS_BASE
from django_keyspace.store import Store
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
