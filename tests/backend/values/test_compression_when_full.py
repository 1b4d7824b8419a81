"""When a client of a node begins to compress values."""

from typing import Any

import pytest

from django_keyspace.backend.values import compression_when_full
from django_keyspace.backend.values.compression_when_full import Fullness
from django_keyspace.exceptions import NoConnection


class Node:
    """Answers ``status``, and counts how often it was asked."""

    used_bytes: Any = 0
    asked = 0

    def execute(self, name: str) -> dict[str, int]:
        self.asked += 1
        if self.used_bytes is None:
            raise NoConnection("down")
        return {"used_bytes": self.used_bytes, "max_bytes": 16_000}


class Now:
    """A clock, and threads that run synchronously."""

    seconds = 100.0

    def __call__(self) -> float:
        return self.seconds

    def thread(self, target: Any, **_: Any) -> Any:
        target()
        return self

    def start(self) -> None:
        """It is over."""


@pytest.fixture
def now(monkeypatch: pytest.MonkeyPatch) -> Now:
    clock = Now()
    monkeypatch.setattr(compression_when_full, "monotonic", clock)
    monkeypatch.setattr(compression_when_full, "DaemonThread", clock.thread)
    return clock


def test_quickly_filling_store_is_detected_soon(now: Now) -> None:
    node = Node()
    is_filling = Fullness(node)
    assert not is_filling() and not is_filling() and node.asked == 1
    node.used_bytes = 1_000
    now.seconds += 0.6
    assert not is_filling()
    node.used_bytes = 2_100
    now.seconds += 0.6
    assert is_filling() and node.asked == 3


def test_stable_store_is_polled_rarely(now: Now) -> None:
    node = Node()
    is_filling = Fullness(node)
    for _ in range(100):
        is_filling()
        now.seconds += 0.1
    assert node.asked == 3
    node.used_bytes = None
    now.seconds += 10
    assert not is_filling() and node.asked == 4
