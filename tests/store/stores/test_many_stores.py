"""A process that uses one store after the other, as tests do with temporary folders, keeps few of them open."""

import shutil
import threading
from pathlib import Path

import pytest

from django_keyspace._platform import count_open_files
from django_keyspace.store import forget_store, open_store
from django_keyspace.store.stores import registry
from tests.store.helpers import got, put, small_options
from tests.support.waiting import await_condition


@pytest.mark.skipif(count_open_files() is None, reason="the system does not count open files")
def test_unused_stores_are_closed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "_OPEN_MAX", 4)
    before = count_open_files(), threading.active_count()
    stores = [open_store(tmp_path / str(number), small_options()) for number in range(20)]
    for store in stores:
        put(store, b"k")
    assert sum(store.is_open for store in stores) <= 4
    after = count_open_files(), threading.active_count()
    assert after[0] - before[0] <= 4 * 8 and after[1] - before[1] <= 4 * 2
    for store in stores:
        assert got(store, b"k") == b"v", "a closed store opens again"
        forget_store(store)


def test_a_store_whose_folder_is_gone_keeps_no_thread(tmp_path: Path) -> None:
    store = open_store(tmp_path / "store", small_options())
    put(store, b"k")
    await_condition(lambda: store._maintenance.is_running)  # a write starts the thread, but does not wait for it
    thread = store._maintenance._thread
    assert thread is not None and thread.is_alive()
    shutil.rmtree(tmp_path / "store")
    await_condition(lambda: not thread.is_alive())
    assert not store.is_open
    put(store, b"k", b"new")
    assert got(store, b"k") == b"new"
    await_condition(lambda: store._maintenance.is_running)
    forget_store(store)
