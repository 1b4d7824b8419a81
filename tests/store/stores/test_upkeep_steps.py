"""A step of the upkeep ends when it is out of time, and the steps together still finish the work."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.store import Store
from django_keyspace.store.environment.locking import WriterLock
from django_keyspace.store.stores import maintenance
from django_keyspace.store.stores import standalone as store_module
from tests.store.clocks import Clocks
from tests.store.helpers import page_rows, put, small_options, tiny_steps

KEYS = [b"%d" % number for number in range(30)]


@pytest.fixture
def clocks(monkeypatch: pytest.MonkeyPatch) -> Clocks:
    return Clocks(monkeypatch)


@pytest.fixture
def store(tmp_path: Path, clocks: Clocks, monkeypatch: pytest.MonkeyPatch) -> Iterator[Store]:
    """A store whose steps are out of time at once, as beside a thread that is in long calls into C."""
    monkeypatch.setattr("django_keyspace.store.stores.standalone.UPKEEP_STEP_S", 0)
    monkeypatch.setattr(maintenance, "TICK_S", 600)
    store = Store(str(tmp_path / "store"), small_options())
    store._maintenance.start = lambda: True
    store._maintenance.sleep = lambda pause_s: False
    yield store
    store.shutdown()


@pytest.fixture(params=["timeout", "expiry of the key"])
def expired_store(store: Store, clocks: Clocks, request: pytest.FixtureRequest) -> Store:
    for key in KEYS:
        if request.param == "timeout":
            put(store, key, expire=1000)
        else:
            put(store, key)
            store.write("set_expiry", 0, key, 1000)
    clocks.advance(60_000)
    return store


def count_records(store: Store) -> int:
    return store.read_transaction("test", lambda txn, environment: txn.stat(environment.databases[0])["entries"])


def test_a_sweep_pauses_between_its_steps_until_nothing_is_due(expired_store: Store) -> None:
    records_at_pauses = []
    expired_store._maintenance.sleep = lambda pause_s: records_at_pauses.append(count_records(expired_store))
    expired_store._maintenance._sweep()
    assert records_at_pauses == list(range(len(KEYS) - 1, 0, -1))
    assert (count_records(expired_store), expired_store.counters.expired) == (0, len(KEYS))


def test_a_sweep_pauses_for_as_long_as_it_held_the_lock(expired_store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = 0.0

    def taking(duration_s: float, function: Callable[..., Any]) -> Callable[..., Any]:
        def call_slowly(*arguments: Any, **options: Any) -> Any:
            nonlocal now_s
            now_s += duration_s
            return function(*arguments, **options)

        return call_slowly

    monkeypatch.setattr(store_module, "monotonic", lambda: now_s)
    monkeypatch.setattr(maintenance, "monotonic", lambda: now_s)
    monkeypatch.setattr(WriterLock, "acquire", taking(2.0, WriterLock.acquire))
    monkeypatch.setattr(store_module, "apply", taking(0.25, store_module.apply))
    pauses_s = []
    expired_store._maintenance.sleep = pauses_s.append
    expired_store._maintenance._sweep()
    assert min(pauses_s) == 0.25


def test_a_sweep_ends_when_another_process_takes_over(expired_store: Store) -> None:
    def sweep_elsewhere(pause_s: float) -> bool:
        expired_store.write("sweep", 1)
        return False

    expired_store._maintenance.sleep = sweep_elsewhere
    expired_store._maintenance._sweep()
    assert count_records(expired_store) == len(KEYS) - 2


def test_a_long_sweep_stops_for_the_next_tick(expired_store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(maintenance, "TICK_S", 0)
    expired_store._maintenance._sweep()
    assert count_records(expired_store) == len(KEYS) - 1 and expired_store._maintenance._is_behind


def test_a_sweep_does_not_hold_up_a_fork_or_an_exit(expired_store: Store) -> None:
    upkeep = expired_store._maintenance
    upkeep.sleep = lambda pause_s: setattr(upkeep, "is_stopping", True)
    upkeep._sweep()
    assert count_records(expired_store) == len(KEYS) - 1


def test_the_logged_operation_has_no_time_limit(expired_store: Store) -> None:
    assert expired_store.write("sweep", 100) == (len(KEYS), False)


def test_a_sweep_leaves_the_pieces_of_a_large_value_to_later_steps(store: Store, clocks: Clocks) -> None:
    put(store, b"page", bytes(40_000), expire=1000)
    clocks.advance(60_000)
    store._maintenance._sweep()
    assert count_records(store) == 0 and len(page_rows(store)) > 10
    store._maintenance._free_leftovers()
    assert page_rows(store) == []


def test_freeing_pauses_after_each_row(store: Store) -> None:
    put(store, b"page", bytes(40_000))
    with tiny_steps():
        store.write("delete", 0, b"page")
    pauses_s = []
    store.free_leftovers(lambda pause_s: pauses_s.append(pause_s) or True)
    assert len(pauses_s) >= 9 and page_rows(store) == []
