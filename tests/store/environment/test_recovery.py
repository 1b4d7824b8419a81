"""After a power cut, a large store opens at once and deletes its dropped records in slices."""

import itertools
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import lmdb
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from django_keyspace.store import Store, clock
from django_keyspace.store.environment.environment import META_FORMAT, META_FORMAT_RECOVERING
from django_keyspace.store.environment.recovery import MaskedTransaction
from django_keyspace.store.files import page_check
from django_keyspace.store.files.folder import DATA_FILE
from django_keyspace.store.records.record import flags_and_revision, with_deadline
from django_keyspace.store.repair import startup
from django_keyspace.store.stores.read_only import ReadOnlyStore
from django_keyspace.store.tables.expiry import index_deadline
from django_keyspace.store.tables.write_transaction import WriteContext
from django_keyspace.store.writes.apply import apply
from tests.store import strategies
from tests.store.environment.power_cuts import records
from tests.store.files.helpers import cut_power, make
from tests.store.helpers import MIB, counted, got, put, small_options, val
from tests.support.waiting import await_condition

CACHED = [b"cached%03d" % number for number in range(300)]


@pytest.fixture(autouse=True)
def _no_first_slice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(startup, "_FIRST_SLICE_RECORDS", 0)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    store = make(tmp_path / "store", max_bytes=16 * MIB)
    put(store, b"kept", kept=True)
    for database in range(2):
        store.write("set_many", database, [(key, val(b"outdated")) for key in CACHED], 600_000)
    store.sync()
    cut_power(store)
    yield store
    store.shutdown()


@pytest.fixture(autouse=True)
def slices_have_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the number of records end a slice, even on a busy machine."""
    monkeypatch.setattr("django_keyspace.store.stores.standalone.UPKEEP_STEP_S", 600)


def stored(store: Store) -> int:
    return int(store.read("status")["records"])


def format_of(store: Store) -> int:
    return store.read_transaction("format", lambda txn, environment: environment.read_meta(txn).format)


def finish(store: Store) -> None:
    while store.recover_slice():
        pass


def test_dropped_records_are_hidden_until_slices_have_deleted_them(store: Store) -> None:
    assert (stored(store), format_of(store)) == (601, META_FORMAT_RECOVERING)
    assert (got(store, b"kept"), got(store, CACHED[0]), counted(store)) == (b"v", None, 1)
    assert store.write("set", 0, CACHED[-1], val(b"new"), None, "absent")
    finish(store)
    assert records(store) == {b"kept": b"v", CACHED[-1]: b"new"}
    assert format_of(store) == META_FORMAT and store.recovery_progress() is None
    assert store.read_transaction("index", lambda txn, environment: txn.stat(environment.deadlines)["entries"]) == 0


def test_recovery_resumes_after_a_kill(store: Store) -> None:
    progress = store.recover_slice(100)
    store._close()
    assert stored(store) == 501 and store.recovery_progress() == progress and got(store, CACHED[200]) is None


def test_a_slice_ends_when_it_is_out_of_time(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("django_keyspace.store.stores.standalone.UPKEEP_STEP_S", 0)
    assert store.recover_slice() and stored(store) == 600


def test_second_power_cut_drops_records_cached_during_recovery(store: Store) -> None:
    store.recover_slice(100)
    put(store, CACHED[0], b"new")
    store.sync()
    cut_power(store)
    assert got(store, CACHED[0]) is None
    finish(store)
    assert records(store) == {b"kept": b"v"}


@pytest.mark.slow
def test_a_reader_with_fewer_databases_completes_the_recovery_in_the_background(store: Store) -> None:
    store._opened()
    store._close()
    narrow = Store(store.path, small_options(durability="interval", databases=1))
    narrow.folder._boot = store.folder._boot
    assert got(narrow, CACHED[0]) is None
    await_condition(lambda: narrow.recovery_progress() is None)
    narrow.shutdown()
    assert records(store) == {b"kept": b"v"}


def test_a_local_replica_hides_dropped_records(store: Store) -> None:
    store._opened()
    store._close()
    replica = ReadOnlyStore(store.path, store.options)
    assert [replica.read_at(0, clock.wall_ms(), "get", (0, CACHED[0]))[0] for _ in range(2)] == [None, None]
    replica.end("")


def test_a_copy_has_no_dropped_records(store: Store, tmp_path: Path) -> None:
    with store.copy() as copy:
        assert b"outdated" not in b"".join(copy)


def test_slice_shrinks_until_it_fits_the_disk(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    def commit(context: WriteContext, *rest: Any, original: Any = store._commit) -> None:
        if context.touched > 10:
            raise lmdb.DiskError("No space left on device")
        original(context, *rest)

    monkeypatch.setattr(store, "_commit", commit)
    assert store.recover_slice() and stored(store) == 591


def test_the_check_of_a_checkpoint_stops_in_time_and_begins_at_the_roots(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(page_check, "steady_s", itertools.count().__next__)
    monkeypatch.setattr(page_check, "_CHECKED_PAGES_MIN", 5)
    path = Path(store.path, DATA_FILE)
    content = path.read_bytes()
    leaf = content.index(CACHED[150] + bytes([0, 1])) // 4096 * 4096
    path.write_bytes(content[:leaf] + bytes(4096) + content[leaf + 4096 :])
    store.folder.refresh()
    assert store.folder.trusted_checkpoint(1000) is None
    assert store.folder.trusted_checkpoint(0) is not None


def test_a_stored_recovery_of_format_2_is_completed(tmp_path: Path) -> None:
    shutil.unpack_archive(Path(__file__).with_name("recovering-2.zip"), tmp_path)
    store = make(tmp_path)
    assert format_of(store) == META_FORMAT_RECOVERING and got(store, CACHED[-1]) is None
    finish(store)
    assert records(store) == {b"kept": b"v", CACHED[0]: b"new"}
    store.shutdown()


def outcomes(store: Store, calls: list[Any], *, expire_first: bool) -> list[Any]:
    """Apply operations in a transaction that is aborted, with the dropped records masked or really expired."""
    environment = store._opened()
    txn = environment.begin(write=True)
    context = WriteContext(txn, environment, strategies.START_MS, 2**52)
    if expire_first:
        long_ago_ms = 1
        for database, handle in environment.databases.items():
            for key, record in list(txn.cursor(handle)):
                flags, revision = flags_and_revision(record)
                if flags & strategies.EVICTABLE:
                    index_deadline(context, database, key, long_ago_ms)
                    # The header names no bucket, since an overwrite would keep it, and listings show the header.
                    txn.put(key, with_deadline(record, revision, long_ago_ms, bucket=0), db=handle)
    else:
        context.txn = MaskedTransaction(txn, environment.recovery)
    try:
        listings = [("list", database, b"", b"", False, True, 100, True) for database in range(2)]
        return [apply(context, ("batch", [call])) for call in [*calls, *listings]]
    finally:
        txn.abort()


@pytest.mark.slow
def test_every_operation_treats_dropped_records_as_expired(tmp_path: Path) -> None:
    store = make(tmp_path)
    for database, (number, key) in itertools.product(range(2), enumerate(strategies.KEYS)):
        store.write("set", database, key, (3, 0 if number == 2 else strategies.EVICTABLE, b"7"), None, "always")
    store.sync()
    cut_power(store)

    @settings(max_examples=400, deadline=None)
    @example([("count", 0, b"a", b"", False, True, 0)])  # its fast path relies on the deadline index
    @given(st.lists(strategies.writes | strategies.reads | strategies.blocks, max_size=4))
    def compare(calls: list[Any]) -> None:
        assert outcomes(store, calls, expire_first=False) == outcomes(store, calls, expire_first=True)

    compare()
    store.shutdown()


def test_a_full_store_evicts_during_its_recovery(tmp_path: Path) -> None:
    store = make(tmp_path, max_bytes=MIB)
    put(store, b"kept", kept=True)
    for value in (b"outdated", b"new"):
        for start in range(0, 6000, 100):
            store.write("set_many", 0, [(b"%d" % (start + n), val(value * 40)) for n in range(100)], 600_000)
        if value == b"outdated":
            store.sync()
            cut_power(store)
    assert store.recovery_progress() and store.counters.evicted
    finish(store)
    assert set(records(store).values()) == {b"v", b"new" * 40}
    store.shutdown()
