"""The draft: which entries are light, and that their trials equal what the store does with them."""

from functools import partial
from random import Random
from typing import Any
from unittest import mock

import pytest

from django_keyspace.exceptions import MissingKey, TooStale
from django_keyspace.operations import LEFTOVERS_SINCE, MODELS_BASE, Call
from django_keyspace.operations.collections import collection_call
from django_keyspace.store.reads import queries
from django_keyspace.store.records.record import HEADER_BYTES, Flag, ValueType
from django_keyspace.store.records.tag_records import LOG_KEY, tag_key, tagged_value
from django_keyspace.store.stores.draft import Draft, DraftedEntry, tables_of
from django_keyspace.store.stores.replicated import ReplicatedStore
from tests.store.helpers import EVICTABLE, val
from tests.store.logged import Logged, Make, session_id, set_call, write
from tests.store.logged import make as make
from tests.store.strategies import START_MS

LOCK = (int(ValueType.TEXT), int(Flag.EVICTABLE | Flag.LEASE), b"owner")
INCR = ("incr", 0, b"visits", 1, 0, None, EVICTABLE)
TAG = tag_key("", "news")


class Leader:
    """A store with a draft, and one stored session."""

    def __init__(self, store: ReplicatedStore) -> None:
        self.store = store
        self.draft = Draft()
        self.sequence = 0
        self.log_ms = START_MS
        self.calls: dict[int, list[Call]] = {}
        store.plan([set_call(b"measure")], START_MS, Random(0))
        write(store, self.once(set_call(b"first")))

    def once(self, call: Call) -> Call:
        self.sequence += 1
        return "once", session_id(), self.sequence, self.sequence, False, call, None

    def add(self, *calls: Call) -> DraftedEntry | None:
        entry = self.draft.add(self.store, self.log_ms, calls, LEFTOVERS_SINCE)
        if entry is not None:
            self.calls[entry.index] = list(calls)
        return entry

    def write(self, call: Call) -> DraftedEntry | None:
        return self.add(self.once(call))

    def answer_all(self) -> None:
        while self.draft.answer_next(2**62):
            pass

    def apply_first(self) -> None:
        """Apply the oldest entry, and compare its results and all changed rows with the drafted ones."""
        entry = self.draft.entries[0]
        before = self.rows()
        (results,) = self.store.apply_entries([Logged(entry.index, entry.log_ms, self.calls[entry.index])])
        assert entry.has_results(results)
        assert self.rows() == {address: value for address, value in (before | entry.rows).items() if value is not None}
        assert self.draft.remove_first() is entry

    def rows(self) -> dict[Any, Any]:
        def collect(txn: Any, environment: Any) -> dict[Any, Any]:
            tables = tables_of(environment).items()
            return {(number, key): value for handle, number in tables for key, value in txn.cursor(handle)}

        return self.store.read_transaction("test", collect)

    def read(self, key: bytes) -> tuple[bytes | None, int]:
        """Return the payload that a safe read finds, and its index."""

        def get(txn: Any, environment: Any) -> bytes | None:
            record = queries.get(txn, environment, self.log_ms, 0, key)
            return record and record[HEADER_BYTES:]

        return self.store.read_transaction("test", partial(self.draft.read, get))


@pytest.fixture
def leader(make: Make) -> Leader:
    return Leader(make())


def random_write(random: Random, may_nest: bool = True) -> Call:
    database = random.randrange(2)
    key, other = (b"k%d" % random.randrange(5) for _ in range(2))
    value = val(random.randbytes(random.randrange(40)))
    expire = random.choice((None, 0, 30, 20_000, 500_000))
    presence = random.choice(("always", "absent", "present"))
    writes: list[Call] = [
        ("set", database, key, value, random.choice((expire, "keep")), presence),
        ("set_tagged", database, key, tagged_value(value, [TAG], ()), expire, presence, b"", random.randbytes(12)),
        ("set_many", database, [(key, value), (other, value)], expire),
        ("delete_many", database, [key, other, random.choice((key, TAG))]),
        ("incr", database, key, 3, random.choice((0, None)), expire, EVICTABLE),
        ("touch", database, key, expire),
        ("delete", database, key),
        ("remove", database, key),
        ("rename", database, key, other),
        ("append", database, LOG_KEY, value, None),
    ]
    if may_nest:
        writes.append(("batch", [random_write(random, may_nest=False), ("exists", database, key)]))
    return random.choice(writes)


@pytest.mark.parametrize("seed", range(3))
def test_drafted_rows_and_results_are_the_applied_ones(leader: Leader, seed: int) -> None:
    random = Random(seed)
    for _ in range(300):
        leader.log_ms += random.choice((0, 1, 20, 9_000))
        assert leader.add(*(leader.once(random_write(random)) for _ in range(random.randint(1, 3))))
        while leader.draft.entries and random.random() < 0.45:
            leader.apply_first()
    while leader.draft.entries:
        leader.apply_first()


@pytest.mark.parametrize(
    "call",
    [
        set_call(b"new", kept=True),
        set_call(b"order"),
        ("set", 0, b"order", val(b"v"), None, "absent"),
        ("delete", 0, b"order"),
        ("delete_many", 0, [b"first", b"order"]),
        ("set_many", 0, [(b"first", val(b"v")), (b"order", val(b"v"))], None),
        ("set_many", 0, [(b"new", val(b"v", kept=True))], None),
        ("set", 0, b"new", LOCK, 1_000, "absent"),
        ("touch", 0, b"lock", 1_000),
        ("batch", [("exists", 0, b"lock"), set_call(b"first")]),
        set_call(b"object", database=MODELS_BASE),
        set_call(b"new", bytes(20_000)),
        ("delete", 0, b"large"),
        ("remove", 0, b"medium"),
        ("prune", 0, b"first"),
        ("clear", 1, False),
        ("set_expiry", 0, b"first", 1_000),
        ("atomic", [], [set_call(b"first")]),
        collection_call(0, "rpush", [b"queue", b"x"]),
    ],
    ids=lambda call: repr(call)[:50],
)
def test_rule_65_an_ordinary_entry_leaves_no_trace(leader: Leader, call: Call) -> None:
    stored = [set_call(b"order", kept=True), set_call(b"large", bytes(20_000)), set_call(b"medium", bytes(1_000))]
    write(leader.store, *stored, ("set", 0, b"lock", LOCK, None, "always"))
    assert leader.write(INCR)
    second_incr = leader.once(INCR)
    assert leader.add(second_incr, leader.once(call)) is None
    # The failed trial has saved a result for this write in its session.
    entry = leader.add(second_incr)
    assert entry is not None and entry.results == [2] and (0, b"visits") in entry.rows
    leader.apply_first()
    leader.apply_first()


def test_rule_65_the_first_write_of_a_session_is_ordinary(leader: Leader) -> None:
    assert leader.add(("once", session_id(2), 1, 1, False, INCR, None)) is None


def test_a_retry_gets_the_drafted_result(leader: Leader) -> None:
    first = leader.once(INCR)
    leader.add(first)
    retry = leader.add((*first[:4], True, *first[5:]))
    assert retry is not None and retry.results == [1] and not retry.rows


def test_a_drafted_counter_needs_the_store_only_for_another_session(leader: Leader) -> None:
    write(leader.store, ("once", session_id(2), 1, 1, False, set_call(b"other"), None))
    leader.write(INCR)
    with mock.patch.object(leader.store, "read_transaction", wraps=leader.store.read_transaction) as transactions:
        assert leader.write(INCR) and not transactions.called
        assert leader.add(("once", session_id(2), 2, 2, False, INCR, None)) and transactions.called
    assert [entry.results for entry in leader.draft.entries] == [[1], [2], [3]]
    while leader.draft.entries:
        leader.apply_first()


def test_errors_are_results(leader: Leader) -> None:
    entry = leader.write(("incr", 0, b"missing", 1, None, None, EVICTABLE))
    assert entry is not None and isinstance(entry.results[0], MissingKey)
    assert not entry.has_results([MissingKey("Another message.")])
    leader.apply_first()


def test_the_draft_ends_where_the_store_has_to_be_measured(leader: Leader) -> None:
    room_bytes = leader.store.room_bytes
    while leader.write(set_call(b"page%d" % leader.sequence, bytes(8_000))):
        assert leader.draft.written_bytes < room_bytes
    assert leader.draft.written_bytes > room_bytes - 9_000


def test_a_trial_counts_no_use_and_no_revision(leader: Leader) -> None:
    leader.log_ms += 1_000
    assert leader.write(("batch", [("get", 0, b"first"), INCR]))
    environment = leader.store.read_transaction("test", lambda txn, environment: environment)
    assert environment.usage.hits == 0
    assert environment.history.revision_at(leader.log_ms) == 1


def test_rule_67_reads_see_only_the_answered_entries(leader: Leader) -> None:
    leader.write(set_call(b"first", b"second"))
    leader.write(("delete", 0, b"first"))
    leader.write(set_call(b"first", b"third"))
    assert leader.read(b"first") == (b"v", 1)
    assert leader.draft.answer_next(2) and not leader.draft.answer_next(2)
    assert leader.read(b"first") == (b"second", 2)
    leader.draft.answer_next(3)
    for _ in range(2):
        assert leader.read(b"first") == (None, 3)
        leader.apply_first()
    assert leader.read(b"first") == (None, 3) and not leader.draft.is_ahead


def test_rule_67_an_answered_entry_never_hides_a_later_applied_one(leader: Leader) -> None:
    leader.write(set_call(b"first", b"held"))
    leader.answer_all()
    leader.write(set_call(b"first", b"committed"))
    for _ in range(4):
        leader.write(INCR)
    # A voter is slow, so the others commit the second write before it holds that one. Then it catches up.
    leader.apply_first()
    leader.apply_first()
    leader.answer_all()
    assert leader.read(b"first") == (b"committed", 7)


@pytest.mark.parametrize("seed", range(3))
def test_rule_67_reads_see_the_last_entry_that_was_answered_or_applied(leader: Leader, seed: int) -> None:
    random = Random(seed)
    draft = leader.draft
    keys = b"a", b"b", b"c"
    states: dict[int, dict[bytes, bytes]] = {1: {}}  # by index
    for _ in range(300):
        for _ in range(random.randrange(4)):
            key, value = random.choice(keys), b"%d" % leader.sequence
            entry = leader.write(set_call(key, value))
            assert entry is not None
            states[entry.index] = states[entry.index - 1] | {key: value}
        while draft.entries and random.random() < 0.6:
            leader.apply_first()
        while random.random() < 0.5:
            draft.answer_next(2**62)
        index = max(draft.answered_index, leader.store.applied_index)
        assert [leader.read(key) for key in keys] == [(states[index].get(key), index) for key in keys]


def test_rule_67_a_store_that_has_passed_the_draft_wins(leader: Leader) -> None:
    entry = leader.write(set_call(b"first", b"drafted"))
    assert entry is not None
    leader.answer_all()
    write(leader.store, *leader.calls[entry.index])
    write(leader.store, set_call(b"first", b"later"))
    assert leader.read(b"first") == (b"later", 3)


def test_rule_67_an_abandoned_draft_refuses_reads(leader: Leader) -> None:
    leader.write(set_call(b"first", b"drafted"))
    leader.answer_all()
    leader.draft.abandon()
    with pytest.raises(TooStale):
        leader.read(b"first")


def test_the_draft_outlasts_a_reopening_of_the_store(leader: Leader) -> None:
    leader.write(INCR)
    leader.answer_all()
    leader.store.shutdown()
    assert leader.read(b"visits") == (b"1", 2)
    entry = leader.write(INCR)
    assert entry is not None and entry.results == [2]
