"""The estimate of a call covers what the call then does, and ``max_bytes`` holds for what a call stores."""

import threading
import time
import zlib
from collections.abc import Iterator
from itertools import chain, count
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from django_keyspace.exceptions import KeyspaceError, NoSpace, ValueTooLarge
from django_keyspace.operations import OPERATIONS, Call, Limits, check_call, expands, safe_read
from django_keyspace.operations.collections import collection_call
from django_keyspace.store import Store, StoreOptions, collections, forget_store, open_store
from django_keyspace.store.reads import queries
from django_keyspace.store.records.record import Flag
from django_keyspace.store.replies import size_of
from django_keyspace.store.tables.write_transaction import WriteContext
from django_keyspace.store.writes import costs
from django_keyspace.store.writes.capacity import incoming_bytes
from django_keyspace.store.writes.costs import Estimate
from tests.operations import samples
from tests.store.helpers import MIB
from tests.store.logged import set_call

MEMBER_BYTES = 10_000
SET_BYTES = 100 * MEMBER_BYTES


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    store = open_store(str(tmp_path), StoreOptions(durability="none", max_bytes=16 * MIB, reply_bytes_max=64 * MIB))
    store.write(*set_call(samples.VALUE, bytes(MIB), kept=True))
    for kind in ("hash", "set", "zset", "list"):
        store.write_many(list(samples.fill(kind, 100, MEMBER_BYTES)))
    yield store
    forget_store(store)


def estimate(store: Store, call: Call, limit_bytes: int = 2**40, **options: Any) -> Estimate:
    found = Estimate(limit_bytes, **options)
    store.read_transaction("estimate", lambda txn, environment: found.add(call, txn, environment))
    return found


def used_bytes(store: Store) -> int:
    return int(store.read("status")["used_bytes"])


def command(text: str) -> Call:
    name, *words = text.split()
    return collection_call(0, name, [word.encode() for word in words])


@pytest.mark.parametrize(
    "name", [name for name in samples.NAMES if name not in OPERATIONS or not OPERATIONS[name].of_node]
)
@pytest.mark.slow
def test_the_declared_bounds_cover_what_a_call_does(store: Store, name: str) -> None:
    call = ("batch", [samples.sample(name, number, MEMBER_BYTES) for number in range(3)])
    check_call(call, Limits())
    rehearsed, bound = estimate(store, call, rehearsal_us=1e9), estimate(store, call, rehearsal_us=0)
    before = used_bytes(store)
    results = store.write(*call)
    assert {status for status, _ in results} <= {"ok", "not-a-number"}, results
    growth = used_bytes(store) - before
    assert growth <= incoming_bytes(call) + rehearsed.added_bytes * 5 // 4 + 64 * 1024
    assert expands(call) or not bound.added_bytes
    assert rehearsed.added_bytes <= bound.added_bytes * 1.05
    assert size_of(results) <= rehearsed.reply_bytes + 1024


@pytest.mark.parametrize(
    "first",
    [
        [],
        [("rename", 0, b"set", b"other"), ("rename", 0, b"other", b"set")],
        [("touch", 0, b"set", None)],
        [command("sunionstore other set"), ("delete", 0, b"set"), command("sunionstore set other")],
        [command("sunionstore missing set"), ("prune", 0, b"missing")],
        [("atomic", [(0, ("absent", b"set"))], [("delete", 0, b"set")])],
    ],
    ids=["plain", "renamed", "touched", "copied", "pruned", "not deleted"],
)
@pytest.mark.parametrize("name", ["sunionstore", "sinterstore", "sdiffstore"])
@pytest.mark.slow
def test_a_block_that_would_store_too_much_is_refused(store: Store, name: str, first: list[Call]) -> None:
    before = used_bytes(store)
    with pytest.raises(NoSpace, match="Nothing was written"):
        store.write("batch", [*first, *(samples.sample(name, number, MEMBER_BYTES) for number in range(30))])
    assert used_bytes(store) == before


def test_a_result_under_a_temporary_key_counts_once_unless_it_is_renamed(store: Store) -> None:
    union = command("sunionstore result set")
    assert len(store.write("batch", [union] * 30)) == 30
    with pytest.raises(NoSpace):
        store.write("batch", [call for n in range(30) for call in (union, ("rename", 0, b"result", b"%d" % n))])


@pytest.mark.parametrize("size_bytes", [1, 390_000, 410_000, MIB])
def test_the_fast_path_for_small_collections_leaves_out_no_work(store: Store, size_bytes: int) -> None:
    store.write(*collection_call(0, "hset", [b"one", b"field", bytes(size_bytes)]))
    general = Estimate()
    general._count_work(size_bytes // costs._BYTES_PER_US)
    assert estimate(store, command("hlen one")).work_us == general.work_us


def test_small_results_of_large_sets_are_not_refused(store: Store) -> None:
    calls = [command(f"sdiffstore empty:{number} set set") for number in range(20)]
    assert store.write("batch", calls) == [("ok", 0)] * 20


@pytest.mark.slow
def test_a_full_cache_evicts_for_a_union(store: Store) -> None:
    for number in range(200):
        store.write(*set_call(b"page:%d" % number, bytes(100_000)))
    store.write("batch", [samples.sample("sunionstore", number, MEMBER_BYTES) for number in range(5)])
    assert used_bytes(store) <= 17 * MIB


def test_appending_counts_a_compressed_value_at_its_full_size(store: Store) -> None:
    value = (1, int(Flag.COMPRESSED), zlib.compress(bytes(4 * MIB)))
    store.write("set_many", 0, [(b"%d" % number, value) for number in range(8)], None)
    appends = [("append", 0, b"%d" % number, (1, 0, b"x"), None) for number in range(8)]
    with pytest.raises(NoSpace):
        store.write("batch", appends)
    with pytest.raises(NoSpace):
        for call in appends:
            store.write(*call)
    assert used_bytes(store) <= 16 * MIB


def test_a_refused_union_does_not_fail_its_group(store: Store) -> None:
    unions = ("atomic", [], [samples.sample("sunionstore", number, MEMBER_BYTES) for number in range(30)])
    results, done = [], threading.Event()
    store.submit([set_call(b"a"), unions, set_call(b"b")], lambda found: (results.extend(found), done.set()))
    assert done.wait(30)
    assert [type(result) for result in results] == [bool, NoSpace, bool]


def test_one_command_is_exempt_from_the_limit_on_copies(store: Store) -> None:
    unions = [samples.sample("sunionstore", number, MEMBER_BYTES) for number in range(2)]
    assert estimate(store, unions[0], SET_BYTES // 2).refusal() is None
    assert "combining collections" in str(estimate(store, ("batch", unions), SET_BYTES // 2).refusal())


@pytest.mark.parametrize(
    "calls",
    [
        [("rename", 0, samples.VALUE, b"moved"), ("rename", 0, b"moved", samples.VALUE)],
        [command("sunionstore result set")],
    ],
    ids=["rename", "union"],
)
def test_what_a_block_writes_and_frees_again_still_takes_memory(store: Store, calls: list[Call]) -> None:
    assert estimate(store, ("atomic", [], calls * 10), 4 * MIB).copies_too_much


def test_each_atomic_block_makes_copies_of_its_own(store: Store) -> None:
    touch = ("touch", 0, samples.VALUE, None)
    assert not estimate(store, ("batch", [touch] * 10), 4 * MIB).copies_too_much
    assert estimate(store, ("batch", [("atomic", [], [touch])] * 10), 4 * MIB).copies_too_much


@pytest.mark.parametrize(
    "call",
    [
        ("exists", 0, samples.VALUE),
        ("atomic", [(0, ("present", samples.VALUE))], []),
        command("lrem list 0 missing"),
        command("sdiff set set"),
        command("sdiffstore empty set set"),
    ],
    ids=["exists", "condition", "lrem", "sdiff", "sdiffstore"],
)
@pytest.mark.slow
def test_repeated_work_on_stored_data_is_refused(store: Store, call: Call) -> None:
    assert estimate(store, ("batch", [call] * 10)).refusal() is None
    assert "10 seconds" in str(estimate(store, ("batch", [call] * 50_000), rehearsal_us=0).refusal())


@pytest.mark.parametrize(
    "calls",
    [
        [command("zadd zset 1 member")],
        [command("rpush list item"), command("lpop list")],
        [command("zadd limit 1 member"), command("zremrangebyscore limit 0 1"), command("zcard limit")],
        [set_call(b"small"), ("exists", 0, b"small")],
    ],
    ids=["zadd", "queue", "rate limit", "records"],
)
def test_long_blocks_of_ordinary_calls_are_admitted(store: Store, calls: list[Call]) -> None:
    assert estimate(store, ("batch", calls * 2_000), 64 * MIB, rehearsal_us=0).refusal() is None


@pytest.mark.parametrize(
    "texts",
    [
        ["zincrby board 1 member", "zrevrange board 0 9 withscores"],
        ["zincrby board 1 member", "zrangebyscore board 5 +inf LIMIT 0 10"],
        ["zincrby board 1 member", "zrange board 5 +inf BYSCORE LIMIT 0 10"],
        ["zincrby board 1 member", "zrandmember board"],
        ["zadd board 1 member", "zremrangebyrank board 0 -20001"],
        ["zadd board 1 member", "zremrangebyscore board 0 10000"],
        ["zadd recent 1 member", "zremrangebyrank recent 0 -101"],
        ["lrem viewed 0 item", "lpush viewed item", "ltrim viewed 0 9"],
    ],
    ids=lambda texts: texts[1],
)
@pytest.mark.slow
def test_long_blocks_of_short_ranges_are_admitted(store: Store, texts: list[str]) -> None:
    store.write(*command("zadd board " + " ".join(f"{number} user:{number}" for number in range(20_000))))
    block = ("batch", [command(text) for text in texts] * 5_000)
    assert estimate(store, block, 64 * MIB, rehearsal_us=10_000).refusal() is None


@pytest.mark.parametrize("words", ["0 -1", "0 9 byscore", "0 9 byscore limit 0 -1"])
@pytest.mark.slow
def test_long_blocks_of_long_ranges_are_refused(store: Store, words: str) -> None:
    assert estimate(store, ("batch", [command(f"zrange zset {words}")] * 50_000), rehearsal_us=0).takes_too_long


@pytest.mark.slow
@pytest.mark.parametrize(
    ("short", "long"),
    [
        (command("zrangebyscore board 0 9"), command("zrangebyscore board 0 9999")),
        (command("zscan board 0"), command("zscan board 0 count 9999")),
        (command("zinter 2 small board"), command("zinter 2 board board")),
        (("count", 0, b"key:1", b"", False, True, 10), ("count", 0, b"", b"", False, True, 0)),
    ],
    ids=["scores", "scan", "intersection", "count"],
)
def test_spot_checks_tell_short_ranges_from_long_ones(
    store: Store, monkeypatch: pytest.MonkeyPatch, short: Call, long: Call
) -> None:
    store.write(*command("zadd small 1 user:1"))
    store.write(*command("zadd board " + " ".join(f"{number} user:{number}" for number in range(20_000))))
    store.write("set_many", 0, [(b"key:%d" % number, (1, 0, b"")) for number in range(5_000)], None)
    block = ("batch", [command("smembers set"), *[short] * 10_000])  # the first uses up the time for rehearsals
    monkeypatch.setattr(costs, "thread_time_ns", count(step=100_000).__next__)
    assert estimate(store, block, 64 * MIB, rehearsal_us=1).refusal() is None
    monkeypatch.setattr(costs, "thread_time_ns", chain([0, 10**5] * 2, count(step=10**7)).__next__)
    assert estimate(store, ("batch", [*block[1][:100], *[long] * 10_000]), rehearsal_us=1).takes_too_long


@pytest.mark.parametrize("pattern", [[0] * 100 + [1] * 200, [0, 1] * 200], ids=["in a row", "in turns"])
def test_large_replies_count_after_short_ones(store: Store, pattern: list[int]) -> None:
    ranges = [command("zrangebyscore zset -2 -1"), command("zrangebyscore zset -inf +inf")]
    found = estimate(store, ("batch", [ranges[is_long] for is_long in pattern]), rehearsal_us=1)
    assert 150 * SET_BYTES <= found.reply_bytes <= 250 * SET_BYTES


@pytest.mark.parametrize("text", ["lrem new 0 absent", "lrange new 0 -1"])
def test_members_that_a_block_adds_count_for_its_later_commands(store: Store, text: str) -> None:
    block = ("batch", [command("rpush new" + " item" * 100_000), *[command(text)] * 2_000])
    assert estimate(store, block, rehearsal_us=1).takes_too_long


def test_trimming_many_feeds_does_not_count_as_rewriting_them(store: Store) -> None:
    entries = " ".join(f"{number} {number:050}" for number in range(300))
    store.write_many([command(f"zadd feed:{number} {entries}") for number in range(100)])
    trims = [command(f"zremrangebyscore feed:{number} 0 0") for number in range(100)]
    assert not estimate(store, ("batch", trims), MIB, rehearsal_us=1).copies_too_much


@pytest.mark.parametrize("text", ["smembers {}", "sunionstore result {}"])
def test_a_slow_command_does_not_count_for_small_ones(store: Store, monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    monkeypatch.setattr(costs, "thread_time_ns", iter([0, 10**9]).__next__)
    store.write(*command("sadd small member"))
    calls = [command(text.format("set")), *[command(text.format("small"))] * 100]
    assert estimate(store, ("batch", calls), 4 * MIB).refusal() is None


def test_replies_count_after_the_time_for_rehearsals(store: Store) -> None:
    for rehearsal_us in (0, 1):
        found = estimate(store, ("batch", [command("smembers set")] * 10), rehearsal_us=rehearsal_us)
        assert 10 * SET_BYTES <= found.reply_bytes <= 11 * SET_BYTES


def test_moved_items_count_although_the_first_is_small(store: Store) -> None:
    store.write(*command("lpush list small"))
    assert estimate(store, ("batch", [command("lmove list done left right")] * 101)).copied_bytes >= SET_BYTES
    rotations = ("batch", [command("rpoplpush list list")] * 1_000)
    assert estimate(store, rotations).copied_bytes <= 5 * SET_BYTES


def test_a_source_still_counts_after_a_failed_attempt_to_replace_it(store: Store) -> None:
    unions = [samples.sample("sunionstore", number, MEMBER_BYTES) for number in range(30)]
    with pytest.raises(NoSpace):
        store.write("batch", [command("sunionstore set list"), *unions])


def test_an_expired_set_does_not_reduce_a_difference(store: Store) -> None:
    store.write("batch", [command("sunionstore seen set"), ("touch", 0, b"seen", 20)])
    while store.read("exists", 0, b"seen"):
        time.sleep(0.005)
    with pytest.raises(NoSpace):
        store.write("batch", [command(f"sdiffstore unseen:{number} set seen") for number in range(30)])


def test_the_longest_operation_is_exempt_from_the_limit_on_time(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(costs, "WORK_US_MAX", 0)
    assert estimate(store, command("sunion set set")).refusal() is None


def test_the_check_for_a_large_entry_stops_at_its_limit(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    rehearse = Mock(wraps=collections.rehearse)
    monkeypatch.setattr(collections, "rehearse", rehearse)
    unions = [samples.sample("sunionstore", number, MEMBER_BYTES) for number in range(30)]
    calls = [("batch", [*[("get", 0, samples.VALUE)] * 10, *unions])]
    assert store.read_transaction(
        "estimate", lambda txn, found: costs.copies_exceed(4 * MIB, calls, WriteContext(txn, found, 0, 0), 1e9)
    )
    assert rehearse.call_count == 5


def test_a_node_gives_up_a_long_batch_of_reads(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queries, "BATCH_S_MAX", -1)
    read = command("sdiff set set")
    assert store.read(*safe_read(("batch", [read])))[0] == [("ok", [])]
    with pytest.raises(ValueTooLarge, match="Split it"):
        store.read(*safe_read(("batch", [read, read])))


def test_a_failing_rehearsal_is_left_to_the_call(store: Store) -> None:
    call = command("zunionstore result x value")
    assert estimate(store, call).refusal() is None
    with pytest.raises(KeyspaceError):
        store.write(*call)
