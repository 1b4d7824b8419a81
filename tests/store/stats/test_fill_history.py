"""A store's fill history: one row a minute, shared by all processes. A damaged file does no harm."""

import os
from pathlib import Path

import pytest

from django_keyspace.store import forget_store, open_store
from django_keyspace.store.stats import fill_history
from django_keyspace.store.stats.fill_history import HISTORY_FILE, KEPT, History


def test_one_row_a_minute_for_all_processes(tmp_path: Path) -> None:
    store = open_store(tmp_path)
    store.write("set", 0, b"a", (1, 0, b"1"), None, "always")
    first, second = History(store), History(store)  # as two processes have them
    (tmp_path / HISTORY_FILE).unlink(missing_ok=True)
    for _ in range(3):
        first.note_if_due()
        second.note_if_due()
    [line] = fill_history.read(str(tmp_path))
    assert line["records"] == 1 and line["used_bytes"] > 0 and line["at_ms"] > 0
    os.utime(tmp_path / HISTORY_FILE, (0, 0))
    History(store).note_if_due()
    assert len(fill_history.read(str(tmp_path))) == 2
    forget_store(store)


def test_history_covers_one_day(tmp_path: Path) -> None:
    for number in range(2 * KEPT + 10):
        fill_history.add(str(tmp_path), {"records": number, "hits": None})
    found = fill_history.read(str(tmp_path))
    assert len(found) == KEPT and found[-1]["records"] == 2 * KEPT + 9
    assert (tmp_path / HISTORY_FILE).stat().st_size < 3 * KEPT * 56


@pytest.mark.parametrize("content", [b"", b"x", b"x" * 1000])
def test_any_file_content_is_tolerated(tmp_path: Path, content: bytes) -> None:
    (tmp_path / HISTORY_FILE).write_bytes(content)
    assert len(fill_history.read(str(tmp_path))) == len(content) // 56
    assert fill_history.read(str(tmp_path / "missing")) == []
    fill_history.add(str(tmp_path / "missing"), {})
