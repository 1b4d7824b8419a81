"""A held state ends before it costs too much, and hinders nothing else that a process does with its store."""

import os
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from django_keyspace._platform import REPLACES_OPEN_FILES
from django_keyspace.operations.states import FULL, HELD, LOST
from django_keyspace.store import Store, StoreOptions, forget_store, open_store
from django_keyspace.store.concurrency import held_states
from tests.store.helpers import MIB, got, put
from tests.support.waiting import await_condition

NAME = b"n" * 16


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    store = open_store(str(tmp_path / "store"), StoreOptions(durability="none", max_bytes=16 * MIB))
    put(store, b"key", b"old")
    yield store
    forget_store(store)


def outcome(store: Store, name: bytes = NAME, *, begins: bool = False) -> Any:
    return store.read("in_state", name, begins, ("get_many", 0, [b"key"])).outcome


def readers(store: Store) -> int:
    table, _ = store.reader_table()
    return sum(line.split()[-1].isdigit() for line in table.splitlines()[1:])


def write_until_lost(store: Store, name: bytes) -> int:
    """Return how many writes the state has survived."""
    for count in range(20_000):
        if outcome(store, name) == LOST:
            return count
        put(store, b"other %d" % (count % 100), b"x" * 200)
    raise AssertionError("The state was never ended.")


def test_an_idle_state_ends(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    assert outcome(store, begins=True) == HELD
    assert readers(store) == 1
    monkeypatch.setattr(held_states, "IDLE_S", 0.01)
    await_condition(lambda: readers(store) == 0)
    assert outcome(store) == LOST


def test_a_state_ends_when_the_file_passes_its_bound(store: Store) -> None:
    outcome(store, begins=True)
    assert write_until_lost(store, NAME) > 100
    assert 20 * MIB < store.read("status")["file_bytes"] < 30 * MIB

    # The file stays that large, but its pages are free again.
    for _ in range(3):
        put(store, b"key")
    outcome(store, b"m" * 16, begins=True)
    assert write_until_lost(store, b"m" * 16) > 100


def test_the_number_of_states_is_limited(store: Store) -> None:
    names = [b"%16d" % number for number in range(held_states.STATES_MAX)]
    assert {outcome(store, name, begins=True) for name in names} == {HELD}
    assert outcome(store, begins=True) == FULL
    assert outcome(store, names[0]) == HELD
    store.read("end_state", names[0])
    assert outcome(store, begins=True) == HELD


def test_a_state_that_is_ended_during_a_read_lets_it_finish(store: Store) -> None:
    outcome(store, begins=True)
    environment = store._opened()

    def read(txn: Any) -> Any:
        environment.held_states.end(NAME)
        return txn.get(b"key", db=environment.databases[0])[-3:]

    assert environment.held_states.get(NAME).read(read) == (True, b"old")
    assert readers(store) == 0


def test_remapping_and_closing_end_the_states_and_their_thread(store: Store) -> None:
    for disturb in (lambda: store.handle.resize(0), store.shutdown):
        assert outcome(store, begins=True) == HELD
        disturb()
        jobs = [getattr(thread, "job", None) for thread in threading.enumerate()]
        assert not any(isinstance(job, held_states.HeldStates) and job.limit_bytes() == 16 * MIB for job in jobs)
        assert outcome(store) == LOST
        assert got(store, b"key") == b"old"


@pytest.mark.skipif(not REPLACES_OPEN_FILES, reason="the file is compacted only when the store is opened")
def test_a_state_does_not_outlive_its_compacted_file(store: Store) -> None:
    outcome(store, begins=True)
    environment = store._opened()
    environment.outgrown_bytes = 0

    def is_replaced() -> bool:
        for _ in range(200):  # the store looks at its file only now and then
            put(store, b"key", b"new")
        return store._opened() is not environment

    await_condition(is_replaced)
    assert outcome(store) == LOST
    assert outcome(store, begins=True) == HELD


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork()")
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize("has_hooks", [True, False])
def test_a_forked_child_does_not_free_what_its_parent_still_reads(
    store: Store, has_hooks: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    import ctypes

    store.shutdown()  # which stops the upkeep, whose transactions would make a fork without hooks unsafe
    # Without hooks, a child waits for ever if another thread has just asked for the GIL. So that thread must stay asleep.
    monkeypatch.setattr(held_states, "_CHECK_S_MIN", 60)
    monkeypatch.setattr(held_states, "_CHECK_S_MAX", 60)
    outcome(store, begins=True)
    states = store._opened().held_states
    await_condition(lambda: states.is_running and sys._current_frames()[states._thread.ident].f_code.co_name == "sleep")
    child = os.fork() if has_hooks else ctypes.PyDLL(None).fork()
    if child == 0:
        try:
            os._exit(0 if (outcome(store), got(store, b"key")) == (LOST, b"old") else 1)
        finally:
            os._exit(2)
    assert os.waitpid(child, 0)[1] == 0
    assert (outcome(store), readers(store)) == ((LOST, 0) if has_hooks else (HELD, 1))
