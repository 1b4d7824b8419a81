"""The fast paths of the store give what their general paths give, on values where the two could differ."""

import os
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from django_keyspace._utils.units import INT64_MAX
from django_keyspace.operations import MODELS_BASE
from django_keyspace.store import Store, clock
from django_keyspace.store.environment.access_frequency import Usage
from django_keyspace.store.files.folder import DATA_FILE
from django_keyspace.store.reads import queries, scans
from django_keyspace.store.records import key_walk
from django_keyspace.store.records.record import HEADER_BYTES, ValueType, unpack_header
from django_keyspace.store.records.tag_records import RESERVED_PREFIX
from django_keyspace.store.repair.damaged_file import DamagedFile
from django_keyspace.store.stores.maintenance import Maintenance
from tests.store.helpers import EVICTABLE, MIB, put, shared_rows, small_options, val
from tests.support.outcomes import outcome

DAY_MS = 86_400_000
in_both_databases = pytest.mark.parametrize("database", [0, 1])


@dataclass
class Time:
    now_ms: int = 1_700_000_000_000


@pytest.fixture
def time(monkeypatch: pytest.MonkeyPatch) -> Time:
    """The stores' clock stands still, and no thread removes expired records."""
    time = Time()
    monkeypatch.setattr(clock, "wall_ms", lambda: time.now_ms)
    monkeypatch.setattr(clock, "boot_ms", lambda: time.now_ms)
    monkeypatch.setattr(Maintenance, "start", lambda self: setattr(self, "is_running", True))
    return time


@pytest.fixture
def store(tmp_path: Path, time: Time) -> Iterator[Store]:
    store = Store(str(tmp_path / "store"), small_options())
    yield store
    store.shutdown()


@pytest.fixture
def general(tmp_path: Path, time: Time) -> Iterator[Store]:
    """A second store, which gets the same writes on the general path."""
    store = Store(str(tmp_path / "general"), small_options())
    yield store
    store.shutdown()


def read_at(store: Store, now_ms: int, function: Any, *arguments: Any) -> Any:
    return store.read_transaction("test", lambda txn, environment: function(txn, environment, now_ms, *arguments))


def records(store: Store, database: int) -> dict[bytes, Any]:
    """Return the records of a database, without their revisions."""
    rows = store.read_transaction("test", lambda txn, environment: list(txn.cursor(environment.databases[database])))
    found = {}
    for key, record in rows:
        value_type, flags, checksum, _, deadline_ms, bucket = unpack_header(record)
        found[key] = value_type, flags, checksum, deadline_ms, bucket, record[HEADER_BYTES:]
    return found


def kept_count(store: Store) -> object:
    return {name: number for name, number in store.read("status").items() if "kept" in name}


# ------------------------------------------------------------------------------------------------- writes


@in_both_databases
def test_set_many_stores_what_single_sets_store(store: Store, general: Store, database: int) -> None:
    kinds = list(product([None, 1_000, DAY_MS], [False, True]))
    for number, overwrite in enumerate(product(kinds, repeat=2)):
        for expire, kept in overwrite:
            key = b"%d" % number
            store.write("set_many", database, [(key, val(b"v", kept=kept))], expire)
            general.write("set", database, key, val(b"v", kept=kept), expire, "always")
        assert records(store, database) == records(general, database), overwrite
        assert shared_rows(store) == shared_rows(general), overwrite
        assert kept_count(store) == kept_count(general) != {}, overwrite


@pytest.mark.parametrize(
    ("digits", "passed_ms", "is_damaged"),
    [
        (b"5", 999, False),
        (b"5", 1_000, False),
        (b"5", 0, True),
        (b"%d" % INT64_MAX, 0, False),
        (b"five", 0, False),
    ],
)
@in_both_databases
def test_incr_counts_as_the_general_path_does(
    store: Store, general: Store, time: Time, digits: bytes, passed_ms: int, is_damaged: bool, database: int
) -> None:
    general.write("set_expiry", database, b"other", DAY_MS)  # an expiry by name rules the fast path out
    for each in (store, general):
        each.write("set", database, b"n", (int(ValueType.INTEGER), EVICTABLE, digits), 1_000, "always")
        if is_damaged:
            environment = each.handle.environment
            with environment.begin(write=True, db=environment.databases[database]) as txn:
                txn.put(b"n", txn.get(b"n")[:-1] + b"6")
    time.now_ms += passed_ms
    call = "incr", database, b"n", 1, 0, DAY_MS, EVICTABLE
    assert outcome(store.write, *call) == outcome(general.write, *call)
    assert records(store, database) == records(general, database)


# ------------------------------------------------------------------------------------------------- reads


@pytest.mark.parametrize("passed_ms", [999, 1_000])
@in_both_databases
def test_get_many_finds_what_get_finds(store: Store, time: Time, passed_ms: int, database: int) -> None:
    store.write("set_many", database, [(b"expiring", val(b"v")), (b"in pieces", val(bytes(100_000)))], 1_000)
    store.write("set", database, b"lasting", val(b"v"), None, "always")
    keys = [b"expiring", b"missing", b"lasting", b"in pieces", b"lasting"]
    now_ms = time.now_ms + passed_ms
    singly = [read_at(store, now_ms, queries.get, database, key) for key in keys]
    assert read_at(store, now_ms, queries.get_many, database, keys) == singly


def test_a_count_is_the_length_of_the_listing(store: Store, time: Time) -> None:
    keys = [b"a", *[b"b%02d" % number for number in range(0, 80, 2)], b"c"]
    store.write("set_many", 0, [(key, val(b"v")) for key in keys], None)
    for start, skip, limit in product([b"", b"b10", b"b11", b"b48", b"b99"], [False, True, "after"], [1, 16, 99]):
        number, _ = read_at(store, time.now_ms, queries.count, 0, b"b", start, skip, True, limit)
        listed, _ = read_at(store, time.now_ms, queries.list_page, 0, b"b", start, skip, True, limit, False)
        assert number == len(listed), (start, skip, limit)


@pytest.mark.parametrize("forward", [True, False])
def test_a_scan_stays_within_its_bounds(store: Store, time: Time, forward: bool) -> None:
    keys = [bytes([number]) for number in range(100)]
    store.write("set_many", MODELS_BASE, [(b"i" + key, val(key, kept=True)) for key in keys], None)

    def compare(txn: Any, environment: Any) -> None:
        snapshot = scans._Snapshot(txn, environment, time.now_ms, MODELS_BASE, b"r", 60_000)
        for length in (1, 30, 31, 32, 33, 95, 96):  # a row lies on each bound, also where a stride ends
            bounds = b"i" + keys[1], b"i" + keys[1 + length]
            assert snapshot.skip(bounds, forward, 999) == (length, None)
            assert len(snapshot.page(bounds, forward, 999)[0]) == length

    store.read_transaction("test", compare)


def test_a_remembered_count_of_reserved_keys_follows_a_large_change(
    store: Store, time: Time, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(key_walk, "RESERVED_EXACT_MAX", 100)
    remembering = key_walk.VisibleCounts()

    def count(txn: Any, environment: Any, now_ms: int, counts: key_walk.VisibleCounts) -> int:
        table = environment.databases[0]
        return counts.count(txn.cursor(table), 0, txn.stat(table)["entries"], now_ms)

    put(store, b"visible")
    for reserved in (200, 250):
        store.write("set_many", 0, [(RESERVED_PREFIX + b"%d" % number, val(b"v")) for number in range(reserved)], None)
        assert read_at(store, time.now_ms, count, remembering) == 1


def test_a_read_inside_another_leaves_that_one_registered(store: Store) -> None:
    def read_again(txn: Any, environment: Any) -> None:
        registered = dict(store.gate.active)
        store.read("get", 0, b"key")
        assert store.gate.active == registered != {}

    store.read_transaction("test", read_again)


def test_each_read_sets_its_whole_mark(tmp_path: Path) -> None:
    usage = Usage(str(tmp_path), MIB)
    usage.begin(MIB, MIB, 0)
    keys = [b"%d" % number for number in range(2_000)]  # many share their place with another key
    for key in keys:
        usage.note_read(0, key)
    assert all(usage.was_read(0, key) for key in keys)


def test_a_small_row_out_of_order_is_not_trusted(store: Store) -> None:
    put(store, b"key")
    nodes = [(key, 0, at, 1) for at, key in enumerate([b"a", b"c", b"b", b"d"])]
    with DamagedFile(os.path.join(store.path, DATA_FILE)) as file:
        fast = file._rows(b"1234", nodes)
        file.may_be_torn = True  # this rules the fast path out
        file._belongs_to_key = lambda *row: True  # type: ignore[method-assign]
        assert fast == file._rows(b"1234", nodes) == [(b"a", b"1"), (b"c", None), (b"b", None), (b"d", b"4")]
