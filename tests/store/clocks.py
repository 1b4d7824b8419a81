"""Clocks that a test controls."""

import pytest

from django_keyspace.store import clock
from django_keyspace.store.stores import standalone as store_module


class Clocks:
    """The host's clocks, as a test sets them."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.wall_ms, self.boot_ms = 1_800_000_000_000, 50_000
        monkeypatch.setattr(clock, "wall_ms", lambda: self.wall_ms)
        monkeypatch.setattr(clock, "boot_ms", lambda: self.boot_ms)
        monkeypatch.setattr(store_module, "time_ns", lambda: self.wall_ms * 1_000_000 + 500_000)

    def advance(self, ms: int) -> None:
        self.wall_ms += ms
        self.boot_ms += ms
