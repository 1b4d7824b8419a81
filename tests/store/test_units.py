"""The small parts of the store: clock, options, gate."""

import threading
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.exceptions import ConfigurationError, MissingKey
from django_keyspace.store import Store, StoreOptions, clock
from django_keyspace.store.concurrency.transaction_gate import TransactionGate
from django_keyspace.store.environment.environment import Environment
from tests.store.clocks import Clocks
from tests.store.helpers import got, put, small_options, val
from tests.support.waiting import await_condition

# ------------------------------------------------------------------------------------------------------ clock


@pytest.fixture
def clocks(monkeypatch: pytest.MonkeyPatch) -> Clocks:
    return Clocks(monkeypatch)


@pytest.mark.parametrize("back_ms", [500, 60_000])
@pytest.mark.parametrize("uptime_change_ms", [0, -10_000], ids=["same boot", "rebooted"])
def test_the_log_clock_stands_still_rather_than_go_back(clocks: Clocks, back_ms: int, uptime_change_ms: int) -> None:
    last_ms, last_boot_ms = clock.restarted(0)
    clocks.wall_ms -= back_ms
    clocks.boot_ms += uptime_change_ms
    assert clock.log_time(last_ms, last_boot_ms) == (last_ms, clocks.boot_ms, last_ms)


def test_real_clocks_move_forward() -> None:
    assert clock.wall_ms() > 1_700_000_000_000
    before = clock.boot_ms()
    await_condition(lambda: clock.boot_ms() > before)


def _store(tmp_path: Path) -> Store:
    store = Store(str(tmp_path / "store"), small_options())
    store._maintenance.start = lambda: None
    return store


def test_expired_records_stay_expired_when_the_clock_is_set_back(tmp_path: Path, clocks: Clocks) -> None:
    store = _store(tmp_path)
    put(store, b"short", b"v", 1_000)
    put(store, b"long", b"v", 100_000)
    clocks.advance(2_000)
    assert (got(store, b"short"), got(store, b"long")) == (None, b"v")
    put(store, b"other")  # the log clock is known to the store now
    clocks.wall_ms -= 50_000
    assert got(store, b"short") is None, "expired stays expired"
    assert store.read("ttl", 0, b"long") == 98_000
    clocks.advance(10_000)
    assert store.read("ttl", 0, b"long") == 98_000 - 10_000 + 10, "drawn towards the wall clock by a thousandth"
    seen_ms = store.read("ttl", 0, b"long")
    for _ in range(20):
        clocks.advance(7_000)
        left_ms = store.read("ttl", 0, b"long")
        assert left_ms is None or left_ms < seen_ms, "time does not go back when the wall clock has caught up"
        seen_ms = left_ms or 0
    assert got(store, b"long") is None, "and nothing stays for ever"
    assert store.write("set", 0, b"short", (1, 4, b"new"), 1_000, "absent") is True
    store.shutdown()


def test_a_store_that_is_reopened_knows_its_clock(tmp_path: Path, clocks: Clocks) -> None:
    store = _store(tmp_path)
    put(store, b"k", b"v", 1_000)
    clocks.advance(2_000)
    put(store, b"other")
    store.shutdown()
    clocks.wall_ms -= 50_000
    again = _store(tmp_path)
    assert got(again, b"k") is None
    assert again.read("status")["log_time_ms"] >= clocks.wall_ms + 50_000
    again.shutdown()


# ------------------------------------------------------------------------------------------------------ options


@pytest.mark.parametrize(
    "options",
    [
        {"durability": "sometimes"},
        {"databases": 0},
        {"databases": 1025},
        {"max_bytes": 1000},
        {"map_bytes": 2**19},
        {"value_bytes_max": 0},
        {"lock_wait_ms": -1},
        {"lock_wait_ms": 1.5},
        {"databases": True},
    ],
)
def test_options_out_of_range_are_refused(options: dict[str, Any]) -> None:
    with pytest.raises(ConfigurationError, match=next(iter(options))):
        StoreOptions(**options)


# ------------------------------------------------------------------------------------------------------ gate


def test_the_gate_waits_for_running_transactions_and_holds_new_ones_back() -> None:
    gate = TransactionGate()
    may_leave, passed, order = threading.Event(), threading.Event(), []

    def first() -> None:
        gate.enter("first")
        passed.set()
        may_leave.wait(10)
        order.append("left")
        gate.leave()

    def second() -> None:
        gate.enter("second")
        order.append("entered")
        gate.leave()

    one, two = threading.Thread(target=first), threading.Thread(target=second)
    one.start()
    assert passed.wait(10)
    assert list(gate.shut(0.01).values()) == ["first"], "told after the wait"
    two.start()
    gate.open()
    two.join(10)
    assert order == ["entered"]

    releaser = threading.Timer(0.02, may_leave.set)
    releaser.start()
    assert gate.shut(10) == {}
    assert order == ["entered", "left"]
    two = threading.Thread(target=second)
    two.start()
    two.join(0.05)
    assert two.is_alive(), "nobody passes a shut gate"
    gate.open()
    two.join(10)
    one.join(10)
    assert order[-1] == "entered" and gate.active == {}


def test_thread_that_closes_the_gate_does_not_wait_for_its_own_transaction() -> None:
    gate = TransactionGate()
    gate.enter("mine")
    assert gate.shut(1) == {}
    gate.open()
    gate.leave()


def test_the_gate_does_not_wait_for_a_thread_that_was_interrupted() -> None:
    gate, ended = TransactionGate(), threading.Event()
    elsewhere = threading.Thread(target=ended.wait)
    elsewhere.start()
    try:
        gate.active[elsewhere.ident] = "read"  # an exception came between the end of its transaction and the next step
        assert gate.shut(10) == {}
        gate.open()
        assert gate.active == {}
    finally:
        ended.set()
        elsewhere.join()


def test_a_failed_block_is_undone_while_its_transaction_is_still_referenced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Usually, dropping the last reference aborts it. A debugger or a profiler can hold another."""
    begin, held = Environment.child_transaction, []

    def begin_and_hold(environment: Environment, parent: Any) -> Any:
        held.append(begin(environment, parent))
        return held[-1]

    monkeypatch.setattr(Environment, "child_transaction", begin_and_hold)
    store = Store(str(tmp_path), small_options())
    undone, kept = (("set", 0, key, val(b"v"), None, "always") for key in (b"undone", b"kept"))
    block = ("atomic", [], [undone, ("incr", 0, b"missing", 1, None, None, 0)])
    try:
        (status, _), _ = store.write("batch", [block, kept])
        assert held and status == MissingKey.code
        assert (got(store, b"undone"), got(store, b"kept")) == (None, b"v")
    finally:
        store.shutdown()
