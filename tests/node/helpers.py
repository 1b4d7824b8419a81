"""Writes and reads records through an engine."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from django_keyspace.client.remote import RemoteEngine


def value(payload: bytes) -> tuple[int, int, bytes]:
    return (1, 0, payload)


def put(engine: RemoteEngine, key: bytes, payload: bytes = b"v") -> None:
    assert engine.execute("set", 0, key, value(payload), None, "always") is True


def until(condition: Callable[[], Any], timeout_s: float = 20.0) -> Any:
    """Wait for something that another process does."""
    deadline_at_s = time.monotonic() + timeout_s
    while not (found := condition()):
        assert time.monotonic() < deadline_at_s, "it did not happen in time"
        time.sleep(0.005)
    return found
