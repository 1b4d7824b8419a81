"""Each point equals the store, and a round costs only what has changed."""

import shutil
import tracemalloc
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import Any

import pytest

from django_keyspace.backend.writes.durable_writer import make_durable_call
from django_keyspace.exceptions import ConfigurationError, KeyspaceError
from django_keyspace.operations import MODELS_BASE
from django_keyspace.operations.collections import collection_call
from django_keyspace.store import Store, StoreOptions, forget_store, open_store
from django_keyspace.store.files.changed_leaves import ChangedLeaves
from django_keyspace.store.reads import lasting_rows as lasting
from django_keyspace.store.records.record import Flag
from django_keyspace.store.tables import pages
from django_keyspace.tools.archive import writer
from django_keyspace.tools.archive.history import Archive
from django_keyspace.tools.archive.session import StoreReplaced
from tests.tools.archive.conftest import Clock
from tests.tools.archive.helpers import (
    following,
    lasting_rows,
    names_in,
    needs_stamps,
    put,
    restored,
    restored_rows,
    size_of,
)

pytestmark = [needs_stamps, pytest.mark.usefixtures("clock")]
HOUR_MS = 3_600_000
EVICTABLE = int(Flag.EVICTABLE)


def fill(store: Store, count: int, size_bytes: int = 200) -> None:
    random = Random(count)
    for first in range(0, count, 1000):
        numbers = range(first, min(first + 1000, count))
        store.write(
            "batch", [("set", 0, b"%07d" % n, (1, 0, random.randbytes(size_bytes)), None, "always") for n in numbers]
        )


def add_members(store: Store, key: bytes, members: list[bytes], flags: int = 0) -> None:
    store.write(*collection_call(0, "sadd", (key, *members), flags))


def change_at_random(store: Store, random: Random) -> None:
    """Long keys make deep trees, whose leaves split and merge often."""
    database = random.choice((0, 0, 2, MODELS_BASE + 1))
    flags = EVICTABLE if database < MODELS_BASE and random.random() < 0.2 else 0
    key = (b"%03d" % random.randrange(1000)).ljust(400, b".")
    collection = b"set%d" % random.randrange(3)
    members = [b"%04d" % random.randrange(2000) * 20 for _ in range(random.choice((1, 300)))]
    match random.choice(
        ("set", "many", "many", "delete", "prune", "prune", "add", "remove", "drop", "rename", "expiry")
    ):
        case "set":
            value = random.randbytes(random.choice((0, 100, 5000, 20_000)))
            put(store, key, value, database, flags, random.choice((None, HOUR_MS)))
        case "many":
            first = random.randrange(900)
            keys = [(b"%03d" % number).ljust(400, b".") for number in range(first, first + 100)]
            store.write(
                "batch", [("set", database, key, (1, flags, random.randbytes(9)), None, "always") for key in keys]
            )
        case "delete":
            store.write("delete", database, key)
        case "prune":
            store.write("prune", database, key[: random.choice((1, 2, 2, 2))])
        case "add":
            add_members(store, collection, members)
            add_members(store, b"cached", members, EVICTABLE)
        case "remove":
            store.write(*collection_call(0, "srem", (collection, *members)))
        case "drop":
            store.write("delete", 0, collection)
        case "rename":
            store.write("rename", 0, collection, b"set%d" % random.randrange(3))
        case "expiry":
            store.write("set_expiry", 0, key, HOUR_MS)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.exhaustive) for seed in range(2, 12))])
def test_each_point_equals_the_store(store: Store, archive: Path, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "LOG_BYTES_MAX", 100_000)
    random = Random(seed)
    states = {}
    with following(store.path, archive) as rounds:
        for number in range(120):
            for _ in range(random.choice((1, 1, 5))):
                change_at_random(store, random)
            if number == 80:
                store.write("clear", 2, True)
            if point := rounds.run():
                states[point] = lasting_rows(store)
        # A miscount would have caused another, and hidden a missed change.
        assert rounds.session.comparison.whole_passes == 1
    assert sum(name.endswith("base") for name in names_in(archive)) > 1
    for point in [*random.sample(sorted(states), 12), max(states)]:
        assert restored_rows(archive, point) == states[point]
    assert Archive(str(archive)).survey().point_count == len(states)


@pytest.mark.slow
def test_writes_between_the_slices_of_a_whole_pass(
    store: Store, archive: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lasting, "SLICE_BYTES", 20_000)
    random = Random(1)
    for _ in range(60):
        change_at_random(store, random)
    with following(store.path, archive) as rounds:
        read = rounds.source.read
        starts = []

        def write_and_read(opening: bytes, after: int, start: bytes) -> Any:
            starts.append(start)
            change_at_random(store, random)
            return read(opening, after, start)

        monkeypatch.setattr(rounds.source, "read", write_and_read)
        rounds.run()
        assert len(starts) > 10 and rounds.session.comparison.whole_passes == 1
    assert restored_rows(archive) == lasting_rows(store)


def test_a_missed_change_is_noticed_by_the_count(store: Store, archive: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fill(store, 100)
    with following(store.path, archive) as rounds:
        rounds.run()
        store.write("delete", 0, b"0000050")
        monkeypatch.setattr(lasting, "changed_ranges", lambda *_: iter(()))
        rounds.run()
    assert restored_rows(archive) == lasting_rows(store)


def test_a_collection_that_becomes_durable_gets_its_pages(store: Store, archive: Path) -> None:
    add_members(store, b"set", [b"%0100d" % number for number in range(3000)], EVICTABLE)
    with following(store.path, archive) as rounds:
        rounds.run()
        assert size_of(archive) < 1000
        record = store.read_transaction("get", lambda txn, environment: txn.get(b"set", db=environment.databases[0]))
        store.write(*make_durable_call(0, b"set", record))
        add_members(store, b"set", [b"new"])
        rounds.run()
    assert len(lasting_rows(store)) > 50 and restored_rows(archive) == lasting_rows(store)


def test_cached_values_stay_out(store: Store, archive: Path) -> None:
    put(store, b"order", b"tea")
    with following(store.path, archive) as rounds:
        rounds.run()
        for size_bytes in (10, 5000, 100_000):
            put(store, b"page%d" % size_bytes, Random(1).randbytes(size_bytes), flags=EVICTABLE, expire=HOUR_MS)
        assert rounds.run() is None


def test_a_restored_store_has_its_counts_deadlines_and_expiries(store: Store, archive: Path) -> None:
    put(store, b"session", b"ada", expire=HOUR_MS)
    put(store, b"object", b"tea", MODELS_BASE + 2)
    store.write("set_expiry", 1, b"later", HOUR_MS)
    with following(store.path, archive) as rounds:
        rounds.run()

    def deadline_entries(txn: Any, environment: Any) -> list[bytes]:
        return [key for key, _ in txn.cursor(environment.deadlines) if key < pages.OWNERS]

    with restored(archive) as copy:
        status, expected = copy.read("status"), store.read("status")
        for name in ("kept_records_by_database", "model_records_by_database", "expiries"):
            assert status[name] == expected[name]
        assert status["revision"] >= expected["revision"]
        assert copy.read_transaction("", deadline_entries) == store.read_transaction("", deadline_entries) != []
        put(copy, b"later", b"value", 1)
        assert lasting_rows(copy)[1, b"later"][1] & Flag.OVERLAID


def test_an_idle_store_gets_a_point_every_ten_seconds(store: Store, archive: Path, clock: Clock) -> None:
    with following(store.path, archive) as rounds:
        times_ms = []
        for _ in range(35):
            if point := rounds.run():
                times_ms.append(point.time_ms)
            clock.wait(1000)
    assert len(times_ms) == 4 and max(b - a for a, b in pairwise(times_ms)) <= 10_000


def test_a_restart_or_a_new_file_adds_only_the_differences(store: Store, archive: Path) -> None:
    fill(store, 1000)
    with following(store.path, archive) as rounds:
        rounds.run()
    size_bytes = size_of(archive)
    store.write("delete", 0, b"0000007")
    with following(store.path, archive) as rounds:
        rounds.run()
        # A compaction replaces the file with one whose transactions start anew.
        with store.copy() as chunks:
            Path(store.path, "compacted").write_bytes(b"".join(chunks))
        store.shutdown()
        Path(store.path, "compacted").replace(Path(store.path, "data.mdb"))
        put(store, b"0000500", b"changed")
        rounds.run()
    assert names_in(archive) == ["1.base", "2.log"] and size_of(archive) - size_bytes < 1000
    assert restored_rows(archive) == lasting_rows(store)


@pytest.mark.slow
def test_the_cost_of_a_round_follows_the_changes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pages_read = []
    read_page = ChangedLeaves._page
    monkeypatch.setattr(ChangedLeaves, "_page", lambda *arguments: pages_read.append(1) or read_page(*arguments))
    monkeypatch.setattr(lasting, "SLICE_BYTES", 2**17)

    def measure(count: int) -> tuple[int, int]:
        """Return the pages that a round with 100 writes reads, and the peak of memory since the start."""
        store = open_store(tmp_path / f"store{count}")
        fill(store, count)
        tracemalloc.start()
        try:
            with following(store.path, tmp_path / f"archive{count}") as rounds:
                rounds.run()
                for number in Random(1).sample(range(count), 100):
                    put(store, b"%07d" % number, b"changed")
                pages_read.clear()
                rounds.point()
            return len(pages_read), tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
            forget_store(store)

    (small_pages, small_bytes), (large_pages, large_bytes) = measure(3000), measure(30_000)
    assert large_pages < 2 * small_pages and large_bytes < 1.5 * small_bytes


def test_large_values_beside_a_change_are_not_read(store: Store, archive: Path) -> None:
    fill(store, 20, 50_000)
    with following(store.path, archive) as rounds:
        with rounds.source.read(b"", 0, b"") as (state, _):
            pass
        put(store, b"0000010", b"small")
        with rounds.source.read(state["opening"], state["transaction"], b"") as (_, ranges):
            values = [value for _, _, rows in ranges for _, value in rows]
    assert len(values) == 20 and values.count(None) == 19


def test_a_slice_may_end_among_the_large_values_of_one_leaf(store: Store, archive: Path) -> None:
    fill(store, 20, 300_000)
    with following(store.path, archive) as rounds:
        with rounds.source.read(b"", 0, b"\0\0" + b"0000010") as (_, ranges):
            assert [[key[-2:] for key, _ in rows] for _, _, rows in ranges] == [[b"10"], [b"11"], [b"12"], [b"13"]]
        rounds.run()
    assert restored_rows(archive) == lasting_rows(store)


def test_pruning_keeps_the_retention_and_no_more(store: Store, archive: Path, clock: Clock) -> None:
    points = []
    with following(store.path, archive, keep_ms=10_000) as rounds:
        for number in range(60):
            put(store, b"value", b"%d" % number)
            points.append(rounds.point())
            assert Archive(str(archive)).first_ms() <= max(clock.now_ms - 10_000, points[0].time_ms)
            clock.wait(1000)
    assert Archive(str(archive)).first_ms() >= clock.now_ms - 23_000
    assert restored_rows(archive, points[-10])[0, b"value"].endswith(b"50")


def test_a_wrong_clock_deletes_nothing_and_its_correction_counts(store: Store, archive: Path, clock: Clock) -> None:
    with following(store.path, archive, keep_ms=HOUR_MS) as rounds:
        points = []
        # The second point begins another base, and the first base is still needed.
        for pause_ms, jump_ms in ((0, 0), (HOUR_MS + 1, 0), (0, 10**10), (0, 0), (0, -(10**10)), (0, 0)):
            clock.wait(pause_ms)
            clock.now_ms += jump_ms
            put(store, b"value", b"%d" % len(points))
            points.append(rounds.point())
    for number in (0, 1, 4, 5):
        assert restored_rows(archive, points[number])[0, b"value"].endswith(b"%d" % number)


def test_points_go_on_while_a_base_is_written(store: Store, archive: Path, clock: Clock) -> None:
    fill(store, 3000)
    with following(store.path, archive, keep_ms=HOUR_MS) as rounds:
        rounds.run()
        clock.wait(HOUR_MS + 1)
        states = {}
        while "2.base" not in names_in(archive):
            put(store, b"0002999", b"%d" % len(states))
            point = rounds.session.run_round(rounds.source, rounds.session._writer.origin)
            states[point] = lasting_rows(store)
            rounds.session.work_on_base(0)
    assert len(states) > 2 and Archive(str(archive)).survey().problems == []
    for point in (min(states), max(states)):
        assert restored_rows(archive, point) == states[point]


def test_a_new_store_with_far_less_is_refused(tmp_path: Path, archive: Path) -> None:
    def follow_new_store(name: str, count: int) -> None:
        store = open_store(tmp_path / name)
        fill(store, count)
        try:
            with following(store.path, archive) as rounds:
                rounds.run()
        finally:
            forget_store(store)

    follow_new_store("first", 10)
    with pytest.raises(StoreReplaced, match=r"new store with 5 .* has 10\. Nothing was archived"):
        follow_new_store("empty volume", 5)
    assert names_in(archive) == ["1.base"]
    follow_new_store("restored", 9)
    assert len(restored_rows(archive)) == 9


def test_deleting_everything_is_an_ordinary_change(store: Store, archive: Path) -> None:
    fill(store, 10)
    with following(store.path, archive) as rounds:
        rounds.run()
    store.write("clear", 0, True)
    with following(store.path, archive) as rounds:
        rounds.run()
    assert restored_rows(archive) == {}


def test_a_deleted_folder_is_not_created_again(store: Store, archive: Path) -> None:
    fill(store, 10)
    with following(store.path, archive) as rounds:
        rounds.run()
        shutil.rmtree(store.path)
        with pytest.raises(KeyspaceError, match="no store"):
            rounds.run()
    assert not Path(store.path).exists()


def test_databases_that_the_follower_cannot_see_are_not_left_out(store: Store, archive: Path) -> None:
    put(store, b"order", b"tea", 2)
    forget_store(store)
    narrow = open_store(store.path, StoreOptions(databases=1))
    with following(store.path, archive) as rounds, pytest.raises(ConfigurationError, match="records in database 2"):
        rounds.run()
    forget_store(narrow)
