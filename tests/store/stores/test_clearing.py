"""Clearing a cache that also has non-evictable records: it runs in slices, and others can write between them."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.exceptions import NoSpace
from django_keyspace.operations import LEFTOVERS_SINCE
from django_keyspace.operations.collections import collection_call
from django_keyspace.store import Store
from django_keyspace.store.records.record import Flag
from django_keyspace.store.stores import clearing
from django_keyspace.store.tables.pages import OWNERS
from tests.store.helpers import got, small_options, spare_rows, val
from tests.store.logged import START_MS, Logged, Make, once, set_call, write
from tests.store.logged import make as make
from tests.support.waiting import await_condition

CACHED, KEPT = (1, int(Flag.EVICTABLE), b"v"), (1, 0, b"v")


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Store]:
    monkeypatch.setattr(clearing, "SLICE_RECORDS", 10)
    monkeypatch.setattr(clearing, "_SCAN_RECORDS", 7)
    store = Store(str(tmp_path / "store"), small_options())
    store._maintenance.start = lambda: None
    yield store
    store.shutdown()


def fill(store: Store, number: int, every: int) -> None:
    store.write_many(
        [
            ("set", 0, b"%03d" % n, CACHED if n % every else KEPT, 1 if n % 5 == 1 else None, "always")
            for n in range(number)
        ]
    )
    await_condition(lambda: got(store, b"001") is None)  # the records with a timeout expire together


@pytest.mark.parametrize(
    ("number", "every"), [(0, 2), (9, 2), (10, 2), (11, 2), (95, 2), (95, 40), (95, 1), (95, 1000)]
)
def test_sliced_clear_deletes_and_counts_like_one_operation(
    store: Store, tmp_path: Path, number: int, every: int
) -> None:
    fill(store, number, every)
    whole = Store(str(tmp_path / "whole"), small_options())
    whole._maintenance.start = lambda: None
    fill(whole, number, every)
    assert clearing.clear_evictable(store, 0, 1) == whole.write("clear", 0, False)
    rows: list[Any] = [each.read("list", 0, b"", b"", False, True, 1000, False) for each in (store, whole)]
    assert rows[0] == rows[1]
    assert clearing.clear_evictable(store, 0, 1) == 0
    whole.shutdown()


def test_key_expiries_are_cleared_with_their_records(store: Store) -> None:
    fill(store, 50, 2)
    store.write("set_expiry", 0, b"001", 60_000)
    store.write("set_expiry", 0, b"002", 60_000)
    clearing.clear_evictable(store, 0, 1)
    assert (store.write("remove_expiry", 0, b"001"), store.write("remove_expiry", 0, b"002")) == (0, 1)


def test_others_write_between_slices(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    fill(store, 95, 2)
    delete_slice, slices = clearing._delete_slice, []

    def write_before(*arguments: Any) -> Any:
        slices.append(store.write("set", 0, b"051", KEPT, None, "always"))
        return delete_slice(*arguments)

    monkeypatch.setattr(clearing, "_delete_slice", write_before)
    assert clearing.clear_evictable(store, 0, 1) == 46
    assert len(slices) > 5 and got(store, b"051") == b"v"


def test_reentrant_clear_runs_at_once(store: Store) -> None:
    fill(store, 95, 2)
    with store.exclusive(1):  # as a signal handler finds it
        assert clearing.clear_evictable(store, 0, 1) == 47
    assert clearing.clear_evictable(store, 0, 1) == 0


def test_clear_runs_in_slices_on_a_full_disk(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    """What one transaction frees takes a list of pages, for which there may be no room."""
    fill(store, 95, 1000)

    def refuse(name: str, *_: Any, **__: Any) -> None:
        raise NoSpace(f"No room for {name}")

    monkeypatch.setattr(store, "write", refuse)
    assert clearing.clear_evictable(store, 0, 1) == 94
    assert got(store, b"001") is None and got(store, b"000") == b"v"


@pytest.mark.parametrize("count", [3, 300], ids=["one by one", "dropped"])
@pytest.mark.parametrize("in_block", [False, True])
def test_clear_leaves_exactly_the_other_databases_deadlines_pieces_and_pages(
    tmp_path: Path, count: int, in_block: bool
) -> None:
    def rows() -> list[tuple[bytes, bytes]]:
        return store.read_transaction("test", lambda txn, environment: list(txn.cursor(environment.pages)))

    def add(database: int, count: int) -> None:
        for number in range(count):
            store.write("set", database, b"%d" % number, val(bytes(20_000)), (1 + number % 4) * 10**6, "always")
        store.write(*collection_call(database, "sadd", (b"set", *(b"%030d" % n for n in range(1_000)))))

    store = Store(str(tmp_path), small_options(databases=3))
    add(0, 3)
    add(2, 3)
    before = rows()
    assert {key < OWNERS for key, _ in before} == {False, True}
    add(1, count)
    call = ("clear", 1, True)
    store.write(*(("atomic", (), (call,)) if in_block else call))
    store.write("free_leftovers", 2**30)
    assert rows() == before
    store.shutdown()


def test_the_caller_of_clear_frees_rows_for_a_limited_time(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    pairs = [(b"%d" % number, val(bytes(20_000))) for number in range(100)]
    for freeing_s, is_done in (0, False), (600, True):
        monkeypatch.setattr(clearing, "FREEING_S", freeing_s)
        store.write("set_many", 0, pairs, None)
        assert clearing.clear_in_folder(store, 0, False, 1) == 100
        assert (not spare_rows(store)) is is_done


@pytest.mark.parametrize("new_keys", [0, 3])
@pytest.mark.parametrize("database", [0, 1])
@pytest.mark.parametrize("everything", [False, True])
def test_clear_leaves_the_rows_of_an_earlier_deletion_to_the_upkeep(
    store: Store, everything: bool, database: int, new_keys: int
) -> None:
    store.write("set_many", 0, [(b"%d" % number, val(bytes(20_000))) for number in range(100)], None)
    store.write("clear", 0, True)
    for number in range(new_keys):
        store.write("set", database, b"new %d" % number, CACHED, None, "always")
    left = spare_rows(store)
    assert left
    assert clearing.clear_in_folder(store, database, everything, 1) == new_keys
    assert spare_rows(store) == left


@pytest.mark.parametrize("database", [0, 1])
def test_clear_spares_a_non_evictable_record_of_its_own_transaction(store: Store, database: int) -> None:
    writes = [set_call(b"cached", database=database), set_call(b"kept", kept=True, database=database)]
    assert store.write("atomic", [], [*writes, ("clear", database, False)]) == (True, [True, True, 1])
    assert store.read("exists", database, b"kept")


@pytest.mark.parametrize("version", [LEFTOVERS_SINCE - 1, LEFTOVERS_SINCE])
def test_a_logged_clear_leaves_the_large_values_of_other_databases(make: Make, version: int) -> None:
    store, page = make(), b"page" * 25_000
    write(store, set_call(b"k", page), set_call(b"k", page, database=1))
    store.apply_entries([Logged(store.applied_index + 1, START_MS, [("clear", 1, True)], version)])
    assert store.read("get", 0, b"k").endswith(page)
    assert spare_rows(store) == []


@pytest.mark.parametrize("version", [LEFTOVERS_SINCE - 1, LEFTOVERS_SINCE])
@pytest.mark.parametrize("deletion", [("clear", 1, True), ("evict", [(1, b"k")])], ids=["clear", "evict"])
def test_a_retried_deletion_spares_what_was_written_since(make: Make, deletion: Any, version: int) -> None:
    store = make()
    for again in (False, True):
        calls = [set_call(b"k", database=1), once(deletion, again=again)]
        store.apply_entries([Logged(store.applied_index + 1, START_MS, calls, version)])
        assert store.read("exists", 1, b"k") is again


@pytest.mark.parametrize(
    ("following", "evicted"),
    [
        pytest.param([], 0, id="alone"),
        pytest.param([set_call(b"new", database=1)], 0, id="before the write of its key"),
        pytest.param([set_call(b"other", database=1)], 1, id="before a write of another key"),
        pytest.param([set_call(b"new", database=0)], 1, id="before a write to another database"),
    ],
)
def test_only_a_cull_for_max_entries_ignores_non_evictable_records(
    store: Store, following: list[Any], evicted: int
) -> None:
    store.write("set_many", 1, [(b"cached", CACHED), (b"kept 1", KEPT), (b"kept 2", KEPT)], None)
    results = store.write("batch", [("cull", 1, [b"new"], 3, 3), *following])
    assert results[0] == ("ok", evicted)
    assert store.read("exists", 1, b"cached") is (evicted == 0)
