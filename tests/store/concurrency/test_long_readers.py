"""A long-running reader is reported once, and other readers are not."""

import os
from pathlib import Path

import pytest

from django_keyspace.store import StoreOptions, forget_store, open_store
from django_keyspace.store.concurrency.long_readers import OLD_S, ReaderWatch
from django_keyspace.store.stores.maintenance import Maintenance
from tests.store.helpers import put

HEAD = "    pid     thread     txnid\n"


def table(*rows: str) -> str:
    return HEAD + "".join(f"   {row}\n" for row in rows)


def test_long_held_snapshot_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    watch = ReaderWatch("/store")
    held = table("11 a 5", "12 b -", "13 c 9")
    for now_s in (0.0, OLD_S - 1, OLD_S, 2 * OLD_S):
        watch.check(held, 9, now_s)
    assert caplog.text.count("Process 11") == 1 and len(caplog.records) == 1
    assert watch.oldest_s == 2 * OLD_S
    watch.check(table("11 a -"), 9, 3 * OLD_S)
    assert watch.oldest_s == 0
    for now_s in (4 * OLD_S, 5 * OLD_S):
        watch.check(held, 9, now_s)
    assert caplog.text.count("Process 11") == 2, "it did it again"


@pytest.mark.parametrize("text", ["", "(no active readers)\n", table(), table("11 a -", "12 b 9")])
def test_current_readers_are_not_reported(text: str, caplog: pytest.LogCaptureFixture) -> None:
    watch = ReaderWatch("/store")
    for now_s in (0.0, 10 * OLD_S):
        watch.check(text, 9, now_s)
    assert watch.oldest_s == 0 and not caplog.records


def test_repeated_short_reads_are_not_reported(caplog: pytest.LogCaptureFixture) -> None:
    watch = ReaderWatch("/store")
    for number in range(100):
        watch.check(table(f"11 a {number}"), number + 1, number * OLD_S / 2)
    assert watch.oldest_s == 0 and not caplog.records


def test_reader_table_of_a_real_store(tmp_path: Path) -> None:
    store = open_store(tmp_path, StoreOptions(map_bytes=2**22))
    try:
        put(store, b"a")
        upkeep = Maintenance(store)
        with store.snapshot():
            put(store, b"b")
            for now_s in (0.0, 7.0):
                upkeep.readers.check(*store.reader_table(), now_s)
            assert upkeep.readers.oldest_s == 7
        upkeep.readers.check(*store.reader_table(), 8.0)
        assert upkeep.readers.oldest_s == 0 and store.oldest_reader_s == 0
    finally:
        forget_store(store)


@pytest.mark.parametrize(("is_own", "is_copying", "age_s"), [(True, True, 0), (True, False, 100), (False, True, 100)])
def test_a_long_snapshot_is_no_paused_reader(is_own: bool, is_copying: bool, age_s: int) -> None:
    watch, table = ReaderWatch("store"), f"pid thread txnid\n{os.getpid() if is_own else 0} 7f 1"
    for now_s in (0, 100):
        watch.check(table, 2, now_s, is_copying=is_copying)
    assert watch.oldest_s == age_s
