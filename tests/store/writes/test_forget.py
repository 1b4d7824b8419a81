"""The operation ``forget``, with which a cluster empties its cache after a power cut."""

import shutil
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.exceptions import SessionExpired, StaleSequence, UnknownOperation
from django_keyspace.operations import FORGET_SINCE, MODELS_BASE, Limits, check_call
from django_keyspace.operations.collections import collection_call
from django_keyspace.store.records.record import Flag, ValueType
from django_keyspace.store.stores.replicated import ReplicatedStore
from django_keyspace.store.tables.deduplication import EXPIRY_MS
from django_keyspace.store.tables.forgotten import Forgotten
from tests.store.helpers import EVICTABLE, spare_rows
from tests.store.logged import Logged, Make, once, session_id, set_call, write
from tests.store.logged import make as make
from tests.store.strategies import START_MS

LEASED = int(Flag.EVICTABLE | Flag.LEASE)
LOCK = ("set", 0, b"lock", (int(ValueType.TEXT), LEASED, b"owner"), 60_000, "always")
INCR = ("incr", 0, b"visits", 1, 0, None, EVICTABLE)


def forget(store: ReplicatedStore) -> Any:
    entry = Logged(store.applied_index + 1, START_MS, [("forget",)], FORGET_SINCE)
    return store.apply_entries([entry])[0][0]


def keys_of(store: ReplicatedStore) -> set[tuple[int, bytes]]:
    def collect(txn: Any, environment: Any) -> set[tuple[int, bytes]]:
        return {(number, key) for number, table in environment.databases.items() for key, _ in txn.cursor(table)}

    return store.read_transaction("test", collect)


@pytest.mark.parametrize("count", [1, 400], ids=["few", "many"])
@pytest.mark.parametrize(
    ("survivor", "address"),
    [(None, None), (LOCK, (0, b"lock")), (set_call(b"order", kept=True), (0, b"order"))],
    ids=["alone", "beside a lock", "beside a durable record"],
)
def test_only_the_cache_is_deleted(make: Make, count: int, survivor: Any, address: Any) -> None:
    store = make()
    cached = [
        *(set_call(b"page%d" % number, expire=50_000) for number in range(count)),
        set_call(b"large", bytes(30_000)),
        set_call(b"other", database=1),
        ("set", 0, b"computing", (int(ValueType.PLACEHOLDER), LEASED, b"old value"), 60_000, "always"),
        collection_call(0, "rpush", [b"list", b"x"], EVICTABLE),
    ]
    write(store, *cached, set_call(b"object", kept=True, database=MODELS_BASE), *filter(None, [survivor]))
    assert forget(store) == len(cached)
    assert keys_of(store) == {(MODELS_BASE, b"object"), address} - {None}
    write(store, ("free_leftovers", 2**30))
    assert not spare_rows(store)


def test_a_closed_session_answers_retries_and_refuses_other_writes(make: Make) -> None:
    store = make()
    write(store, once(INCR, 1))
    write(store, ("once", session_id(), 2, 2, False, INCR, None))
    forget(store)
    stale, retried, delayed = write(store, once(INCR, 1), once(INCR, 2, again=True), once(INCR, 3))
    assert isinstance(stale, StaleSequence)
    assert retried == 2
    assert isinstance(delayed, SessionExpired)
    assert not keys_of(store)
    assert write(store, once(INCR, session=session_id(2))) == [1]


def test_a_closed_session_never_reopens(make: Make) -> None:
    store = make()
    write(store, once(INCR))
    forget(store)
    later_ms = START_MS + EXPIRY_MS
    assert write(store, ("expire_sessions", [session_id()]), log_ms=later_ms) == [1]
    (refusal,) = write(store, once(INCR, 2), log_ms=later_ms)
    assert isinstance(refusal, SessionExpired)


@pytest.mark.parametrize("call", [("forget",), ("batch", [("forget",)]), once(("forget",))])
def test_a_client_cannot_send_it(call: Any) -> None:
    with pytest.raises(UnknownOperation):
        check_call(call, Limits())


def test_the_store_remembers_when_it_forgot(make: Make) -> None:
    store = make("store")
    write(store, set_call(b"page"))
    assert store.forgotten == Forgotten(0, 0, 0)
    forget(store)
    forget(store)
    write(store, set_call(b"page"))
    assert store.forgotten == Forgotten(2, 3, START_MS)
    store.end("restart")
    assert make("store").forgotten == Forgotten(2, 3, START_MS)


def test_a_stored_sample_with_a_closed_session(make: Make, tmp_path: Path) -> None:
    shutil.unpack_archive(Path(__file__).with_name("forgotten-1.zip"), tmp_path / "sample")
    store = make("sample")
    assert store.forgotten == Forgotten(1, 2, START_MS)
    retried, delayed = write(store, once(INCR, again=True), once(INCR, 2))
    assert retried == 1
    assert isinstance(delayed, SessionExpired)
    assert keys_of(store) == {(0, b"lock")}
