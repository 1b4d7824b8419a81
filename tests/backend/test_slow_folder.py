"""Slow calls are recorded in the store's folder."""

from pathlib import Path
from typing import Any

import pytest

from django_keyspace.client import embedded
from django_keyspace.client.embedded import EmbeddedEngine
from django_keyspace.store import forget_store, open_store
from django_keyspace.store.stats.slow_calls import read_folder
from django_keyspace.store.stores import standalone as store_module


def test_slow_calls_are_recorded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    opened = open_store(tmp_path)
    engine = EmbeddedEngine(opened)
    engine.execute("set", 0, b"quick", (1, 0, b"v"), None, "always")
    slow: Any = 0.0  # from now on every call counts as slow
    monkeypatch.setattr(store_module, "SLOW_S", slow)
    monkeypatch.setattr(embedded, "SLOW_S", slow)
    engine.write("set", 0, b"slow", (1, 0, b"v"), None, "always")
    engine.execute("list", 0, b"s", b"", False, True, 10, True)
    engine.execute("at", "safe", 0, None, ("list", 0, b"q", b"", False, True, 10, True))
    assert [(call["operation"], call["keys"]) for call in read_folder(str(tmp_path))][:3] == [
        ("list", ["q"]),
        ("list", ["s"]),
        ("set", ["slow"]),
    ]
    forget_store(opened)
