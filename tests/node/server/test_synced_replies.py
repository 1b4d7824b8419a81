"""A single node delays the replies to a cache that is ahead of the disk, but never fails them."""

from time import perf_counter
from typing import Any
from unittest import mock

import pytest

from django_keyspace.exceptions import StorageError
from django_keyspace.node.server.synced_replies import SyncedReplies
from django_keyspace.operations.durability import SyncRule, TrackedCall

WRITE = TrackedCall(("delete", 0, b"page"))


class Pacing:
    """One paced reply, with a store and a scheduler that the test drives."""

    def __init__(self, timeout_ms: int | None = 5000) -> None:
        self.store = mock.Mock(**{"is_ahead_of_disk.return_value": True})
        self.scheduler = mock.Mock(**{"call_soon.side_effect": lambda function: function()})
        self.replies = SyncedReplies(self.store, self.scheduler, "auto", "auto")
        self.released: list[Any] = []
        hold = self.replies.hold_for(SyncRule.CACHE, WRITE, timeout_ms, perf_counter())
        assert hold is not None
        hold(self.released.append)

    def end_sync(self, error: Exception | None = None) -> None:
        _, _, done = self.scheduler.in_thread.call_args.args
        done(error)


@pytest.mark.parametrize(("timeout_ms", "longest_ms"), [(60_000, 1000), (2000, 500), (None, 250)])
def test_the_delay_is_at_most_a_quarter_of_the_timeout_and_a_second(timeout_ms: int | None, longest_ms: int) -> None:
    pacing = Pacing(timeout_ms)
    delay_ms, end_delay, *arguments = pacing.scheduler.call_later.call_args.args
    assert 0 < delay_ms <= longest_ms and pacing.released == []
    end_delay(*arguments)
    pacing.end_sync()
    assert pacing.released == [None]


def test_the_delay_ends_once_the_disk_has_caught_up() -> None:
    pacing = Pacing()
    pacing.end_sync()
    assert pacing.released == [] and pacing.scheduler.in_thread.call_count == 2
    pacing.store.is_ahead_of_disk.return_value = False
    pacing.end_sync()
    assert pacing.released == [None]
    assert pacing.replies.hold_for(SyncRule.CACHE, WRITE, 5000, perf_counter()) is None


def test_a_failed_sync_fails_no_paced_write() -> None:
    pacing = Pacing()
    pacing.end_sync(StorageError("The disk has failed."))
    assert pacing.released == [None]


def test_the_next_sync_begins_once_the_data_is_synced_and_replies_keep_their_order() -> None:
    store = mock.Mock(**{"is_ahead_of_disk.return_value": False})
    scheduler = mock.Mock()
    scheduler.call_soon.side_effect = scheduler.call_threadsafe.side_effect = lambda call, *arguments: call(*arguments)
    replies = SyncedReplies(store, scheduler, "auto", "auto")
    released: list[tuple[str, bool]] = []

    def hold(name: str) -> None:
        replies.hold_for_sync(lambda error: released.append((name, error is None)))

    def sync_data(number: int) -> None:
        _, work, _ = scheduler.in_thread.call_args_list[number].args
        store.protect_commits.side_effect = lambda on_data_synced: on_data_synced()
        work()

    hold("first")
    hold("second")
    assert scheduler.in_thread.call_count == 1
    sync_data(0)
    hold("third")
    sync_data(1)
    (_, _, end_first), (_, _, end_second) = (call.args for call in scheduler.in_thread.call_args_list)
    end_second(None)
    assert released == []
    end_first(StorageError("The disk has failed."))
    assert released == [("first", False), ("second", True)]
    assert scheduler.in_thread.call_count == 3
