"""Eviction heeds reads if a disk limits the store to a small part of ``max_bytes``."""

from pathlib import Path
from random import Random

import pytest

from django_keyspace.store import open_store
from django_keyspace.store.environment.access_frequency import TICKS, USAGE_FILE, Usage
from django_keyspace.store.files import disk_space
from django_keyspace.store.stores.replicated import ReplicatedStore
from tests.store.helpers import MIB, counted, got, put, small_options
from tests.store.logged import START_MS, Make, make, set_call, write  # noqa: F401

MAX_BYTES = 32 * MIB
LIMIT_BYTES = MIB
PAGE = b"x" * 8_000
PAGES = 4 * LIMIT_BYTES // len(PAGE)
SESSIONS = [b"session%d" % number for number in range(10)]


def test_a_folder_keeps_what_is_read(store_folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk_space, "room_for_store", lambda folder: LIMIT_BYTES)
    store = open_store(store_folder, small_options(max_bytes=MAX_BYTES))
    for key in SESSIONS:
        put(store, key, PAGE)
    for number in range(PAGES):
        put(store, b"page%d" % number, PAGE)
        got(store, SESSIONS[number % len(SESSIONS)])
    assert counted(store, b"session") == len(SESSIONS)
    assert store.read("status")["evicted"] == store.counters.evicted > PAGES // 2
    assert (store_folder / USAGE_FILE).stat().st_size <= LIMIT_BYTES // 16


def crawl(leader: ReplicatedStore, *followers: ReplicatedStore) -> None:
    """Store the sessions, and then many pages. Meanwhile the sessions are read on the leader."""
    generator = Random(1)
    keys = SESSIONS + [b"page%d" % number for number in range(PAGES)]
    for number, key in enumerate(keys):
        calls = [set_call(key, PAGE)]
        plan = leader.plan(calls, START_MS, generator)
        if plan.evict:
            calls.insert(0, ("evict", plan.evict))
        for store in (leader, *followers):
            write(store, *calls)
        leader.read("get", 0, SESSIONS[number % len(SESSIONS)])


def test_a_leader_keeps_what_is_read(make: Make) -> None:  # noqa: F811
    leader = make(max_bytes=MAX_BYTES)
    leader.limit_to(LIMIT_BYTES)
    crawl(leader)
    assert all(leader.read("exists", 0, key) for key in SESSIONS)
    assert leader.read("status")["evicted"] > PAGES // 2


def test_a_follower_counts_reads_from_an_eighth_of_its_limit(make: Make) -> None:  # noqa: F811
    follower = make(max_bytes=MAX_BYTES)
    write(follower, *(set_call(b"page%d" % number, PAGE) for number in range(20)))
    assert not follower.tracked_usage(START_MS).size
    follower.limit_to(LIMIT_BYTES)
    assert follower.tracked_usage(START_MS).size


def test_a_follower_with_a_large_disk_goes_by_the_leaders_evictions(make: Make) -> None:  # noqa: F811
    leader = make(max_bytes=MAX_BYTES)
    follower = make(max_bytes=MAX_BYTES)
    leader.limit_to(LIMIT_BYTES)
    crawl(leader, follower)
    assert follower.read("status")["evicted"] == leader.read("status")["evicted"] > 0
    assert follower.tracked_usage(START_MS).score(0, b"never used") < -2 * TICKS, "reads age with each turnover"


def test_a_cull_tells_a_follower_nothing_about_the_limit(make: Make) -> None:  # noqa: F811
    follower = make(max_bytes=MAX_BYTES)
    write(follower, set_call(b"old"))
    write(follower, ("batch", [("evict", [(0, b"old")]), set_call(b"new")]))
    assert not follower.is_filling()


def test_the_table_grows_with_the_data_once_the_disk_has_room(tmp_path: Path) -> None:
    usage = Usage(str(tmp_path), MAX_BYTES)
    usage.begin(LIMIT_BYTES, LIMIT_BYTES, 0)
    small_size = usage.size
    usage.note_read(0, b"last turnover")
    usage.evicted([0], LIMIT_BYTES, 0)
    for key in SESSIONS:
        usage.note_read(0, key)
    keys = [b"last turnover", b"never used", *SESSIONS]

    def known(usage: Usage) -> list[tuple[int, bool]]:
        return [(usage.score(0, key), usage.was_read(0, key)) for key in keys]

    before = known(usage)
    other_process = Usage(str(tmp_path), MAX_BYTES)
    usage.begin(LIMIT_BYTES, MAX_BYTES, 0)
    assert usage.size == small_size
    usage.begin(5 * LIMIT_BYTES, MAX_BYTES, 0)
    other_process.refresh()
    assert other_process.size == usage.size == 32 * small_size
    assert known(other_process) == known(usage) == before
    assert usage.was_read(0, b"last turnover") and usage.figures()["evicted"] == 1
