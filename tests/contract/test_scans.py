"""Contract of ``scan``, the read behind model queries."""

from typing import Any

import msgpack
import pytest

from django_keyspace.operations import MODELS_BASE
from django_keyspace.operations.ordered_encoding import ordered
from django_keyspace.operations.packed_rows import pack_rows
from django_keyspace.operations.scan_questions import Level, SliceResult
from django_keyspace.store.records.record import deadline_of, payload_of
from tests.contract.records import Do
from tests.support.waiting import await_condition

pytestmark = pytest.mark.contract
RECORDS, INDEX = [(b"r", b"s")], [(b"i", b"j")]


def ask(do: Do, *question: Any, rivals: Any = ()) -> Any:
    is_done, answer = do("scan", MODELS_BASE, b"r", question, rivals, 3000)
    assert is_done
    return msgpack.unpackb(msgpack.packb(answer))


def fill(do: Do) -> list[bytes]:
    """Store 100 objects. The index "i" has their tens, and "e" the even ones."""
    keys = list(map(ordered, range(100)))
    rows = [
        (prefix + key, key)
        for n, key in enumerate(keys)
        for prefix in (b"r", b"i" + keys[n // 10], b"o" if n % 2 else b"e")
    ]
    do("clear", MODELS_BASE, True)
    do("set_many", MODELS_BASE, [(row, (1, 0, key)) for row, key in rows], None)
    return keys


@pytest.mark.covers("scan")
def test_questions(do: Do) -> None:
    keys = fill(do)
    assert [ask(do, "count", INDEX, *each) for each in [([], 999), ([], 70), ([b"e"], 999)]] == [100, 70, 50]
    assert ask(do, "cheapest", [(INDEX, 0, 1), ([(b"e", b"f")], 0, 3)], 999) == [0, 100]
    assert ask(do, "keys", [(RECORDS, [b"o"], []), ([], [], [b"e" + keys[1], b"e" + keys[2]])], False, 49) == [
        [keys[::-2], [keys[2]]],
        [],
    ]
    assert ask(do, "keys_of_packed", [([], [], pack_rows(b"e" + key for key in keys))], True, 0) == [[keys[::2]], []]
    found, lead, _, records = ask(do, "slice", [(INDEX, True, 1, 1, False), ([], False, 1, 0, False)], [], 18, 3, 3)
    assert found == list(map(payload_of, records)) == [keys[11], keys[10], keys[29]] and not lead
    assert ask(do, "slice", [(INDEX, True, 1, 1, False)], [], 18, 3, 0) == [keys[10:30], 8, True, []]
    groups = ask(do, "groups", (INDEX, 1, 1), [b"e"], [keys[1], keys[9]], 1, True)
    assert [rest for _, *rest in groups] == [[[keys[0]], 5], [[keys[10]], 40], [[keys[90]], 5]]


@pytest.mark.covers("scan")
def test_limits(do: Do) -> None:
    fill(do)
    assert ask(do, "slice", [(INDEX, True, 1, 0, False)], [b"x"], 0, 1, 1, rivals=[[(b"x", b"y")]]) is None
    assert do("scan", MODELS_BASE, b"r", ("count", INDEX, [], 999), [], 0) == (False, None)


@pytest.mark.covers("scan")
def test_the_example_of_the_internals(do: Do) -> None:
    jobs = {1: ("done", 10), 2: ("new", 50), 3: ("done", 20), 4: ("new", 30), 5: ("new", 60), 6: ("new", 40)}
    do("clear", MODELS_BASE, True)
    for pk, (status, created) in jobs.items():
        key = ordered(pk)
        for row in (b"s" + ordered(status) + key, b"c" + ordered(created) + key):
            do("set_many", MODELS_BASE, [(row, (1, 0, key))], None)
    is_new = b"s" + ordered("new")
    by_created = Level([(b"c", b"d")], forward=True, prefix_bytes=1, columns=0, can_probe=False)
    by_status = Level([(b"s", b"t")], forward=True, prefix_bytes=1, columns=1, can_probe=True)

    page = SliceResult(*ask(do, "slice", [by_created], [is_new], 1, 2, 0))
    assert page.keys == [ordered(6), ordered(2)]
    assert ask(do, "slice", [by_created], [is_new], 1, 2, 0, rivals=[[(is_new, b"t")]]) is None
    short_run = SliceResult(*ask(do, "slice", [by_status, by_created], [], 3, 2, 0))
    assert short_run.keys == [ordered(pk) for pk in (2, 4, 5, 6)]
    assert short_run.lead == 1


def test_a_count_with_its_first_deadline(do: Do) -> None:
    keys = fill(do)

    def expire(row: bytes, after_ms: int) -> int:
        do("set", MODELS_BASE, row, (1, 0, row[1:]), after_ms, "always")
        return int(deadline_of(do("get", MODELS_BASE, row))[0])

    def count(ranges: Any, probes: Any = (), rows: Any = (), most: int = 999) -> Any:
        return ask(do, "count_expiring", [(ranges, probes, rows)], most)

    assert count(RECORDS) == [100, 0]
    even_ms = expire(b"r" + keys[40], 900_000)
    odd_ms = expire(b"r" + keys[99], 600_000)
    expire(b"s", 300_000)  # just beyond the range
    assert count(RECORDS) == [100, odd_ms]
    assert count(RECORDS, [b"e"]) == [50, even_ms]
    assert [count(RECORDS, most=most) for most in (40, 41)] == [[40, 0], [41, even_ms]]
    assert count([], rows=[b"r" + keys[40], b"rmissing"]) == [1, even_ms]
    do("set", MODELS_BASE, b"r" + keys[3], (1, 0, keys[3]), 1, "always")
    await_condition(lambda: count(RECORDS) == [99, odd_ms])
