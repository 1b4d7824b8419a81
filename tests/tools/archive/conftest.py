from collections.abc import Iterator
from pathlib import Path

import pytest

from django_keyspace.store import Store, StoreOptions, forget_store, open_store
from django_keyspace.store import clock as store_clock
from django_keyspace.tools.archive import comparison, lag, restoring, session


class Clock:
    """The clocks of the follower and the restore. Each reading is a millisecond later, so that points differ in time."""

    def __init__(self) -> None:
        self.now_ms = store_clock.wall_ms()
        self.steady_ms = 0

    def wall_ms(self) -> int:
        self.wait(1)
        return self.now_ms

    def wait(self, duration_ms: int) -> None:
        self.now_ms += duration_ms
        self.steady_ms += duration_ms


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    for module in (comparison, lag, restoring, session):
        monkeypatch.setattr(module, "clock", clock)
    monkeypatch.setattr(session, "steady_s", lambda: clock.steady_ms / 1000)
    return clock


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    store = open_store(tmp_path / "store", StoreOptions(databases=3))
    store.read("status")
    yield store
    forget_store(store)


@pytest.fixture
def archive(tmp_path: Path) -> Path:
    return tmp_path / "archive"
