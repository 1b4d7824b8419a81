"""A member drops replies that are too large, and reaches the same state as a release without the limit."""

import tracemalloc
from typing import Any

import pytest

from django_keyspace.exceptions import MissingKey, UnknownOutcome, ValueTooLarge
from django_keyspace.protocol.frames import FRAME_OVERHEAD_BYTES
from django_keyspace.store.replies import ReplyBudget, size_of
from django_keyspace.store.tables.deduplication import SESSION_BYTES_MAX, encode
from tests.store.helpers import MIB
from tests.store.logged import Logged, Make, once, set_call, write
from tests.store.logged import make as make
from tests.store.strategies import START_MS

LIMIT_BYTES = FRAME_OVERHEAD_BYTES
GET, COUNT = ("get", 0, b"page"), ("incr", 0, b"count", 1, 0, None, 0)
FAILS = ("incr", 0, b"missing", 1, None, None, 0)
SWAP = ("cas", 0, ("absent", b"page"), None, None)
GETS = [GET] * 60


@pytest.mark.parametrize(
    ("calls", "last"),
    [
        ([("batch", [COUNT, *GETS, COUNT])], UnknownOutcome),
        ([("atomic", (), [COUNT, *[SWAP] * 60, ("remove", 0, b"page")])], UnknownOutcome),
        ([("atomic", (), [COUNT, ("get_many", 0, [b"page"] * 60), COUNT])], UnknownOutcome),
        ([("batch", [("atomic", (), [*GETS, COUNT]), FAILS, COUNT])], UnknownOutcome),
        ([("atomic", (), [COUNT, *GETS, FAILS])], MissingKey),
        ([("batch", [("atomic", (), [COUNT, *GETS, FAILS]), COUNT, GET])], list),
        ([("batch", [COUNT, GET, GET])] * 30, UnknownOutcome),
    ],
    ids=["batch", "atomic", "get_many", "nested", "aborted", "aborted inside", "many calls"],
)
@pytest.mark.parametrize("again", [False, True])
@pytest.mark.slow
def test_the_limit_does_not_change_the_state(make: Make, calls: list[Any], last: type, again: bool) -> None:
    limited, unlimited = make(reply_bytes_max=LIMIT_BYTES), make()
    entry = [once(call, sequence, again=again) for sequence, call in enumerate(calls, 1)]
    for store in (limited, unlimited):
        write(store, set_call(b"page", bytes(MIB)))
    write(unlimited, *entry)
    tracemalloc.start()
    try:
        results = write(limited, *entry)
        assert tracemalloc.get_traced_memory()[1] < 2 * LIMIT_BYTES
    finally:
        tracemalloc.stop()
    assert type(results[-1]) is last
    assert limited.digest() == unlimited.digest()


def test_a_dropped_reply_would_never_fit_into_the_exactly_once_table() -> None:
    smallest_keys = [b"k"] * 1_000
    assert len(encode(smallest_keys)) / size_of(smallest_keys) * FRAME_OVERHEAD_BYTES > SESSION_BYTES_MAX


def test_a_transaction_takes_no_more_entries_once_it_is_large(make: Make) -> None:
    store = make(reply_bytes_max=LIMIT_BYTES)
    write(store, set_call(b"page", bytes(MIB)))
    results = store.apply_entries([Logged(index, START_MS, [SWAP] * 10) for index in range(2, 50)])
    assert len(results) == 2 and store.applied_index == 3


def test_a_read_stops_at_the_limit(make: Make) -> None:
    store = make(reply_bytes_max=LIMIT_BYTES)
    write(store, set_call(b"page", bytes(MIB)))
    many = ("get_many", 0, [b"page"] * 100_000)
    for call in (many, ("at", "safe", 0, None, ("batch", [many])), ("at", "safe", 0, None, ("batch", [GET] * 100_000))):
        with pytest.raises(ValueTooLarge, match="Nothing was changed"):
            store.read(*call)


def test_no_part_of_a_reply_is_made_after_the_limit() -> None:
    results = iter([bytes(600)] * 5)
    with pytest.raises(ValueTooLarge):
        ReplyBudget(1000).collect(results)
    assert len(list(results)) == 3
