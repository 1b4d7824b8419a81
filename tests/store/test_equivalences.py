"""An operation does the same in every database, and treats a record as missing from the millisecond of its deadline."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.exceptions import ValueTooLarge
from django_keyspace.operations import WRITES, Call
from django_keyspace.operations.collections import collection_call
from django_keyspace.store import Store
from django_keyspace.store.reads.queries import range_digest
from django_keyspace.store.records.record import HEADER_BYTES, Flag, ValueType, deadline_of
from django_keyspace.store.records.tag_records import tag_key, tagged_value
from django_keyspace.store.stores.maintenance import Maintenance
from tests.store.clocks import Clocks
from tests.store.helpers import EVICTABLE, MIB, page_rows, small_options, spare_rows, tiny_pieces, val
from tests.support.outcomes import outcome

Make = Callable[[], Store]
TAG = tag_key("", "prices")
NUMBER = (int(ValueType.INTEGER), EVICTABLE, b"41")
LONG = val(b"long enough for several pieces " * 3)
HOUR_MS = 3_600_000


@pytest.fixture
def clocks(monkeypatch: pytest.MonkeyPatch) -> Clocks:
    """The clocks stand still, and no thread removes expired records."""
    monkeypatch.setattr(Maintenance, "start", lambda self: setattr(self, "is_running", True))
    return Clocks(monkeypatch)


@pytest.fixture
def make(tmp_path: Path, clocks: Clocks) -> Iterator[Make]:
    """Makes stores that count the uses of their records."""
    stores: list[Store] = []

    def make_store() -> Store:
        store = Store(str(tmp_path / str(len(stores))), small_options(value_bytes_max=200))
        stores.append(store)
        store.write("clear", 0, True)  # opens it
        store.handle.environment.usage.begin(MIB, MIB, 0)
        return store

    yield make_store
    for store in stores:
        store.shutdown()


def run(store: Store, call: Call) -> str:
    return outcome(store.write if call[0] in WRITES else store.read, *call)


def rows(store: Store, database: int) -> list[tuple[bytes, bytes]]:
    return store.read("list", database, b"", b"", False, True, 100, True)[0]


def set_tagged(database: int, key: bytes, start: bytes = b"") -> Call:
    return "set_tagged", database, key, tagged_value(LONG, [TAG], ()), None, "always", start, b"random bytes"


# ------------------------------------------------------------------------------------------------- databases


def filling(database: int) -> list[Call]:
    return [
        ("set_many", database, [(b"a", LONG), (b"b", LONG), (b"n", NUMBER)], HOUR_MS),
        ("set_many", database, [(b"kept", val(b"v", kept=True))], None),
        set_tagged(database, b"tagged"),
        collection_call(database, "sadd", [b"set", *(b"%040d" % number for number in range(300))], EVICTABLE),
    ]


def calls_in(database: int) -> list[Call]:
    """Return calls of which each runs on a freshly filled database."""
    new_kept = "set", database, b"new", val(b"v", kept=True), None, "always"
    keys = [b"a", b"kept", b"missing", b"tagged", b"set"]
    calls = [
        *(("get", key) for key in keys),
        ("get_many", keys),
        ("length", b"a"),
        ("ttl", b"a"),
        ("count", b"a", b"", False, True, 0),
        ("count", b"", b"", False, False, 0),
        ("set", b"a", val(b"v"), "keep", "present"),
        ("set_many", [(b"a", val(b"v", kept=True)), (b"new", LONG), (b"kept", LONG)], None),
        ("set_many", [(b"new", LONG)], HOUR_MS),
        ("set_many", [(b"a", LONG), (b"kept", LONG)], "keep"),
        ("set_many", [(b"a", LONG)], 0),
        ("touch", b"a", "keep"),
        ("incr", b"n", 1, None, None, 0),
        ("incr", b"new", 1, 0, HOUR_MS, 0),
        ("incr_float", b"n", 0.5, None, None, 0),
        ("append", b"a", val(b"!"), None),
        ("cas", ("value", b"a", None, LONG[2]), val(b"v"), "keep"),
        ("cas", ("present", b"a"), None, None),
        *((name, key) for name in ("remove", "delete") for key in (b"a", b"kept")),
        ("delete_many", keys),
        *(("rename", key, b"b") for key in (b"a", b"kept", b"set")),
        ("prune", b""),
        ("clear", False),
        ("clear", True),
        ("cull", [b"new"], 3, 2),
    ]
    return [
        *((name, database, *arguments) for name, *arguments in calls),
        set_tagged(database, b"a", start=b"a lost log"),
        ("evict", [(database, key) for key in keys]),
        ("batch", [("cull", database, [b"new"], 100, 2), new_kept]),
        ("batch", [("delete", database, b"kept"), new_kept, ("clear", database, False)]),
        ("atomic", [(database, ("present", b"a"))], [new_kept]),
    ]


def state_of(store: Store, database: int) -> dict[str, Any]:
    """Return what a database holds, and which of its records count as used."""
    usage = store.handle.environment.usage
    status = store.read("status")
    unused_score = usage.score(database, b"unused")
    keys = [b"a", b"b", b"n", b"kept", b"new", b"tagged", b"set", TAG]
    return {
        "was read": [usage.was_read(database, key) for key in keys],
        "was used": [usage.score(database, key) > unused_score for key in keys],
        "kept": status["kept_records_by_database"][database],
        "rows": [(key, deadline_of(record), record[HEADER_BYTES:]) for key, record in rows(store, database)],
        "set": run(store, collection_call(database, "smembers", [b"set"], 0)),
    }


@pytest.mark.parametrize("has_expiry_by_name", [False, True])
def test_an_operation_does_the_same_in_every_database(make: Make, has_expiry_by_name: bool) -> None:
    """Most tests of the store use database 0."""

    def observe(store: Store, database: int, call: Call) -> list[object]:
        for each in (0, 1):
            store.write("clear", each, True)
        for earlier in filling(database):
            store.write(*earlier)
        if has_expiry_by_name:
            for key in (b"a", b"n"):
                store.write("set_expiry", database, key, HOUR_MS // 2)
        result = run(store, call)
        shared = len(page_rows(store)), len(spare_rows(store))
        return [result, state_of(store, database), state_of(store, 1 - database), shared]

    with tiny_pieces():
        first, second = make(), make()
        for call_in_0, call_in_1 in zip(calls_in(0), calls_in(1), strict=True):
            assert observe(first, 0, call_in_0) == observe(second, 1, call_in_1), call_in_1[:3]


@pytest.mark.parametrize(
    ("call", "hits", "misses"),
    [
        (("get", 1, b"k"), 1, 0),
        (("get", 1, b"missing"), 0, 1),
        (("get", 1, b"outdated"), 0, 1),
        (("get_many", 1, []), 0, 0),
        (("get_many", 1, [b"k"]), 1, 0),
        (("get_many", 1, [b"k", b"missing", b"expired", b"outdated", b"tagged"]), 2, 3),
        (("incr", 1, b"k", 1, None, None, 0), 0, 0),
    ],
    ids=str,
)
def test_a_read_is_counted_and_marks_its_record(make: Make, clocks: Clocks, call: Call, hits: int, misses: int) -> None:
    store = make()
    for _ in range(2):  # the first use only brings a score up to the present
        store.write("set_many", 1, [(b"k", NUMBER)], None)
    store.write("set", 1, b"expired", NUMBER, 1, "always")
    store.write(*set_tagged(1, b"tagged"))
    store.write(*set_tagged(1, b"outdated", start=b"a lost log"))
    clocks.advance(1)
    usage = store.handle.environment.usage
    before = store.read("status")
    assert usage.score(1, b"k") > usage.score(1, b"unused") and not usage.was_read(1, b"k")
    run(store, call)
    after = store.read("status")
    assert (after["hits"] - before["hits"], after["misses"] - before["misses"]) == (hits, misses)
    assert usage.was_read(1, b"k") is ("b'k'" in repr(call))


# ------------------------------------------------------------------------------------------------- deadlines

ON_K = [
    ("get", 1, b"k"),
    ("get_many", 1, [b"k"]),
    ("exists", 1, b"k"),
    ("length", 1, b"k"),
    ("ttl", 1, b"k"),
    ("list", 1, b"", b"", False, True, 10, False),
    ("count", 1, b"k", b"", False, True, 0),
    ("count", 1, b"", b"", False, False, 0),
    ("set", 1, b"k", NUMBER, None, "absent"),
    ("touch", 1, b"k", None),
    ("remove", 1, b"k"),
    ("delete", 1, b"k"),
    ("delete_many", 1, [b"k"]),
    ("incr", 1, b"k", 1, 0, None, 0),
    ("incr_float", 1, b"k", 1.0, 0.0, None, 0),
    ("append", 1, b"k", val(b"v"), None),
    ("cas", 1, ("absent", b"k"), NUMBER, None),
    ("rename", 1, b"k", b"j"),
    ("prune", 1, b"k"),
]


@pytest.mark.parametrize("call", ON_K, ids=lambda call: call[0])
def test_a_record_is_missing_from_its_deadline_on(make: Make, clocks: Clocks, call: Call) -> None:
    store = make()
    on_missing = run(store, call)
    for passed_ms, is_missing in ((999, False), (1000, True)):
        store.write("clear", 1, True)
        store.write("set", 1, b"k", NUMBER, 1000, "always")
        clocks.advance(passed_ms)
        assert (run(store, call) == on_missing) is is_missing, passed_ms


def test_a_range_changes_when_a_record_in_it_expires(make: Make) -> None:
    store = make()

    def digest(now_ms: int) -> bytes:
        return store.read_transaction("test", lambda txn, found: range_digest(txn, found, now_ms, 1, b"k", b"k"))

    empty = digest(0)
    store.write("set_many", 1, [(b"j", NUMBER), (b"k", NUMBER), (b"l", NUMBER)], 1000)
    (deadline_ms,) = deadline_of(store.read("get", 1, b"k"))
    assert digest(deadline_ms - 1) != empty == digest(deadline_ms)


def test_an_expired_tag_record_is_replaced(make: Make, clocks: Clocks) -> None:
    store = make()
    store.write(*set_tagged(1, b"k"))
    store.write("touch", 1, TAG, 1000)
    clocks.advance(1000)
    store.write(*set_tagged(1, b"k"))
    assert store.read("ttl", 1, TAG) == -1


def test_culling_takes_an_expired_record_first(make: Make, clocks: Clocks) -> None:
    store = make()
    store.write("set", 1, b"oldest", NUMBER, None, "always")
    store.write("set", 1, b"expired", NUMBER, 1000, "always")
    clocks.advance(1000)
    assert store.write("cull", 1, [b"new"], 2, 2) == 1
    assert [key for key, _ in rows(store, 1)] == [b"oldest"]


# ------------------------------------------------------------------------------------------------- limits


def test_a_value_can_be_appended_to_up_to_the_limit(make: Make) -> None:
    store = make()
    store.write("set", 1, b"k", val(bytes(199)), None, "always")
    assert store.write("append", 1, b"k", val(b"!"), None) == 200
    with pytest.raises(ValueTooLarge):
        store.write("append", 1, b"k", val(b"!"), None)


def test_only_text_and_bytes_count_as_decimal(make: Make) -> None:
    store = make()
    store.write("set", 1, b"k", (int(ValueType.FLOAT), int(Flag.DECIMAL), b"1.5"), None, "always")
    assert store.write("incr_float", 1, b"k", 1.0, None, None, 0) == 2.5
