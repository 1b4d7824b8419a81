"""A deletion removes its records at once, and leaves most of their rows to be freed later."""

import pickle
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any

import pytest

from django_keyspace.exceptions import NoSpace
from django_keyspace.operations import LEFTOVERS_SINCE, Call
from django_keyspace.operations.collections import collection_call
from django_keyspace.store import Store
from django_keyspace.store.repair.checksums import damaged_keys
from django_keyspace.store.repair.damaged_file import DamagedFile
from django_keyspace.store.repair.salvage import salvage
from django_keyspace.store.space import leftover_size
from django_keyspace.store.stats.headroom import headroom
from django_keyspace.store.stores.replicated import ReplicatedStore
from django_keyspace.store.tables import leftovers
from django_keyspace.store.tables.pages import PAGES
from django_keyspace.store.writes import capacity
from tests.store.helpers import MIB, counted, got, put, shared_rows, small_options, spare_rows, tiny_steps, val
from tests.store.logged import Logged, Make, write
from tests.store.logged import make as make
from tests.store.strategies import START_MS
from tests.support.earlier_releases import release_source
from tests.support.waiting import await_condition

PAGE = bytes(range(251)) * 80
HOUR_MS = 3_600_000
FREE_ALL = ("free_leftovers", 2**30)
KEYS = [b"page:%03d" % number for number in range(300)]
DELETIONS = {"prune": ("prune", 0, b"page:"), "clear": ("clear", 0, False), "delete_many": ("delete_many", 0, KEYS)}
each_deletion = pytest.mark.parametrize("deletion", DELETIONS.values(), ids=list(DELETIONS))


def open_quietly(path: Path, **options: Any) -> Store:
    store = Store(str(path), small_options(**options))
    store._maintenance.start = lambda: None
    return store


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    store = open_quietly(tmp_path / "store", max_bytes=8 * MIB)
    yield store
    store.shutdown()


def fill(store: Store, payload: bytes = PAGE) -> None:
    for start in range(0, len(KEYS), 5):
        store.write("set_many", 0, [(key, val(payload)) for key in KEYS[start : start + 5]], HOUR_MS + 2_000 * start)


def push(key: bytes, items: int, database: int = 0) -> Call:
    return collection_call(database, "rpush", [key, *(b"%0700d" % number for number in range(items))])


def physical_bytes(store: Any) -> int:
    return int(store.read_transaction("test", lambda txn, environment: environment.data_bytes(txn)))


@each_deletion
def test_records_go_at_once_and_rows_in_bounded_steps(store: Store, deletion: Call) -> None:
    fill(store)
    before = physical_bytes(store)
    assert store.write(*deletion) == len(KEYS)
    assert counted(store) == 0 and got(store, KEYS[-1]) is None
    has_more = True
    while has_more:
        assert before - physical_bytes(store) < 2 * leftovers.STEP_BYTES
        before = physical_bytes(store)
        _, has_more = store.write("free_leftovers", leftovers.STEP_BYTES)
    assert shared_rows(store) == []


@each_deletion
def test_keys_can_be_written_again_before_their_rows_are_freed(store: Store, deletion: Call) -> None:
    fill(store, PAGE[:9_000])
    store.write(*deletion)
    store.execute_without_expiry("set", 1, b"elsewhere", val(PAGE), ("at", 2**60), "always")  # in the last bucket
    with tiny_steps():
        fill(store, PAGE[1:9_001])
    assert spare_rows(store)
    store.write(*FREE_ALL)
    assert not spare_rows(store)
    assert all(got(store, key) == PAGE[1:9_001] for key in KEYS)
    assert len([row for row, _ in shared_rows(store) if row < b"\x80"]) == len(KEYS), "each has its deadline entry"


def test_a_key_written_again_with_another_deadline_loses_its_old_entry(store: Store) -> None:
    items = [(b"page:%d" % number, val(b"v")) for number in range(1_000)]
    store.write("set_many", 0, items, HOUR_MS)
    store.write(*DELETIONS["prune"])
    store.write("set_many", 0, items, 2 * HOUR_MS)
    assert spare_rows(store)
    store.write(*FREE_ALL)
    assert len(shared_rows(store)) == len(items) and not spare_rows(store)


def test_rows_are_freed_under_a_prefix_that_is_too_long_for_a_note(store: Store) -> None:
    prefix = b"page:" + b"x" * 300
    store.write("set_many", 0, [(prefix + key, val(b"v")) for key in KEYS], HOUR_MS)
    store.write("prune", 0, prefix)
    assert spare_rows(store)
    store.write(*FREE_ALL)
    assert shared_rows(store) == []


def test_a_second_clear_also_frees_rows_that_the_first_has_passed(store: Store) -> None:
    items = [(b"%d" % number, val(b"v")) for number in range(1_000)]
    for timeout_ms in (2 * HOUR_MS, HOUR_MS):  # the entries of earlier deadlines come first in the table
        store.write("set_many", 0, items, timeout_ms)
        store.write(*DELETIONS["clear"])
        assert store.read_transaction("test", leftovers.first_note).position, "the freeing has stopped midway"
    store.write(*FREE_ALL)
    assert shared_rows(store) == []


@pytest.mark.parametrize(
    "call", [("delete", 0, b"list"), ("set", 0, b"list", val(b"v"), None, "always"), ("touch", 0, b"list", 0)]
)
def test_a_large_collection_is_freed_later(store: Store, call: Call) -> None:
    store.write(*push(b"list", 2_000))
    store.write(*call)
    assert len(spare_rows(store)) > 300
    store.write(*FREE_ALL)
    assert shared_rows(store) == []


def test_small_deletions_and_overwrites_leave_nothing(store: Store) -> None:
    for payload in bytes(MIB), bytes(MIB - 1_000):
        put(store, b"large", payload)
    put(store, b"page", PAGE, HOUR_MS)
    store.write("prune", 0, b"page")
    assert not spare_rows(store)


def test_an_aborted_block_gives_its_allowance_back(make: Make) -> None:
    store = make()
    write(store, ("set_many", 0, [(key, val(PAGE)) for key in KEYS[:30]], HOUR_MS))
    aborted = ("atomic", [], [DELETIONS["prune"], ("incr", 0, b"missing", 1, None, None, 0)])
    write(store, aborted, ("delete", 0, KEYS[0]))
    assert store.read("status")["records"] == 29 and not spare_rows(store)


def test_the_upkeep_frees_leftovers(tmp_path: Path) -> None:
    store = Store(str(tmp_path), small_options())
    fill(store, PAGE[:9_000])
    store.write("prune", 0, b"page:")
    await_condition(lambda: shared_rows(store) == [])
    store.shutdown()


def test_a_process_with_fewer_databases_leaves_the_notes_of_others(tmp_path: Path) -> None:
    store = open_quietly(tmp_path, databases=3)
    store.write(*push(b"list", 1_000, database=2))
    store.write("delete", 2, b"list")
    store.shutdown()
    for databases, has_freed in (2, False), (3, True):
        store = open_quietly(tmp_path, databases=databases)
        freed_bytes, has_more = store.write(*FREE_ALL)
        assert (bool(freed_bytes), has_more, shared_rows(store) == []) == (has_freed, False, has_freed)
        store.shutdown()


# --- Room -------------------------------------------------------------------------------------------------------------


@each_deletion
@pytest.mark.parametrize("is_kept", [False, True])
@pytest.mark.parametrize("batch", [1, 60])
def test_a_full_store_takes_new_values_after_a_deletion(
    tmp_path: Path, deletion: Call, is_kept: bool, batch: int
) -> None:
    store = open_quietly(tmp_path, max_bytes=6 * MIB)
    fill(store)
    evicted = store.counters.evicted
    assert evicted
    store.write(*deletion)
    for start in range(0, 180, batch):
        store.write(
            "set_many", 0, [(b"new:%d" % n, val(PAGE, kept=is_kept)) for n in range(start, start + batch)], None
        )
        assert physical_bytes(store) < 6.3 * MIB
    assert (counted(store), store.counters.evicted) == (180, evicted)
    store.shutdown()


@each_deletion
def test_a_leader_plans_to_free_instead_of_evicting(make: Make, deletion: Call) -> None:
    store = make(max_bytes=6 * MIB)
    write(store, ("set_many", 0, [(key, val(PAGE)) for key in KEYS], HOUR_MS))
    full_bytes = physical_bytes(store)
    write(store, deletion)
    for number in range(40):
        call = ("set_many", 0, [(b"new:%d:%d" % (number, n), val(PAGE)) for n in range(5)], None)
        plan = store.plan([call], START_MS, Random(1))
        assert (plan.evict, plan.refusal) == ([], None)
        write(store, ("free_leftovers", plan.free_bytes), call)
        assert physical_bytes(store) <= full_bytes


def small_and_large(database: int) -> list[Call]:
    """Return writes of many small values and a few large ones. A sample of keys finds both kinds equally often."""
    users = [(b"user:%d" % number, val(b"v")) for number in range(3_000)]
    pages = [(b"view:%d" % number, val(PAGE)) for number in range(20)]
    return [("set_many", database, users, None), ("set_many", database, pages, None)]


def test_a_leader_does_not_evict_because_it_underestimates_the_leftovers(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(capacity, "leftover_bytes_max", lambda txn, environment: 0)
    store = make(max_bytes=6 * MIB)
    write(store, *small_and_large(1))
    for key in KEYS:
        if physical_bytes(store) < 6 * MIB:
            write(store, ("set", 0, key, val(PAGE), None, "always"))
    write(store, DELETIONS["clear"])
    call = ("set_many", 0, [(key, val(PAGE)) for key in KEYS[:18]], None)
    assert physical_bytes(store) + 18 * len(PAGE) > 6 * MIB
    plan = store.plan([call], START_MS, Random(1))
    assert (plan.evict, plan.refusal) == ([], None) and plan.free_bytes > 18 * len(PAGE)


@pytest.mark.parametrize("deletion", [("delete", 0, b"queue"), ("prune", 0, b"queue")], ids=["delete", "prune"])
def test_a_leader_far_above_its_limit_takes_writes_once_a_long_list_is_deleted(make: Make, deletion: Call) -> None:
    """A list takes almost three times its size in pages, and all of that becomes room."""
    store = make(max_bytes=6 * MIB)
    for _ in range(8):
        write(store, push(b"queue", 1_000))
    assert physical_bytes(store) > 12 * MIB
    write(store, ("set", 0, b"kept", val(PAGE, kept=True), None, "always"), deletion)
    call = ("set", 0, b"new", val(PAGE, kept=True), None, "always")
    while physical_bytes(store) > 5 * MIB:
        plan = store.plan([call], START_MS, Random(1))
        assert (plan.evict, plan.refusal) == ([], None)
        write(store, ("free_leftovers", leftovers.STEP_BYTES), call)


def test_a_leader_far_above_its_limit_refuses_writes_after_a_smaller_deletion(make: Make) -> None:
    store = make(max_bytes=6 * MIB)
    for _ in range(8):
        write(store, push(b"queue", 1_000))
    write(store, push(b"shorter", 1_000))
    write(store, ("delete", 0, b"shorter"))
    assert spare_rows(store)
    plan = store.plan([("set", 0, b"new", val(PAGE, kept=True), None, "always")], START_MS, Random(1))
    assert isinstance(plan.refusal, NoSpace)


def test_a_store_is_still_full_once_its_leftovers_are_used_up(store: Store) -> None:
    fill(store)
    store.write("clear", 0, False)
    with pytest.raises(NoSpace):
        for number in range(500):
            put(store, b"%d" % number, PAGE, kept=True)
    assert shared_rows(store) == [] and counted(store) > 350


def test_writing_and_deleting_large_values_does_not_fill_the_store(tmp_path: Path) -> None:
    store = open_quietly(tmp_path, max_bytes=1024 * MIB)
    for _ in range(12):
        put(store, b"large", bytes(MIB))
        store.write("delete", 0, b"large")
    assert physical_bytes(store) < 4 * MIB
    store.shutdown()


@each_deletion
def test_leftovers_count_neither_as_used_nor_as_durable(store: Store, deletion: Call) -> None:
    store.write("set_many", 1, [(b"session:%d" % n, val(b"v", kept=True)) for n in range(1_000)], HOUR_MS)
    store.write(*push(b"queue", 300, database=1))
    fill(store)
    store.write(*deletion)
    assert physical_bytes(store) > 5 * MIB
    used_bytes = store.read("status")["used_bytes"]
    kept_bytes = headroom(store)["kept_bytes"]
    store.write(*FREE_ALL)
    assert used_bytes == pytest.approx(physical_bytes(store), abs=0.5 * MIB)
    assert kept_bytes == pytest.approx(physical_bytes(store), abs=0.3 * MIB)


@pytest.mark.parametrize("database", [0, 1], ids=["refilled", "beside it"])
@pytest.mark.parametrize("owners_max", [25, 10_000])
def test_a_cleared_store_with_values_of_mixed_sizes_does_not_look_full(
    make: Make, monkeypatch: pytest.MonkeyPatch, database: int, owners_max: int
) -> None:
    monkeypatch.setattr(leftover_size, "_OWNERS_MAX", owners_max)
    store = make()
    write(store, ("set_many", 0, [(key, val(PAGE)) for key in KEYS], HOUR_MS))
    write(store, DELETIONS["clear"])
    write(store, *small_and_large(database))
    used_bytes = store.read("status")["used_bytes"]
    write(store, FREE_ALL)
    assert used_bytes == pytest.approx(physical_bytes(store), abs=0.2 * MIB)


@pytest.mark.parametrize("timeout_ms", [None, HOUR_MS])
@pytest.mark.parametrize(("cleared", "beside"), [(0, 1), (1, 0)])
def test_the_status_is_right_at_each_step_after_a_clear(
    store: Store, cleared: int, beside: int, timeout_ms: int | None
) -> None:
    """A counter without a timeout has no row in the shared table."""
    store.write("set_many", beside, [(b"visits", val(b"1"))], None)
    before_bytes = store.read("status")["used_bytes"]
    for key in KEYS[:40]:
        store.write("set_many", cleared, [(key, val(PAGE))], timeout_ms)
    with tiny_steps():
        store.write("clear", cleared, False)
    assert spare_rows(store)
    has_more = True
    while has_more:
        assert store.read("status")["used_bytes"] == pytest.approx(before_bytes, abs=0.1 * MIB)
        _, has_more = store.write("free_leftovers", len(PAGE))


def test_a_sample_of_keys_stands_in_for_very_many_large_values(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leftover_size, "_OWNERS_MAX", 25)
    store = make()
    for database in 0, 1:
        write(store, ("set_many", database, [(key, val(PAGE[:9_000])) for key in KEYS], None))
    write(store, DELETIONS["clear"])
    used_bytes = store.read("status")["used_bytes"]
    write(store, FREE_ALL)
    assert used_bytes == pytest.approx(physical_bytes(store), rel=0.1)


# --- Copies -----------------------------------------------------------------------------------------------------------


def test_copies_and_salvage_in_mid_freeing_lose_and_revive_nothing(store: Store, tmp_path: Path) -> None:
    for key in b"gone", b"stays":
        store.write(*push(key, 600))
    fill(store, PAGE[:9_000])
    store.write("batch", [("delete", 0, b"gone"), ("prune", 0, b"page:1")])
    store.write("free_leftovers", 10_000)
    assert spare_rows(store)
    store.shutdown()
    with DamagedFile(store.folder.file("data.mdb")) as file:
        assert damaged_keys(file) == ([], True)
    shutil.copytree(store.path, tmp_path / "copy")
    assert salvage(store.path, str(tmp_path / "salvaged")).records == 1
    for name, records in ("copy", 201), ("salvaged", 1):
        other = open_quietly(tmp_path / name)
        other.write(*FREE_ALL)
        assert counted(other) == records and not spare_rows(other)
        assert len(other.read("collection_read", 0, "lrange", [b"stays", b"0", b"-1"], 0)) == 600
        other.shutdown()


def test_a_store_with_notes_of_every_kind(tmp_path: Path) -> None:
    shutil.unpack_archive(Path(__file__).with_name("leftovers-1.zip"), tmp_path)
    store = open_quietly(tmp_path)
    assert len([row for row in spare_rows(store) if row.startswith(leftovers.NOTES)]) == 8
    store.write(*FREE_ALL)
    assert not spare_rows(store)
    assert got(store, b"page:1") == got(store, b"stays") == PAGE[:9_000] and counted(store) == 2
    store.shutdown()


# --- The log ----------------------------------------------------------------------------------------------------------


def random_call(random: Random, may_nest: bool = True) -> Call:
    database = random.randrange(2)
    key, other = (random.choice((b"a", b"b")) + b"%d" % random.randrange(6) for _ in range(2))
    value = val(random.randbytes(random.choice((5, 9_000, 20_000))), kept=random.random() < 0.05)
    expire = random.choice((None, 3_000, 40_000, HOUR_MS))
    calls: list[Call] = [
        *[("set", database, key, value, expire, "always")] * 5,
        ("set_many", database, [(key, value), (other, value)], expire),
        push(key, 9, database),
        ("touch", database, key, expire),
        ("rename", database, key, other),
        ("delete_many", database, [key, other]),
        ("prune", database, key[:1]),
        ("length", database, key),
        random.choice((("clear", database, random.random() < 0.5), ("delete", database, key))),
    ]
    if may_nest:
        inner = [random_call(random, may_nest=False) for _ in range(3)]
        calls += [("batch", inner), ("atomic", [], [*inner, ("incr", 0, b"missing", 1, None, None, 0)])]
    return random.choice(calls)


def random_log(seed: int, version: int) -> list[Logged]:
    random = Random(seed)
    entries = []
    for index in range(1, 301):
        calls = [random_call(random) for _ in range(random.randint(1, 3))]
        calls.append(("free_leftovers", random.choice((0, 0, 1, 5_000))))
        entries.append(Logged(index, START_MS + 500 * index, calls[: None if version >= 5 else -1], version))
    return entries


def answers(store: ReplicatedStore, entries: list[Logged], group: int) -> list[str]:
    """Apply entries in transactions of a given size. Returns the results of all calls but ``free_leftovers``."""
    found = []
    while store.applied_index < len(entries):
        pending = entries[store.applied_index :][:group]
        for entry, results in zip(pending, store.apply_entries(pending), strict=False):
            found += [repr(result) for call, result in zip(entry.calls, results, strict=True) if call[0] != FREE_ALL[0]]
    return found


def contents(store: ReplicatedStore) -> list[Any]:
    """The live values, without the collections' records, which hold the ids of their pages."""
    rows = [row for number in (0, 1) for row in store.read("list", number, b"", b"", False, True, 99, True)[0]]
    return [(key, record if record[0] == 1 else len(record)) for key, record in rows]


@pytest.mark.slow
@pytest.mark.parametrize("step_bytes", [1, 12_000])
def test_entries_answer_as_under_the_old_rules_however_they_are_grouped(
    make: Make, monkeypatch: pytest.MonkeyPatch, step_bytes: int
) -> None:
    monkeypatch.setattr(leftovers, "STEP_BYTES", step_bytes)
    old, single, grouped = make(), make(), make()
    entries = random_log(step_bytes, LEFTOVERS_SINCE)
    expected = answers(old, random_log(step_bytes, LEFTOVERS_SINCE - 1), 1)
    assert answers(single, entries, 1) == answers(grouped, entries, 7) == expected
    assert single.digest() == grouped.digest()
    assert spare_rows(single) and not spare_rows(old)
    write(single, FREE_ALL)
    assert not spare_rows(single) and contents(single) == contents(old)
    assert len(shared_rows(single)) == len(shared_rows(old))


def test_version_5_keeps_its_digest(make: Make) -> None:
    """Members of later releases must leave and free the same rows. A change of these rules needs a new entry version."""
    store = make()
    pairs = [(key, val(PAGE[:9_000])) for key in KEYS]
    for database in 0, 1:
        write(store, ("set_many", database, pairs, HOUR_MS), push(b"list", 500, database))
    write(store, ("prune", 0, b"page:1"), ("delete", 0, b"list"))
    write(store, ("clear", 1, True), ("free_leftovers", 1_500_000))
    assert any(row.startswith(leftovers.NOTES) for row in spare_rows(store))
    assert store.digest().hex() == "0cc23e793ac2f2f5507e1c3e48131f6aa2038f19931bd50df22248bdf53ac338"


# --- Release 0.12.0 ---------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return release_source("78824d6", tmp_path_factory.mktemp("release"))


def run_released(source: Path, program: str) -> str:
    done = subprocess.run([sys.executable, "-"], input=program, cwd=source, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


@pytest.mark.slow
def test_entries_of_version_4_give_the_digest_of_the_earlier_release(
    make: Make, released: Path, tmp_path: Path
) -> None:
    entries = random_log(4, 4)
    store = make()
    with tiny_steps():
        answers(store, entries, 5)
    (tmp_path / "log").write_bytes(pickle.dumps([tuple(entry) for entry in entries]))
    program = f"""
import pickle
from collections import namedtuple
from pathlib import Path
from django_keyspace.store import StoreOptions
from django_keyspace.store.replicated import ReplicatedStore
Logged = namedtuple("Logged", "index log_ms calls version")
store = ReplicatedStore({str(tmp_path / "old")!r}, StoreOptions("none", 2, replicated=True), upkeep=False)
for entry in pickle.loads(Path({str(tmp_path / "log")!r}).read_bytes()):
    store.apply_entries([Logged(*entry)])
assert not hasattr(store, "needs_leftovers")
print(store.digest().hex())
"""
    assert run_released(released, program) == store.digest().hex()


@pytest.mark.slow
def test_a_worker_of_the_earlier_release_shares_a_folder_with_leftovers(store: Store, released: Path) -> None:
    fill(store, PAGE[:9_000])
    store.write("set_many", 1, [(key, val(PAGE[:9_000])) for key in KEYS[:50]], HOUR_MS)
    store.write("batch", [("clear", 0, False), ("prune", 1, b"page:")])
    program = f"""
from django_keyspace.store import Store, StoreOptions
store = Store({store.path!r}, StoreOptions("none", 2, map_bytes={64 * MIB}))
assert store.read("status")["records"] == 0 and store.read("get", 0, {KEYS[-1]!r}) is None
store.write("set", 0, {KEYS[-1]!r}, {val(PAGE)!r}, {HOUR_MS}, "always")
for _ in range(30):
    store._maintenance.tick()
store.write("clear", 1, True)
"""
    run_released(released, program)
    store.write(*FREE_ALL)
    assert got(store, KEYS[-1]) == PAGE and not spare_rows(store)
    assert len([row for row, _ in shared_rows(store) if row.startswith(PAGES)]) == 5
