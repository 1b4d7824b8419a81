"""A full store: what is evicted and in which order, what is not, and that deletes always make room again."""

from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

import pytest

from django_keyspace.exceptions import NoSpace
from django_keyspace.store import Store, open_store
from tests.store.helpers import MIB, counted, got, put, small_options, val

FILE_SHARE_MAX = 1.25
"""The most that the files may take, as a multiple of the limit: see docs/operate/storage.md."""
BULK_FILE_SHARE_MAX = 1.4
"""The same if a single write takes up to a third of the limit. The files then reach about 1.28."""

MakeStore = Callable[..., Store]


@pytest.fixture
def make_store(store_folder: Path) -> MakeStore:
    def make(**options: Any) -> Store:
        store = open_store(store_folder, small_options(**{"max_bytes": 4 * MIB, **options}))
        # The upkeep reads in its own thread. While a busy machine pauses that thread, no freed page is reused,
        # and sixty writes can add a quarter to a file as small as these.
        store._maintenance.start = lambda: None
        return store

    return make


def used(store: Store) -> int:
    return store.read("status")["used_bytes"]


def test_used_bytes_falls_on_deletion(make_store: MakeStore) -> None:
    store = make_store()
    empty = used(store)
    store.write("set_many", 0, [(b"k%03d" % number, val(b"x" * 3_000)) for number in range(500)], 60_000)
    full = used(store)
    assert full > empty + 500 * 3_000
    assert store.write("delete_many", 0, [b"k%03d" % number for number in range(250)]) == 250
    assert used(store) < full - 250 * 2_500
    store.write("clear", 0, False)
    assert used(store) == empty, "nothing is left, in the deadline index neither"


def test_full_cache_evicts_and_keeps_accepting_writes(make_store: MakeStore) -> None:
    store = make_store()
    for number in range(3_500):
        put(store, b"k%05d" % number, b"x" * 2_000)
        if not number % 500:
            assert used(store) <= 4 * MIB + 200_000
    assert used(store) <= 4 * MIB + 200_000
    assert got(store, b"k03499") is not None
    assert store.counters.evicted > 1_500 and store.counters.no_space == 0


def test_expiry_index_does_not_fill_the_store_under_key_churn(make_store: MakeStore) -> None:
    """Each evicted record leaves nothing behind, so a cache of short values and long keys lives for ever."""
    store = make_store(max_bytes=2 * MIB)
    week_ms = 7 * 86_400_000
    for group in range(40):
        pairs = [(b"%06d" % (group * 500 + number) + b"k" * 200, val(b"v")) for number in range(500)]
        assert store.write("set_many", 0, pairs, week_ms + group) == 500
    figures = store.read("status")
    assert store.counters.no_space == 0
    assert figures["records"] > 1_000, "the index must not push the records out"
    with store._opened().begin() as txn:
        assert txn.stat(store._opened().deadlines)["entries"] == figures["records"]


@pytest.mark.slow
@pytest.mark.parametrize("expire", [None, 7 * 86_400_000])
def test_kept_records_are_never_evicted_and_deletes_make_room_again(make_store: MakeStore, expire: int | None) -> None:
    store = make_store(max_bytes=2 * MIB)
    for _ in range(2):
        number = 0
        with pytest.raises(NoSpace, match="max_bytes"):
            while True:
                put(store, b"%06d" % number + b"k" * 400, b"x" * 200, expire, kept=True)
                number += 1
        assert number > 1_000
        assert counted(store) == number
        for call in [("append", 0, b"000000", val(b"x"), None), ("incr", 0, b"n", 1, 0, None, 0)]:
            with pytest.raises(NoSpace):
                store.write(*call)
        with pytest.raises(NoSpace):
            store.write("batch", [("delete", 0, b"x"), ("set", 0, b"y", val(b""), None, "always")])
        assert store.write("touch", 0, b"000000" + b"k" * 400, expire) is True
        for index in range(number):
            assert store.write("delete", 0, b"%06d" % index + b"k" * 400) is True
        put(store, b"again", b"x" * 1_000, kept=True)
        assert store.write("delete", 0, b"again") is True
    assert store.counters.no_space >= 6


def test_evictable_records_make_room_for_kept_ones(make_store: MakeStore) -> None:
    store = make_store(max_bytes=2 * MIB)
    for number in range(600):
        put(store, b"cache%03d" % number, b"x" * 2_000)
    for number in range(300):
        put(store, b"kept%03d" % number, b"x" * 2_000, kept=True)
    assert counted(store, b"kept") == 300
    assert counted(store, b"cache") < 500


def test_value_that_can_never_fit_evicts_nothing(make_store: MakeStore) -> None:
    store = make_store(max_bytes=MIB)
    put(store, b"k", b"small")
    with pytest.raises(NoSpace):
        put(store, b"large", b"x" * 2 * MIB)
    assert got(store, b"k") == b"small"
    put(store, b"k2", b"small")


def test_the_map_grows_when_it_is_smaller_than_the_data(make_store: MakeStore) -> None:
    store = make_store(map_bytes=MIB, max_bytes=64 * MIB, value_bytes_max=4 * MIB)
    for number in range(20):
        put(store, b"k%d" % number, b"x" * MIB)
    assert store.read("status")["map_bytes"] >= 20 * MIB
    assert all(got(store, b"k%d" % number) == b"x" * MIB for number in range(20))


def test_transaction_that_overflows_the_map_raises_no_space(make_store: MakeStore) -> None:
    store = make_store(map_bytes=4 * MIB, max_bytes=3 * MIB, value_bytes_max=64)
    for number in range(1_000):
        put(store, b"k%06d" % number, b"x" * 64, kept=True)
    with pytest.raises(NoSpace, match="filled its map"):
        # More than the soft limit in one transaction: the values are under the limit that is looked at before.
        store.write(
            "batch",
            [("append", 0, b"%06d" % number + b"y" * 900, val(b"x", kept=True), None) for number in range(9_000)],
        )
    assert got(store, b"000000" + b"y" * 900) is None
    assert store.write("delete", 0, b"k000000") is True
    put(store, b"again", b"x", kept=True)


def test_few_evictable_records_among_many_kept_ones_are_found(make_store: MakeStore) -> None:
    store = make_store(max_bytes=2 * MIB)
    for number in range(20):
        put(store, b"k%05d" % (number * 50), b"x" * 4_000)
    number = 0
    with pytest.raises(NoSpace):
        while True:
            put(store, b"k%05d-kept" % number, b"x" * 500, kept=True)
            number += 1
    assert store.counters.evicted == 20
    assert counted(store) == number


def test_eviction_reaches_every_group_of_similar_keys(make_store: MakeStore) -> None:
    """Eviction must not always hit the first keys of the largest group."""
    store = make_store(max_bytes=2 * MIB)
    groups = [b":1:views.decorators.cache.page.", b":1:session", b"zz:1:user:"]
    for number in range(1_500):
        for group in groups:
            put(store, group + b"%05d" % number, b"x" * 500)
    for group in groups:
        left = store.read("list", 0, group, b"", False, True, 1000, False)[0]
        assert 100 < len(left) < 1_500
    assert store.counters.no_space == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("records", "size_bytes"), [(1, 400_000), (5, 200_000), (100, 5_000), (500, 1_000), (2_000, 100), (2_500, 1_000)]
)
@pytest.mark.exhaustive
def test_large_writes_do_not_let_the_file_outgrow_the_limit(
    make_store: MakeStore, store_folder: Path, records: int, size_bytes: int
) -> None:
    """LMDB cannot reuse a page in the transaction that frees it, so earlier ones make room for a large write."""
    store = make_store(max_bytes=8 * MIB)
    draw = Random(1)
    for _ in range(min(3 * 8 * MIB // (records * size_bytes) + 3, 60)):
        pairs = [(b"%012d" % draw.randrange(10**12), val(b"x" * size_bytes)) for _ in range(records)]
        assert store.write("set_many", 0, pairs, 600_000) == records
        assert {got(store, key) for key, _ in pairs} == {b"x" * size_bytes}
    assert store.counters.evicted and not store.counters.no_space
    assert sum(file.stat().st_blocks * 512 for file in store_folder.iterdir()) < BULK_FILE_SHARE_MAX * 8 * MIB


@pytest.mark.slow
@pytest.mark.parametrize("operation", ["set_many", "batch"])
def test_many_small_values_in_a_call_do_not_let_the_file_outgrow_the_limit(
    make_store: MakeStore, store_folder: Path, operation: str
) -> None:
    """The bytes of such a call are few, but each key takes a fresh page."""
    store = make_store(max_bytes=16 * MIB)
    draw = Random(1)
    for _ in range(200):
        pairs = [(b"%012d" % draw.randrange(10**12), val(b"x" * 200)) for _ in range(325)]
        if operation == "batch":
            store.write("batch", [("set", 0, key, value, 600_000, "always") for key, value in pairs])
        else:
            store.write("set_many", 0, pairs, 600_000)
    assert store.counters.evicted and used(store) > 0.8 * 16 * MIB
    assert (store_folder / "data.mdb").stat().st_blocks * 512 < FILE_SHARE_MAX * 16 * MIB


@pytest.mark.slow
def test_many_small_values_in_a_call_evict_only_what_they_need(make_store: MakeStore) -> None:
    store = make_store(max_bytes=16 * MIB)
    draw = Random(1)
    while not store.counters.evicted:
        store.write("set_many", 0, [(b"%012d" % draw.randrange(10**12), val(b"x" * 2000)) for _ in range(20)], 600_000)
    pages = store.read("status")["records"]
    evicted = store.counters.evicted
    store.write("set_many", 0, [(b"stock:%d" % number, val(b"1")) for number in range(750)], 600_000)
    assert store.counters.evicted - evicted < 0.03 * pages


@pytest.mark.slow
def test_the_first_evictions_of_a_larger_store_stay_small(make_store: MakeStore, store_folder: Path) -> None:
    """Evictions write pages and grow the file. That must not trigger more evictions, which would grow it further."""
    store, value = make_store(max_bytes=32 * MIB), Random(1).randbytes(1_000)
    evicted = most = 0
    for number in range(20_000):
        put(store, b"%d" % number, value)
        now = store.counters.evicted
        evicted, most = now, max(most, now - evicted)
    assert evicted > 0 and most <= 1_000
    assert (store_folder / "data.mdb").stat().st_size < FILE_SHARE_MAX * 32 * MIB


def test_values_of_many_sizes_do_not_let_the_file_outgrow_the_limit(make_store: MakeStore, store_folder: Path) -> None:
    store = make_store(max_bytes=8 * MIB)
    draw = Random(1)
    for _ in range(4_000):
        put(store, b"%012d" % draw.randrange(10**12), b"x" * int(100 * 500 ** draw.random()))
    assert used(store) > 0.8 * 8 * MIB
    assert sum(file.stat().st_blocks * 512 for file in store_folder.iterdir()) < FILE_SHARE_MAX * 8 * MIB


@pytest.mark.slow
@pytest.mark.parametrize("workload", ["mixed", "shifting"])
def test_an_aged_file_stays_near_the_limit(make_store: MakeStore, workload: str) -> None:
    limit, written, draw = 8 * MIB, 0, Random(1)
    store = make_store(max_bytes=limit)
    put(store, b"order", kept=True)  # so that the file is never replaced
    while written < 8 * limit:
        is_large = draw.random() < 0.02 if workload == "mixed" else written // (2 * limit) % 2
        size_bytes = draw.randrange(20_000, 120_000) if is_large else int(300 * 50 ** draw.random())
        put(store, draw.randbytes(8), bytes(size_bytes), 600_000)
        written += size_bytes
    assert store.read("status")["file_bytes"] < FILE_SHARE_MAX * limit
    assert used(store) > 0.9 * limit


def test_refused_large_write_stores_nothing_and_spares_kept_records(make_store: MakeStore) -> None:
    store = make_store(max_bytes=2 * MIB)
    for number in range(400):
        put(store, b"kept%03d" % number, b"x" * 3_000, kept=True)
    for number in range(100):
        put(store, b"page%03d" % number, b"x" * 3_000)
    with pytest.raises(NoSpace, match="max_bytes"):
        store.write("set_many", 0, [(b"new%03d" % number, val(b"x" * 3_000)) for number in range(400)], None)
    assert (counted(store, b"kept"), counted(store, b"new")) == (400, 0)
