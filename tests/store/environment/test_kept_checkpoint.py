"""The store of a single node on a slow or failing disk."""

import errno
import itertools
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import lmdb
import pytest

from django_keyspace.exceptions import StorageError
from django_keyspace.store import Store
from django_keyspace.store.environment import checkpoints
from django_keyspace.store.environment.environment import Environment
from django_keyspace.store.files import checkpoint_file, failed_sync, folder
from tests.store.files.helpers import make, next_id
from tests.store.helpers import MIB, put

PAGE = bytes(100_000)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    store = make(tmp_path / "store", max_bytes=512 * MIB, is_single_node=True)
    put(store, b"session", kept=True)
    yield store
    store._close()


class TimedDisk:
    """Lets each sync take the time that its backlog needs, on a clock of its own."""

    def __init__(self, store: Store, monkeypatch: pytest.MonkeyPatch, bytes_per_s: int) -> None:
        self.store = store
        self.bytes_per_s = bytes_per_s
        self.backlog_bytes = 0
        self.now_s = 0.0
        self.page_numbers = itertools.count()
        self.latency_s = 0.001
        save_checkpoint = checkpoints.save_checkpoint

        def save_slowly(*arguments: Any) -> None:
            self.now_s += self.latency_s
            save_checkpoint(*arguments)

        monkeypatch.setattr(checkpoints, "save_checkpoint", save_slowly)
        monkeypatch.setattr(Environment, "sync", self.sync)
        monkeypatch.setattr(checkpoints, "steady_s", lambda: self.now_s)

    def sync(self) -> None:
        self.now_s += self.latency_s + self.backlog_bytes / self.bytes_per_s
        self.backlog_bytes = 0

    def cache_pages(self, number: int) -> int:
        """Write to the cache, sync when a node would pace its writer, and return the largest backlog in bytes."""
        largest_bytes = 0
        for _ in range(number):
            put(self.store, b"page:%d" % next(self.page_numbers), PAGE)
            self.backlog_bytes += len(PAGE)
            largest_bytes = max(largest_bytes, self.backlog_bytes)
            if self.store.is_ahead_of_disk():
                self.store.protect_commits()
        return largest_bytes


def test_a_slow_disk_limits_the_backlog_before_any_reply_waits(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = TimedDisk(store, monkeypatch, 4 * MIB)
    disk.cache_pages(10)
    store.sync()
    assert MIB < disk.cache_pages(60) < 2.2 * MIB


def test_a_disk_counts_as_slow_until_it_is_measured(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = TimedDisk(store, monkeypatch, 4 * MIB)
    assert disk.cache_pages(60) < 4.4 * MIB


def test_a_pure_cache_does_not_wait_for_a_slow_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = make(tmp_path / "store", max_bytes=512 * MIB, is_single_node=True)
    disk = TimedDisk(store, monkeypatch, MIB // 100)
    disk.cache_pages(10)
    store.sync()
    assert disk.cache_pages(60) == 60 * len(PAGE)
    store._close()


def test_the_backlog_grows_again_when_the_disk_recovers(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = TimedDisk(store, monkeypatch, MIB // 100)
    disk.cache_pages(1)
    store.protect_commits()
    assert MIB / 2 < disk.cache_pages(20) < 1.1 * MIB
    disk.bytes_per_s = 500 * MIB
    assert disk.cache_pages(130) > 5 * MIB


def test_a_high_latency_is_not_taken_for_a_low_speed(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = TimedDisk(store, monkeypatch, 500 * MIB)
    disk.latency_s = 0.6
    assert disk.cache_pages(130) > 5 * MIB


def test_the_store_itself_lets_no_write_wait_within_its_budget(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Environment, "sync", fail)
    for number in range(100):
        put(store, b"page:%d" % number, PAGE)
    assert store.is_ahead_of_disk() and not store.next_write_may_sync()


def test_a_new_block_of_ids_does_not_make_the_disk_look_fast(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = TimedDisk(store, monkeypatch, 4 * MIB)
    disk.cache_pages(10)
    store.protect_commits()
    next_id(store)
    assert disk.cache_pages(60) < 4.4 * MIB


def fail(*_: Any) -> None:
    raise OSError(errno.EIO, os.strerror(errno.EIO))


def fail_in_lmdb(*_: Any) -> None:
    error = lmdb.Error("Input/output error")
    error.code = errno.EIO
    raise error


def fail_data_file(store: Store, patch: pytest.MonkeyPatch) -> None:
    store.folder.note_failed_sync()
    patch.setattr(failed_sync, "sync_file", fail)


def fail_checkpoint_file(store: Store, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(checkpoint_file, "sync_data", fail)


def fail_state_file(store: Store, patch: pytest.MonkeyPatch) -> None:
    store.mark_clean()
    patch.setattr(folder, "sync_file", fail)


@pytest.mark.parametrize("break_disk", [fail_data_file, fail_checkpoint_file, fail_state_file])
def test_refused_writes_are_reported_and_cancel_no_backup(store: Store, break_disk: Any) -> None:
    for number in range(20):  # more than a copy buffers
        put(store, b"order:%d" % number, PAGE, kept=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(checkpoints, "BUDGET_BYTES_MAX", MIB)
        break_disk(store, patch)
        with pytest.raises(StorageError):
            for _ in range(3):
                put(store, b"page", PAGE)
        with store.copy() as pieces:
            with pytest.raises(StorageError):
                put(store, b"page", PAGE)
            with pytest.raises(StorageError):
                store._maintenance.tick()
            assert sum(map(len, pieces)) > 20 * len(PAGE)
        assert store.are_syncs_failing()
    store._maintenance.tick()
    assert not store.are_syncs_failing()


def test_a_disk_that_refuses_commits_is_reported_until_it_works(store: Store) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Store, "_commit", fail_in_lmdb)
        with pytest.raises(StorageError):
            put(store, b"page", PAGE)
    assert store.are_syncs_failing()
    store._maintenance.tick()
    assert not store.are_syncs_failing()


def test_with_commit_syncs_count_as_failing_until_a_write_succeeds(tmp_path: Path) -> None:
    store = make(tmp_path / "store", durability="commit")
    put(store, b"session", kept=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Store, "_commit", fail_in_lmdb)
        with pytest.raises(StorageError):
            put(store, b"session", kept=True)
    assert store.are_syncs_failing()
    put(store, b"session", kept=True)
    assert not store.are_syncs_failing()
    store._close()
