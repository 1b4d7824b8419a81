"""Log messages about a stalled disk."""

from types import SimpleNamespace
from typing import Any, cast

import pytest

from django_keyspace.node.cluster import disk_watch
from django_keyspace.node.cluster.disk_watch import STALL_CHECKS, DiskWatch


@pytest.fixture
def told(caplog: pytest.LogCaptureFixture) -> pytest.LogCaptureFixture:
    caplog.set_level("INFO", "django_keyspace.node")
    return caplog


def watching(monkeypatch: pytest.MonkeyPatch) -> tuple[Any, DiskWatch, list[float]]:
    writer, now_s = SimpleNamespace(busy_since_s=None), [0.0]
    monkeypatch.setattr(disk_watch, "monotonic", lambda: now_s[0])
    return writer, DiskWatch("n1", cast("Any", writer)), now_s


def test_stalled_write_and_its_recovery_are_each_logged_once(
    monkeypatch: pytest.MonkeyPatch, told: pytest.LogCaptureFixture
) -> None:
    writer, watch, now_s = watching(monkeypatch)
    watch.check_writer()
    writer.busy_since_s = 5.0
    for looks in range(1, 3 * STALL_CHECKS):
        now_s[0] = 5.0 + looks / 10
        watch.check_writer()
    assert told.messages == [
        "The disk of node n1 has not finished a write for 1.1 seconds. Until it does, the node cannot store "
        "entries. Check the disk."
    ]
    writer.busy_since_s, now_s[0] = 9.5, 9.5  # the next write
    watch.check_writer()
    assert told.messages[1:] == ["The disk of node n1 has recovered after 4.5 seconds."]
    for _ in range(3):
        watch.check_writer()
    assert len(told.messages) == 2


def test_completed_writes_are_not_logged(monkeypatch: pytest.MonkeyPatch, told: pytest.LogCaptureFixture) -> None:
    writer, watch, now_s = watching(monkeypatch)
    for write in range(5):
        for _ in range(STALL_CHECKS):
            writer.busy_since_s = now_s[0] = float(write)
            watch.check_writer()
        now_s[0] += 100.0  # the process was stopped
        writer.busy_since_s = None
        watch.check_writer()
    assert not told.messages
