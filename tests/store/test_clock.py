"""The log clock of a folder: steady, whatever happens to the wall clock, and to the machine."""

import json
import time
from pathlib import Path

import pytest

from django_keyspace.store import Store, clock
from tests.store.clocks import Clocks
from tests.store.helpers import got, put, small_options

HOUR_MS = 3_600_000


@pytest.fixture
def clocks(monkeypatch: pytest.MonkeyPatch) -> Clocks:
    return Clocks(monkeypatch)


def make(path: Path) -> Store:
    store = Store(str(path / "store"), small_options())
    store._maintenance.start = lambda: None
    return store


@pytest.mark.parametrize("change_ms", [-24 * HOUR_MS, -5_000, 5_000, 24 * HOUR_MS])
def test_a_wall_clock_that_is_set_does_not_change_how_long_records_last(
    tmp_path: Path, clocks: Clocks, change_ms: int
) -> None:
    store = make(tmp_path)
    put(store, b"page", b"v", 60_000)
    clocks.advance(10_000)
    clocks.wall_ms += change_ms
    assert got(store, b"page") == b"v"
    put(store, b"later", b"v", 60_000)
    assert abs(store.read("ttl", 0, b"page") - 50_000) < 1_001
    clocks.advance(45_000)
    assert (got(store, b"page"), got(store, b"later")) == (b"v", b"v")
    clocks.wall_ms -= change_ms
    assert got(store, b"later") == b"v"
    clocks.advance(10_000)
    assert (got(store, b"page"), got(store, b"later")) == (None, b"v")
    clocks.advance(10_000)
    assert got(store, b"later") is None
    store.shutdown()


def test_log_clock_slews_to_the_wall_clock_at_any_polling_rate(clocks: Clocks) -> None:
    start_ms = clocks.wall_ms
    clocks.wall_ms += HOUR_MS
    for step_ms in (1, 7, 1_000, 100_000):
        log_ms, boot_ms = start_ms, clocks.boot_ms
        for _ in range(200_000 // step_ms // 100 + 1):
            clocks.advance(step_ms)
            log_ms, boot_ms, now_ms = clock.log_time(log_ms, boot_ms)
            assert now_ms == log_ms
        passed_ms = (200_000 // step_ms // 100 + 1) * step_ms
        assert abs(log_ms - start_ms - passed_ms - passed_ms // 1000) <= 1


@pytest.mark.parametrize("uptime_ms", [10, 10 * 24 * HOUR_MS])
def test_a_store_that_moves_to_another_machine_keeps_its_records(
    tmp_path: Path, clocks: Clocks, uptime_ms: int
) -> None:
    store = make(tmp_path)
    put(store, b"week", b"v", 7 * 24 * HOUR_MS)
    put(store, b"hour", b"v", HOUR_MS)
    store.shutdown()
    state = tmp_path / "store" / "keyspace.json"
    state.write_text(json.dumps({**json.loads(state.read_text()), "boot_id": "another machine's"}))
    clocks.boot_ms += uptime_ms
    clocks.wall_ms += 2 * HOUR_MS  # the move took this long
    again = make(tmp_path)
    assert (got(again, b"week"), got(again, b"hour")) == (b"v", None)
    assert again.read("ttl", 0, b"week") == (7 * 24 - 2) * HOUR_MS
    put(again, b"minute", b"v", 60_000)
    clocks.advance(30_000)
    assert got(again, b"minute") == b"v"
    again.shutdown()


def test_frozen_time_counts_while_it_is_frozen_and_is_not_stored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = make(tmp_path)
    put(store, b"today", b"v", HOUR_MS)
    real_ns = time.time_ns
    for years in (-3, 14, 4):
        shift_ms = [years * 365 * 24 * HOUR_MS]
        with monkeypatch.context() as patch:  # as freezegun and time-machine do it
            patch.setattr("time.time_ns", lambda shift=shift_ms: real_ns() + shift[0] * 1_000_000)
            patch.setattr("django_keyspace.store.stores.standalone.time_ns", time.time_ns)
            put(store, b"k", b"v", 300_000)
            assert got(store, b"k") == b"v"
            assert abs(store.read("ttl", 0, b"k") - 300_000) < 10_000
            assert store.sweep_progress() is None
            shift_ms[0] += 330_000
            assert got(store, b"k") is None
            assert store.write("set", 0, b"k", (1, 4, b"new"), 1_000, "absent") is True
        assert got(store, b"today") == b"v"
        assert abs(store.log_time_ms() - clock.wall_ms()) < 10_000
    store.shutdown()
