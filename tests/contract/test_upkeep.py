"""Contract of status, of what only the orderer of writes may do (sweep, evict), and of refusals."""

import pytest

from django_keyspace.exceptions import UnknownOperation
from django_keyspace.operations.sliced_clear import pack_slice
from django_keyspace.store.records.record import revision_of
from tests.contract.engines import Place
from tests.contract.records import DB, OTHER, Do, put, put_expired, val
from tests.support.waiting import await_condition

pytestmark = pytest.mark.contract
covers = pytest.mark.covers


@covers("status")
def test_status(do: Do) -> None:
    before = do("status")
    assert (before["records"], list(before["records_by_database"])) == (0, [0] * 16)
    put(do, b"a")
    put(do, b"b", flags=0)
    do("set_many", OTHER, [(b"c", val(b"x" * 100_000))], None)
    after = do("status")
    assert after["records"] == 3
    assert (after["records_by_database"][DB], after["records_by_database"][OTHER]) == (2, 1)
    assert sum(after["kept_records_by_database"]) == after["kept_records_by_database"][DB] == 1
    assert after["revision"] >= before["revision"] + 3
    assert after["log_time_ms"] >= before["log_time_ms"]
    assert after["used_bytes"] >= before["used_bytes"] + 100_000
    assert after["file_bytes"] >= after["used_bytes"] and after["map_bytes"] >= after["file_bytes"]
    do("clear", OTHER, True)
    assert do("status")["used_bytes"] <= after["used_bytes"] - 100_000, "figures tell what is used now"
    assert type(after["records_by_database"]) is list


@covers("clear_slice")
def test_clear_slice_deletes_the_evictable_records_among_the_next_thousand(do: Do) -> None:
    do("set_many", DB, [(b"%04d" % number, val(b"v")) for number in range(1_200)], None)
    assert do("clear_slice", DB, b"") == pack_slice(0, None), "one clear can drop them all"
    put(do, b"0007", flags=0)
    assert do("clear_slice", DB, b"") == pack_slice(999, b"1000")
    assert do("clear_slice", DB, b"1000") == pack_slice(200, None)
    assert do("status")["records"] == 1


@covers("sweep")
def test_sweep_deletes_only_expired_records(do: Do, place: Place) -> None:
    if not place.orders_writes:
        with pytest.raises(UnknownOperation):
            do("sweep", 100)
        return
    put(do, b"forever")
    put(do, b"later", expire=10_000)
    put(do, b"prolonged", expire=1)
    put(do, b"prolonged", expire=60_000)
    put_expired(do, *[b"old%d" % number for number in range(5)])
    assert do("sweep", 2)[1] is True
    swept = 0
    await_condition(lambda: do("status")["records_by_database"][DB] <= 6)
    while True:
        deleted, more = do("sweep", 100)
        swept += deleted
        if not more:
            break
    assert swept <= 5
    assert do("status")["records_by_database"][DB] == 3
    assert do("list", DB, b"", b"", False, True, 10, False)[0] == [b"forever", b"later", b"prolonged"]


@covers("free_leftovers")
def test_the_space_of_a_large_deletion_counts_as_free_at_once(do: Do, place: Place) -> None:
    before = do("status")["used_bytes"]
    do("set_many", DB, [(b"%d" % number, val(bytes(20_000))) for number in range(50)], 60_000)
    grown = do("status")["used_bytes"] - before
    assert do("prune", DB, b"") == 50
    assert do("status")["used_bytes"] - before < grown * 0.7
    if not place.orders_writes:
        with pytest.raises(UnknownOperation):
            do("free_leftovers", 100)
        return
    assert do("free_leftovers", 2**30)[1] is False
    assert do("free_leftovers", 2**30) == (0, False)


@covers("evict")
def test_evict_deletes_evictable_records_of_a_list(do: Do, place: Place) -> None:
    addresses = [(DB, b"a"), (DB, b"kept"), (DB, b"missing"), (OTHER, b"b")]
    if not place.orders_writes:
        with pytest.raises(UnknownOperation):
            do("evict", addresses)
        return
    put(do, b"a")
    put(do, b"kept", flags=0)
    put(do, b"b")
    do("set_many", OTHER, [(b"b", val(b""))], 60_000)
    assert do("evict", addresses) == 2
    assert do("list", DB, b"", b"", False, True, 10, False)[0] == [b"b", b"kept"]
    assert do("exists", OTHER, b"b") is False


@covers("revisions_at")
def test_revisions_at_never_includes_a_later_write(do: Do) -> None:
    put(do, b"earlier")
    status = do("status")
    assert do("revisions_at", [0])[0] < revision_of(do("get", DB, b"earlier"))[0]
    assert do("revisions_at", [status["log_time_ms"] + 60_000])[0] >= status["revision"]
    await_condition(lambda: do("status")["log_time_ms"] > status["log_time_ms"])
    put(do, b"later")
    assert do("revisions_at", [status["log_time_ms"]])[0] < revision_of(do("get", DB, b"later"))[0]
