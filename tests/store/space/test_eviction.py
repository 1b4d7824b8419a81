"""A full store evicts rarely used records, counting the uses of all processes, and never a lease."""

import random
import subprocess
import sys
from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.exceptions import NoSpace
from django_keyspace.operations.arguments import KEY_SCORES_MAX
from django_keyspace.store import Store, open_store
from django_keyspace.store.environment.access_frequency import TICKS, UNKNOWN, USAGE_FILE, Usage
from django_keyspace.store.records.record import Flag, ValueType
from django_keyspace.store.space.eviction import Address, Evictor
from tests.store.helpers import MIB, counted, got, put, small_options, val

MakeStore = Callable[..., Store]
PAGE = b"x" * 2_000
LEASE = int(Flag.LEASE | Flag.EVICTABLE)

pytestmark = pytest.mark.slow


@pytest.fixture
def make_store(store_folder: Path) -> MakeStore:
    def make(**options: Any) -> Store:
        return open_store(store_folder, small_options(**{"max_bytes": 2 * MIB, **options}))

    return make


def fill(store: Store, number: int, times: float, expire: int | None = None) -> int:
    """Store so many new pages that the store is full some times over. The number of the next one."""
    following = number + int(times * store.options.max_bytes) // 4_096
    for page in range(number, following):
        put(store, b"page%07d" % page, PAGE, expire)
    return following


def test_used_records_stay_whatever_their_timeout(make_store: MakeStore) -> None:
    store = make_store()
    hour_ms = 3_600_000
    number = fill(store, 0, 1)
    for index in range(20):
        put(store, b"session%02d" % index, b"x" * 200, hour_ms)
        put(store, b"fragment%02d" % index, PAGE, hour_ms)
    store.write("incr", 0, b"guesses", 1, 0, 60_000, int(Flag.EVICTABLE))
    for turn in range(40):
        for index in range(20):
            assert got(store, b"session%02d" % index) is not None
            assert got(store, b"fragment%02d" % index) is not None
        assert store.write("incr", 0, b"guesses", 1, None, None, 0) == turn + 2
        number = fill(store, number, 0.25, 24 * hour_ms)
    assert store.counters.no_space == 0
    figures = store.read("status")
    assert figures["evicted"] >= store.counters.evicted > 3_000 and figures["evicted_idle_s"] is not None


def test_among_few_large_records_those_in_use_stay(make_store: MakeStore) -> None:
    store = make_store()
    for number in range(300):
        put(store, b"page%03d" % number, b"x" * 100_000)
        if number == 0:
            put(store, b"a", b"x" * 100_000)
        assert got(store, b"a") is not None
    assert store.counters.evicted > 250


def test_spared_records_of_low_worth_cost_no_valuable_ones(make_store: MakeStore) -> None:
    store = make_store(max_bytes=8 * MIB)
    store.spare_from_eviction(lambda database, key: key.startswith(b"marked"))
    marked_keys = [b"marked%03d" % number for number in range(240)]
    for key in marked_keys:
        put(store, key, PAGE)
    sessions = [b"a session%02d" % number for number in range(20)]  # a walk in key order would take these first
    for key in sessions:
        put(store, key, b"x" * 200)
    number = 0
    for _ in range(30):
        number = fill(store, number, 0.1)
        assert all(got(store, key) for key in sessions)
    assert all(got(store, key) for key in marked_keys)


def test_large_rarely_used_records_are_evicted_first(make_store: MakeStore) -> None:
    store = make_store()
    for number in range(2_000):
        put(store, b"page%05d" % (number * 7919 % 10_000), b"x" * (20_000 if number % 4 == 0 else 200))
    small = sum(len(got(store, key) or b"") == 200 for key in (b"page%05d" % number for number in range(10_000)))
    assert small > 900, "of 1,500; were sizes not counted, 250 would be left"


@pytest.mark.parametrize("in_order", [False, True], ids=["random keys", "ascending keys"])
@pytest.mark.parametrize("prefix", [b"a", b"unread/8", b"z"])
@pytest.mark.parametrize(("read_bytes", "unread_bytes"), [(200, 12_000), (20_000, 300), (1_500, 1_500)])
def test_recently_read_records_outlast_unread_ones(
    make_store: MakeStore, read_bytes: int, unread_bytes: int, prefix: bytes, in_order: bool
) -> None:
    store, draw, numbers = make_store(), random.Random(1), count()

    def flood(share: float) -> None:
        for _ in range(int(share * 2 * MIB) // 16_000):
            names = [next(numbers) if in_order else draw.getrandbits(64) for _ in range(12_000 // unread_bytes)]
            store.write("set_many", 0, [(b"unread/%016x" % name, val(bytes(unread_bytes))) for name in names], None)

    flood(1.2)
    keys = [prefix + b"%016x" % draw.getrandbits(64) for _ in range(MIB // 3 // read_bytes)]
    for key in keys:
        put(store, key, bytes(read_bytes))
        assert got(store, key)
    for _ in range(6):
        flood(0.3)
        assert None not in store.read("get_many", 0, keys)


def browse(store: Store, draw: random.Random, pages: int, size_bytes: int, misses: int, *before: Any) -> None:
    """Read pages at random and store the missing ones, until so many were missing."""
    while misses:
        key = b"page%05d" % draw.randrange(pages)
        if got(store, key) is None:
            store.write("batch", [*[(*call[:2], [key], *call[2:]) for call in before], set_call(key, size_bytes)])
            misses -= 1


def set_call(key: bytes, size_bytes: int) -> Any:
    return ("set", 0, key, val(bytes(size_bytes)), None, "always")


@pytest.mark.parametrize(("page_bytes", "pages", "code_bytes"), [(8_000, 250, 6), (8_000, 250, 300), (900, 1_700, 6)])
@pytest.mark.parametrize("prefix", [b"code:", b"state:"])
def test_small_unread_records_stay_among_pages_that_were_all_read(
    make_store: MakeStore, page_bytes: int, pages: int, code_bytes: int, prefix: bytes
) -> None:
    store, draw = make_store(), random.Random(1)
    browse(store, draw, pages * 6 // 5, page_bytes, 2 * pages)
    keys = [prefix + b"%016x" % draw.getrandbits(64) for _ in range(60)]
    for key in keys:
        put(store, key, bytes(code_bytes))
        browse(store, draw, pages * 6 // 5, page_bytes, 1)
    browse(store, draw, pages * 6 // 5, page_bytes, pages // 3)
    assert store.counters.evicted > pages and None not in store.read("get_many", 0, keys)


@pytest.mark.parametrize("counts", [0, 10], ids=["quiet", "busy counter"])
def test_unread_states_stay_among_fragments_that_were_all_read(make_store: MakeStore, counts: int) -> None:
    store, draw = make_store(), random.Random(1)
    browse(store, draw, 2_000, 900, 3_400)
    keys = [b"state:%016x" % draw.getrandbits(64) for _ in range(60)]
    for key in keys:
        put(store, key, bytes(256))
        for _ in range(counts):
            put(store, b"visits", b"1")
        browse(store, draw, 2_000, 900, 7)
    assert None not in store.read("get_many", 0, keys)


@pytest.mark.parametrize(("code_bytes", "pages"), [(6, 170), (200, 170), (330, 145)])
def test_a_flood_of_small_records_leaves_popular_pages_alone(
    make_store: MakeStore, code_bytes: int, pages: int
) -> None:
    store, draw = make_store(), random.Random(1)
    keys = [b"page%05d" % number for number in range(pages)]  # 170 are two thirds of the store
    for key in keys:
        put(store, key, bytes(8_000))
    for _ in range(4 * MIB // (code_bytes + 70) // 100):
        assert None not in store.read("get_many", 0, keys)
        codes = [(b"code:%016x" % draw.getrandbits(64), val(bytes(code_bytes))) for _ in range(100)]
        store.write("set_many", 0, codes, None)
    assert store.counters.evicted > 5_000


def test_culling_keeps_a_few_small_unread_records_but_no_flood(make_store: MakeStore) -> None:
    store, draw, cull = make_store(max_bytes=4 * MIB), random.Random(1), ("cull", 0, 300, 10)

    def write_codes(numbers: range) -> None:
        for key in (b"code%04d" % number for number in numbers):
            store.write("batch", [("cull", 0, [key], 300, 10), set_call(key, 6)])

    browse(store, draw, 330, 4_000, 500, cull)
    write_codes(range(20))
    browse(store, draw, 330, 4_000, 80, cull)
    assert counted(store, b"code") == 20
    write_codes(range(20, 1_000))
    assert counted(store, b"page") > 200


def test_a_store_of_recently_read_records_still_makes_room(make_store: MakeStore) -> None:
    store = make_store(max_bytes=MIB)
    for number in range(700):
        put(store, b"page%07d" % number, PAGE)
        assert got(store, b"page%07d" % number)
    assert store.counters.no_space == 0 and store.read("status")["used_bytes"] < 1.1 * MIB


def test_a_full_store_makes_room_for_many_writes_at_a_time(
    make_store: MakeStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = make_store(max_bytes=4 * MIB)
    number = fill(store, 0, 2)
    rounds = []
    choose = Evictor.choose

    def chosen(*arguments: Any, **options: Any) -> dict[Address, int]:
        rounds.append(choose(*arguments, **options))
        return rounds[-1]

    monkeypatch.setattr(Evictor, "choose", chosen)
    following = fill(store, number, 1)
    assert 0 < len(rounds) < (following - number) / 40
    assert store.read("status")["used_bytes"] < 4.2 * MIB


def test_used_bytes_agree_between_last_commit_and_transaction(make_store: MakeStore) -> None:
    store = make_store()
    fill(store, 0, 0.5, 60_000)
    store.write("set", 1, b"elsewhere", val(PAGE * 10), None, "always")
    environment = store._opened()
    with environment.begin() as txn:
        assert environment.used_bytes(txn, has_written=False) == environment.used_bytes(txn) > MIB


def test_expired_records_are_evicted_first(make_store: MakeStore) -> None:
    store = make_store()
    for index in range(100):
        put(store, b"old%02d" % index, PAGE, 1)
        put(store, b"live%02d" % index, PAGE)
    number = 0
    while counted(store, b"live") == 100:
        put(store, b"page%07d" % number, PAGE)
        number += 1
    assert store.read("status")["records"] == counted(store), "no expired one is left"


def test_other_processes_uses_count(make_store: MakeStore, store_folder: Path) -> None:
    """Records that only another process reads stay."""
    store = make_store()
    number = fill(store, 0, 0.5)  # not yet full, or a record could be evicted before its first read
    for index in range(50):
        put(store, b"theirs%02d" % index, PAGE)
    reader = (
        "import sys\n"
        "from django_keyspace.store import StoreOptions, open_store\n"
        f"store = open_store({str(store_folder)!r}, StoreOptions(durability='none', max_bytes={2 * MIB}, map_bytes=2**26))\n"
        "for line in sys.stdin:\n"
        "    print(sum(store.read('get', 0, b'theirs%02d' % index) is not None for index in range(50)), flush=True)\n"
    )
    with subprocess.Popen(
        [sys.executable, "-c", reader], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdin is not None and process.stdout is not None
        seen = []
        for _ in range(12):
            process.stdin.write("\n")
            process.stdin.flush()
            seen.append(int(process.stdout.readline()))
            number = fill(store, number, 0.25)
        process.stdin.close()
    assert seen == [50] * 12


def test_a_lease_stays_until_it_ends_and_clear_deletes_it(make_store: MakeStore) -> None:
    store = make_store()
    assert store.write("set", 0, b"lock", (int(ValueType.TEXT), LEASE, b"me"), 600_000, "absent")
    fill(store, 0, 5)
    assert got(store, b"lock") == b"me"
    assert store.write("clear", 0, False) and got(store, b"lock") is None


def test_a_store_full_of_leases_says_so(make_store: MakeStore) -> None:
    store = make_store(max_bytes=MIB)
    fill(store, 0, 1)
    with pytest.raises(NoSpace, match="held locks"):
        for index in range(5_000):
            store.write("set", 0, b"%05d" % index + b"k" * 500, (int(ValueType.TEXT), LEASE, b"me"), 600_000, "absent")
    assert counted(store, b"page") == 0
    assert store.write("delete_many", 0, [b"%05d" % index + b"k" * 500 for index in range(500)]) == 500
    put(store, b"again", PAGE)


@pytest.mark.parametrize("content", [b"", b"x" * 5_000, b"\xff" * 8_192, b"\0" * 8_192])
def test_a_damaged_usage_file_is_replaced(make_store: MakeStore, store_folder: Path, content: bytes) -> None:
    store = make_store()
    store_folder.mkdir(exist_ok=True)
    (store_folder / USAGE_FILE).write_bytes(content)
    fill(store, 0, 2)
    assert store.read("status")["evicted"] > 100
    assert store.counters.no_space == 0


def test_oldest_records_are_evicted_without_a_usage_file(make_store: MakeStore, store_folder: Path) -> None:
    store = make_store()
    store_folder.mkdir(exist_ok=True)
    (store_folder / USAGE_FILE).mkdir()  # nothing can be written there
    number = fill(store, 0, 3)
    assert counted(store, b"page") > 300 and store.counters.no_space == 0
    assert sum(got(store, b"page%07d" % page) is not None for page in range(number - 200, number)) > 180


def test_scores_rise_with_use_and_decay_with_evictions(tmp_path: Path) -> None:
    usage = Usage(str(tmp_path), MIB)
    assert usage.score(0, b"a") == UNKNOWN
    usage.begin(MIB, MIB, 1_000)
    for _ in range(5):
        usage.note(0, b"often")
    usage.note(0, b"once")
    assert usage.score(0, b"often") > usage.score(0, b"once") == usage.score(0, b"never") == 0
    other = Usage(str(tmp_path), MIB)
    assert other.score(0, b"often") == usage.score(0, b"often")
    other.evicted([0] * 100, MIB, 61_000)
    assert usage.score(0, b"once") == -TICKS
    usage.evicted([usage.score(0, b"once")], 0, 91_000)
    assert usage.figures()["evicted"] == 101
    assert 0 < usage.figures()["evicted_idle_s"] <= 90


def test_reads_are_counted_for_all_processes(make_store: MakeStore, store_folder: Path) -> None:
    store = make_store()
    store.write("set_many", 0, [(b"a", val(b"x")), (b"b", val(b"x"))], None)
    assert store.read("get", 0, b"a") and not store.read("get", 0, b"c")
    assert len(store.read("get_many", 0, [b"a", b"b"])) == 2
    figures = store.read("status")
    assert (figures["hits"], figures["misses"], figures["hit_ratio"]) == (3, 1, 0.75)
    store.shutdown()
    assert Usage(str(store_folder), 2 * MIB).figures()["hits"] == 3


def test_culling_ignores_non_evictable_records_and_leases(make_store: MakeStore) -> None:
    store = make_store()
    for index in range(200):
        put(store, b"kept%03d" % index, b"x", kept=True)
    assert store.write("set", 0, b"lock", (int(ValueType.TEXT), LEASE, b"me"), 600_000, "absent")

    def add(index: int) -> None:
        key = b"page%03d" % index
        store.write("batch", [("cull", 0, [key], 100, 4), ("set", 0, key, val(b"x"), None, "always")])

    for index in range(99):
        add(index)
    assert counted(store, b"page") == 99
    add(99)
    assert counted(store, b"page") == 75 and got(store, b"page099") is not None and got(store, b"page000") is None
    store.write("atomic", [], [("batch", [("cull", 0, [b"new"], 1, 0), ("set", 0, b"new", val(b"x"), None, "always")])])
    assert counted(store, b"page") == 0 and got(store, b"lock") == b"me" and counted(store, b"kept") == 200


@pytest.mark.parametrize("other_bytes", [1, 2, 4])
def test_records_read_on_another_node_are_not_evicted(make_store: MakeStore, tmp_path: Path, other_bytes: int) -> None:
    """The leader learns the uses from the other nodes, whatever the size of their tables."""
    store = make_store()
    names = [b"session%02d" % index for index in range(20)]
    for name in names:
        put(store, name, PAGE)
    usage = store.read_transaction("uses", lambda _, environment: environment.usage)
    elsewhere = Usage(str(tmp_path), other_bytes * MIB, makes_file=True)
    elsewhere.begin(other_bytes * MIB, other_bytes * MIB, 0)
    number = 0
    for _ in range(20):
        number = fill(store, number, 0.25)
        for name in names:
            elsewhere.note_read(0, name)
        for part in range(elsewhere.parts):
            told = elsewhere.recent(part)
            assert told is not None
            usage.learn(*told)
        elsewhere.evicted([0], other_bytes * MIB // 4, 0)
    assert store.counters.evicted > 500
    assert counted(store, b"session") == len(names)


def test_no_usage_is_shared_without_a_table(tmp_path: Path) -> None:
    usage = Usage(str(tmp_path), MIB)
    assert usage.recent(0) is None
    usage.learn(4_096, 0, b"\1")
    assert usage.score(0, b"key") == UNKNOWN


@pytest.mark.parametrize("size", [0, 1, 2**9])
def test_scores_from_a_much_smaller_table_are_ignored(tmp_path: Path, size: int) -> None:
    """Each of its scores would stand for many keys, and to write them all would hold up the leader."""
    usage = Usage(str(tmp_path), 2 * MIB)
    usage.begin(MIB, 2 * MIB, 0)
    before = usage.score(0, b"key")
    usage.learn(size, 0, b"\x30" * KEY_SCORES_MAX)
    assert usage.score(0, b"key") == before
