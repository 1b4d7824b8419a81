"""Contract of the reads by which a query sees one state."""

import os
from typing import Any

import pytest

from django_keyspace.operations import MODELS_BASE, safe_read
from django_keyspace.operations.states import HELD, LOST
from django_keyspace.store.records.record import payload_of
from tests.contract.records import Do
from tests.support.waiting import await_condition

pytestmark = pytest.mark.contract
COUNT = ("scan", MODELS_BASE, b"r", ("count", [(b"r", b"s")], [], 99), [], 3000)


def store(do: Do, rows: dict[bytes, bytes], expire: int | None = None) -> None:
    do("set_many", MODELS_BASE, [(key, (1, 0, payload)) for key, payload in rows.items()], expire)


def payloads(records: Any) -> list[bytes | None]:
    return [record and payload_of(record) for record in records]


@pytest.mark.covers("in_state", "end_state")
def test_a_held_state_shows_no_later_write(do: Do) -> None:
    do("clear", MODELS_BASE, True)
    store(do, {b"r1": b"old", b"r2": b"old"})
    name = os.urandom(16)
    read = ("get_many", MODELS_BASE, [b"r1", b"r2", b"r3", b"r4"])
    assert do("in_state", name, False, read).outcome == LOST
    first = do("in_state", name, True, read)
    assert (first.outcome, payloads(first.result)) == (HELD, [b"old", b"old", None, None])

    store(do, {b"r1": b"new", b"r3": b"new", b"r4": b"new"})
    do("delete", MODELS_BASE, b"r2")
    assert do("in_state", name, False, read) == first
    assert do("in_state", name, False, ("batch", [read])).result == [("ok", first.result)]
    assert do(*safe_read(("in_state", name, False, read)))[0] == first
    assert tuple(do("in_state", name, False, COUNT).result) == (True, 2)
    assert tuple(do(*safe_read(("in_state", name, False, COUNT)))[0].result) == (True, 2)

    assert do("end_state", name) is None
    assert do("in_state", name, False, COUNT).outcome == LOST
    assert do("end_state", name) is None
    do("in_state", name, True, read)
    store(do, {b"r4": b"newer"})
    second = do("in_state", name, True, read)  # which replaces the state of that name
    do("end_state", name)
    assert payloads(second.result) == [b"new", None, b"new", b"newer"]
    assert second.revision > first.revision


def test_nothing_expires_in_a_held_state(do: Do) -> None:
    name = os.urandom(16)
    read = ("get_many", MODELS_BASE, [b"r1"])

    def hold_before_the_expiry() -> bool:
        do("end_state", name)
        store(do, {b"r1": b"brief"}, 100)
        return payloads(do("in_state", name, True, read).result) == [b"brief"]

    await_condition(hold_before_the_expiry)
    await_condition(lambda: do(*read) == [None])
    assert payloads(do("in_state", name, False, read).result) == [b"brief"]
    do("end_state", name)


@pytest.mark.covers("list_range")
def test_a_range_of_an_index_brings_its_records(do: Do) -> None:
    do("clear", MODELS_BASE, True)
    store(do, {b"ia": b"3", b"ib": b"1", b"ic": b"2", b"id": b"1", b"r1": b"one", b"r3": b"three"})

    def listed(low: bytes, high: bytes, forward: bool, rows: int) -> tuple[Any, ...]:
        page, more, records = do("list_range", MODELS_BASE, b"r", low, high, forward, rows)
        return [key for key, _ in page], more, payloads(records)

    assert listed(b"ia", b"ic", True, 3) == ([b"ia", b"ib", b"ic"], False, [b"three", b"one", None])
    assert listed(b"i", b"ic", True, 2) == ([b"ia", b"ib"], True, [b"three", b"one"])
    assert listed(b"ib", b"ic", False, 9) == ([b"ic", b"ib"], False, [None, b"one"])
    assert listed(b"ia", b"ibb", False, 1) == ([b"ib"], True, [b"one"])
    assert listed(b"ie", b"iz", True, 9) == ([], False, [])
    assert listed(b"r", b"r\xff", False, 9) == ([b"r3", b"r1"], False, [])
