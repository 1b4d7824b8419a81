"""The store against the model, by random programs with a clock that the test owns; its invariants after each step."""

import contextlib
import shutil
import struct
import tempfile
from typing import Any
from unittest import mock

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from django_keyspace.exceptions import KeyspaceError
from django_keyspace.operations import WRITES
from django_keyspace.store import Store, StoreOptions, clock
from django_keyspace.store.environment.environment import META_OVERLAY
from django_keyspace.store.records.record import HEADER_BYTES, Flag, ValueType, unpack_header
from django_keyspace.store.stores import standalone as store_module
from django_keyspace.store.tables import pages, pieces
from django_keyspace.store.tables.expiry import bucket_of
from tests.store.helpers import spare_rows, tiny_pieces, tiny_steps
from tests.store.model import Model
from tests.store.strategies import (
    DATABASES,
    EVICTABLE,
    KEYS,
    START_MS,
    blocks,
    databases,
    expires,
    kept_expires,
    keys,
    prefixes,
    reads,
    values,
    writes,
)

NEVER = ("incr", 0, b"never there", 1, None, None, 0)
OWN_RULES = {"sweep", "free_leftovers", "forget"}
ELSEWHERE = {"once", "set_tagged", "expire_sessions", "collection_read", "collection_write"}
"""Operations that other tests try against a model of their own, or against Redis."""


def plain(name: str, result: Any) -> Any:
    """A result with the payload in place of each record, as the model answers it."""
    if name in ("get", "remove") and result is not None:
        return result[HEADER_BYTES:]
    if name == "get_many":
        return [plain("get", record) for record in result]
    if name == "cas":
        return result[0], plain("get", result[1])
    if name == "list":
        return [(row[0], row[1][HEADER_BYTES:]) if isinstance(row, tuple) else row for row in result[0]], result[1]
    return result


def plain_block(block: Any, result: Any) -> Any:
    if block[0] == "batch":
        pairs = zip(block[1], result, strict=True)
        return [(word, plain(inner[0], answer) if word == "ok" else None) for inner, (word, answer) in pairs]
    if result[0]:
        return True, [plain(inner[0], answer) for inner, answer in zip(block[2], result[1], strict=True)]
    return result


class StoreAgainstModel(RuleBasedStateMachine):
    """Programs of operations on two databases."""

    def __init__(self) -> None:
        super().__init__()
        self.exit = contextlib.ExitStack()
        folder = tempfile.mkdtemp(prefix="keyspace-stateful-")
        self.exit.callback(shutil.rmtree, folder, ignore_errors=True)
        self.model = Model(START_MS)
        for module, name, function in [
            (clock, "wall_ms", lambda: self.model.now_ms),
            (clock, "boot_ms", lambda: self.model.now_ms - START_MS + 1000),
            (store_module, "time_ns", lambda: self.model.now_ms * 1_000_000 + 500_000),
        ]:
            self.exit.enter_context(mock.patch.object(module, name, function))
        options = StoreOptions(durability="none", databases=DATABASES, map_bytes=2**24, max_bytes=2**23)
        self.store = Store(f"{folder}/store", options)
        self.exit.callback(self.store.shutdown)
        self.store._maintenance.start = lambda: None  # sweeping is the test's own business here

    @initialize()
    def open(self) -> None:
        assert self.store.read("status")["records"] == 0

    def teardown(self) -> None:
        self.exit.close()

    def revision(self) -> int:
        return self.store.read("status")["revision"]

    def both(self, call: Any) -> None:
        before = self.revision()
        self.model.revision = before + 1
        is_block = call[0] in ("batch", "atomic")
        try:
            wanted: Any = self.model.do(*call)
        except KeyspaceError as error:
            wanted = type(error)
        try:
            result = self.store.write(*call)
            result = plain_block(call, result) if is_block else plain(call[0], result)
        except KeyspaceError as error:
            result = type(error)
        assert result == wanted, call
        assert self.revision() in (before, before + 1)

    @rule(calls=st.lists(writes, min_size=1, max_size=8))
    def write(self, calls: Any) -> None:
        for call in calls:
            self.both(call)

    @rule(database=databases, pairs=st.lists(st.tuples(keys, values, expires), min_size=2, max_size=6))
    def fill(self, database: int, pairs: Any) -> None:
        for key, value, expire in pairs:
            self.both(("set", database, key, value, expire, "always"))

    @rule(calls=st.lists(writes, min_size=1, max_size=4))
    def roll_back(self, calls: Any) -> None:
        self.both(("atomic", [], [*calls, NEVER]))

    @rule(database=databases, key=keys)
    def roll_back_what_removes_the_last_expiry(self, database: int, key: bytes) -> None:
        self.both(("clear_expiries", 0))
        self.both(("clear_expiries", 1))
        self.both(("set_expiry", database, key, 20_000))
        self.both(("atomic", [], [("clear_expiries", database), NEVER]))
        self.both(("set", database, key, (1, 0, b"dies with its name"), None, "always"))

    @rule(database=databases, key=keys, expire=expires, kept_expire=kept_expires)
    def count(self, database: int, key: bytes, expire: Any, kept_expire: Any) -> None:
        self.both(("set", database, key, (int(ValueType.INTEGER), 0, b"1"), expire, "always"))
        self.both(("incr", database, key, 1, None, kept_expire, 0))

    @rule(database=databases, records_max=st.integers(0, 4), frequency=st.integers(0, 4))
    def cull(self, database: int, records_max: int, frequency: int) -> None:
        self.both(("cull", database, [b"never there"], records_max, frequency))

    @rule(call=blocks)
    def block(self, call: Any) -> None:
        self.both(call)

    @rule(call=reads)
    def read(self, call: Any) -> None:
        assert plain(call[0], self.store.read(*call)) == self.model.do(*call), call

    @rule(database=databases, key=keys, new_key=keys)
    def rename(self, database: int, key: bytes, new_key: bytes) -> None:
        self.both(("set", database, key, (1, EVICTABLE, b"moves"), 20_000, "always"))
        self.both(("rename", database, key, new_key))

    @rule(database=databases, prefix=prefixes)
    def list_from_everywhere(self, database: int, prefix: bytes) -> None:
        for start in (b"", b"aa", *KEYS):
            for call in [
                ("match_regex", database, prefix, b"", start, 2),
                ("match_similar", database, prefix, b"b", 1, start),
            ]:
                assert self.store.read(*call) == self.model.do(*call), call
            for skip in (False, True, "after"):
                for forward in (True, False):
                    for call in [
                        ("list", database, prefix, start, skip, forward, 2, False),
                        ("count", database, prefix, start, skip, forward, 0),
                    ]:
                        assert plain(call[0], self.store.read(*call)) == self.model.do(*call), call

    @rule(ms=st.sampled_from([1, 49, 50, 8_191, 8_192, 20_000, 10**6]))
    def advance(self, ms: int) -> None:
        self.model.now_ms += ms

    @rule(limit=st.sampled_from([0, 1, 2, 1000]))
    def sweep(self, limit: int) -> None:
        expired = {address for address, record in self.model.stored.items() if self.model.is_expired(record)}
        deleted, more = self.store.write("sweep", limit)
        left = set(self.records())
        gone = set(self.model.stored) - left
        assert gone <= expired and len(gone) == deleted <= limit
        assert more or gone == expired
        for address in gone:
            del self.model.stored[address]
        swept = set(self.model.expiries) - set(self.expiries())
        assert all(self.model.expiries.pop(address) <= self.model.now_ms for address in swept)
        assert more or all(deadline_ms > self.model.now_ms for deadline_ms in self.model.expiries.values())

    @rule(database=databases, key=keys, ms=st.sampled_from([5, 9_000, 25_000]), calls=st.lists(writes, max_size=3))
    def hang_a_deadline_on_a_name(self, database: int, key: bytes, ms: int, calls: Any) -> None:
        self.both(("set_expiry", database, key, ms))
        for call in calls:
            self.both(call)
        self.both(("set", database, key, (1, 0, b"dies with its name"), 20_000, "always"))

    # ------------------------------------------------------------------------------------------ invariants

    def records(self) -> dict[tuple[int, bytes], bytes]:
        environment = self.store._opened()
        with environment.begin() as txn:
            return {
                (number, key): pieces.whole(txn, environment, number, record)
                for number, handle in environment.databases.items()
                for key, record in txn.cursor(db=handle)
            }

    def expiries(self) -> dict[tuple[int, bytes], int]:
        """Deadlines of names; and that both entries of each are there, and the flag that says so."""
        environment = self.store._opened()
        with environment.begin() as txn:
            rows = [(bytes(key), bytes(value)) for key, value in txn.cursor(db=environment.overlay)]
            flagged = bool(environment.read_meta(txn).flags & META_OVERLAY)
        assert flagged == bool(rows)
        names = {
            (struct.unpack(">H", key[1:3])[0], key[3:]): struct.unpack("<QQ", value)[0]
            for key, value in rows
            if key[:1] == b"n"
        }
        times = {
            (struct.unpack(">H", key[9:11])[0], key[11:]): struct.unpack(">Q", key[1:9])[0]
            for key, _ in rows
            if key[:1] == b"t"
        }
        assert names == times and len(rows) == 2 * len(names)
        return names

    @invariant()
    def same_expiries(self) -> None:
        assert self.expiries() == self.model.expiries

    @invariant()
    def same_records(self) -> None:
        found = {}
        for address, record in self.records().items():
            tag, flags, _, revision, deadline_ms, _ = unpack_header(record)
            if not self.model.is_expired(self.model.stored[address]):
                assert bool(flags & Flag.OVERLAID) == (address in self.model.expiries)
            found[address] = (tag, flags & ~Flag.OVERLAID, record[HEADER_BYTES:], deadline_ms, revision)
        assert found == {
            address: (record.tag, record.flags, record.payload, record.deadline_ms, record.revision)
            for address, record in self.model.stored.items()
        }

    @invariant()
    def deadline_index_leads_to_every_record_in_time(self) -> None:
        environment = self.store._opened()
        with environment.begin() as txn:
            entries = {key for key, _ in txn.cursor(db=environment.deadlines) if key < pages.OWNERS}
        wanted = set()
        for (database, key), record in self.records().items():
            _, _, _, _, deadline_ms, bucket = unpack_header(record)
            if deadline_ms:
                wanted.add(struct.pack(">IH", bucket, database) + key)
                assert 0 < bucket <= bucket_of(deadline_ms)
            else:
                assert bucket == 0
        assert entries >= wanted, "an entry for each record with a deadline"

    @invariant()
    def every_piece_belongs_to_an_evictable_record(self) -> None:
        environment = self.store._opened()
        spare = set(spare_rows(self.store))
        with environment.begin() as txn:
            rows = {row: data for row, data in txn.cursor(db=environment.pages) if row >= pages.OWNERS}
        rows = {row: data for row, data in rows.items() if row not in spare}
        large = [
            (key, record.payload)
            for (_, key), record in self.model.stored.items()
            if record.evictable and len(record.payload) > pieces.WHOLE_BYTES_MAX
        ]
        assert sorted(key for row, key in rows.items() if row < pages.PAGES) == sorted(key for key, _ in large)
        assert sum(len(data) for row, data in rows.items() if row > pages.PAGES) == sum(len(data) for _, data in large)

    @invariant()
    def rows_are_spare_only_while_notes_are_left(self) -> None:
        assert self.store.leftovers_progress() is not None or not spare_rows(self.store)

    @invariant()
    def counts_are_recounts(self) -> None:
        figures = self.store.read("status")
        for database in range(DATABASES):
            here = [record for (number, _), record in self.model.stored.items() if number == database]
            assert figures["records_by_database"][database] == len(here)
            assert figures["kept_records_by_database"][database] == sum(not record.evictable for record in here)


class TinyPiecesAgainstModel(StoreAgainstModel):
    def __init__(self) -> None:
        super().__init__()
        self.exit.enter_context(tiny_pieces())
        self.exit.enter_context(tiny_steps())

    @rule(size_bytes=st.sampled_from([1, 3_000, 20_000]))
    def free_leftovers(self, size_bytes: int) -> None:
        self.store.write("free_leftovers", size_bytes)

    def teardown(self) -> None:
        with self.exit:
            assert self.store.write("free_leftovers", 2**30)[1] is False
            assert not spare_rows(self.store)
            self.same_records()
            self.deadline_index_leads_to_every_record_in_time()


TestStoreAgainstModel = StoreAgainstModel.TestCase
TestTinyPiecesAgainstModel = pytest.mark.slow(TinyPiecesAgainstModel.TestCase)
TestStoreAgainstModel.settings = TestTinyPiecesAgainstModel.settings = settings(
    phases=[Phase.generate],  # shrinking takes minutes: add Phase.shrink by hand to look into a failure
    max_examples=50,
    stateful_step_count=30,
    deadline=None,
    database=None,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.filter_too_much],
)


def test_writes_of_the_table_are_all_known_to_the_model() -> None:
    assert {name for name in WRITES if not hasattr(Model, f"op_{name}")} == OWN_RULES | (ELSEWHERE & WRITES)
