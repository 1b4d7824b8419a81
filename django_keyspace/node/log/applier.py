"""Applies committed entries to the store, in order, and returns their results."""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from django_keyspace.node.io.clock import NodeClock
from django_keyspace.node.io.disk import is_full_disk
from django_keyspace.node.io.interfaces import Scheduler
from django_keyspace.node.raft import Entry
from django_keyspace.node.settings.runtime_settings import RuntimeSettings
from django_keyspace.node.state.entries import LoggedCalls, logged_calls
from django_keyspace.operations import Call, may_take_long

THREAD = "applier"
RETRY_MS = 500
LATER_MS = 5
"""The longest delay for entries that no request is waiting for. They are then applied in one transaction."""
LARGE_BYTES = 256 * 1024
"""An entry of this size is applied without delay: it is worth a transaction, and is still in the CPU cache."""
PAUSES_MAX = 20
"""How many times a transaction waits ``LATER_MS`` for a snapshot. After that, a larger file is the lesser harm."""
SLOW_MS = 20
"""A group that takes this long is too slow for the loop's thread."""
GROUP_ENTRIES_MAX = 256
GROUP_BYTES_MAX = 4 * 1024 * 1024
SMALL_GROUP_BYTES_MAX = 1024 * 1024
"""Limits a group of small entries. A follower that waited for a snapshot before each of them would fall ever further behind."""

type Applied = Callable[[Sequence[Entry], list[list[Any]]], None]


class Applies(Protocol):
    """The state machine's interface for the applier."""

    def apply(self, entries: Sequence[LoggedCalls]) -> list[list[Any]]:
        """Apply consecutive entries in one transaction. Returns the results of each entry that it had room for."""

    def outruns_copy(self) -> bool:
        """Return whether the next entries should wait for a snapshot in progress."""


class Applier:
    """The queue of committed entries that wait for the state machine.

    A *group* is a run of entries that are applied in one transaction. A small group is applied on the loop's thread,
    which saves two thread switches. A backlog, and whatever follows a slow group, goes to another thread, so that the
    node keeps acknowledging entries and heartbeats.

    Arguments:
        machine: the state machine.
        scheduler: the node's loop and threads.
        clock: times each group.
        settings: limit the size of a group that is applied on the loop's thread.
        applied: called on the loop's thread with each applied group of entries and their results.
        failed: called with a fatal error, to stop the node.
        full: called with True when the disk has no room to apply entries, and with False when it has room again.
    """

    def __init__(
        self,
        machine: Applies,
        scheduler: Scheduler,
        clock: NodeClock,
        settings: RuntimeSettings,
        applied: Applied,
        failed: Callable[[BaseException], None],
        full: Callable[[bool], None],
    ) -> None:
        self._machine = machine
        self._scheduler = scheduler
        self._loop_bytes_max = settings.apply_here_bytes_max
        self._clock = clock
        self._last_group_was_slow = False
        self._on_applied = applied
        self._on_failure = failed
        self._on_full = full
        self._queue: deque[Entry] = deque()
        # Set while another thread is applying a group, and during a wait for a snapshot or for disk space.
        self._is_busy = False
        self._was_full = False
        self._is_timer_set = False
        # The number of calls of drop(), and how often the next group has already waited for a snapshot's copy.
        self._drop_count = self._consecutive_pauses = 0

    @property
    def is_idle(self) -> bool:
        """Whether no entry is queued or being applied."""
        return not self._is_busy and not self._queue

    @property
    def is_busy(self) -> bool:
        """Whether another thread is applying entries, or entries wait for a snapshot or for room on the disk."""
        return self._is_busy

    def put(self, entries: Sequence[Entry], *, at_once: bool = True) -> None:
        """Queue committed entries, and apply them now or soon.

        Arguments:
            entries: the next entries of the log.
            at_once: False to let more urgent work go first. The entries are then applied soon, together with later
                ones.
        """
        self._queue.extend(entries)
        is_group_full = len(self._queue) >= GROUP_ENTRIES_MAX
        if at_once or is_group_full or entries[-1].size_bytes >= LARGE_BYTES:
            self.hurry()
        elif not self._is_timer_set:
            self._is_timer_set = True
            self._scheduler.call_later(LATER_MS, self._apply_delayed)

    def hurry(self) -> None:
        """Apply the queued entries now, unless the applier is busy."""
        if not self._is_busy:
            self._apply_queued()

    def _apply_delayed(self) -> None:
        self._is_timer_set = False
        self.hurry()

    def drop(self) -> None:
        """Drop the queued entries, which a snapshot replaces. A group that is being applied still finishes."""
        self._queue.clear()
        self._drop_count += 1

    def _apply_queued(self) -> None:
        """Apply the queued entries group by group, until none is left or the applier has to wait.

        While it waits for a timer or for the other thread, ``_is_busy`` is set. Their callbacks call this method again.
        """
        while self._queue and not self._is_busy:
            if self._consecutive_pauses < PAUSES_MAX and self._machine.outruns_copy():
                # A snapshot is being copied, and writing faster than that would enlarge the store's file.
                self._is_busy = True
                self._consecutive_pauses = self._consecutive_pauses + 1
                self._scheduler.call_later(LATER_MS, self._retry)
                return
            self._consecutive_pauses = 0
            group, size_bytes = self._take_group()
            # A large group, a backlog or another slow group would block the loop for too long.
            if size_bytes > self._loop_bytes_max or self._queue or self._last_group_was_slow:
                self._apply_in_thread(group)
                return
            try:
                decoded_entries = list(map(logged_calls, group))
            except Exception as error:
                self._on_failure(error)
                return
            if _may_take_long(decoded_entries):
                self._apply_in_thread(group)  # so that heartbeats continue
                return
            try:
                results = self._apply(decoded_entries)
            except Exception as error:
                self._retry_or_fail(group, error)
                return
            self._finish_group(group, results)
            del results  # free them before the next group's results are built

    def _take_group(self) -> tuple[list[Entry], int]:
        """Remove the next group from the queue, and return its entries and their size in bytes.

        The group has at least one entry, however large. An entry is *small* if the loop's thread may apply it.
        """
        queue = self._queue
        group = [queue.popleft()]
        size_bytes = group[0].size_bytes
        is_small = size_bytes <= self._loop_bytes_max
        bytes_max = SMALL_GROUP_BYTES_MAX if is_small else GROUP_BYTES_MAX
        while queue and len(group) < GROUP_ENTRIES_MAX:
            next_bytes = queue[0].size_bytes
            if size_bytes + next_bytes > bytes_max:
                break
            # Small entries never wait for a later large one.
            if is_small and next_bytes > self._loop_bytes_max:
                break
            group.append(queue.popleft())
            size_bytes += next_bytes
        return group, size_bytes

    def _apply(self, entries: Sequence[LoggedCalls]) -> list[list[Any]]:
        began_ms = self._clock.monotonic_ms()
        results = self._machine.apply(entries)
        self._last_group_was_slow = self._clock.monotonic_ms() - began_ms >= SLOW_MS
        return results

    def _apply_in_thread(self, group: list[Entry]) -> None:
        """Apply a group on the applier's thread, and then continue with the queue.

        If :meth:`drop` is called meanwhile, the group is obsolete: it is neither reported as applied nor retried.
        """
        self._is_busy = True
        drop_count = self._drop_count

        def done(results: list[list[Any]] | Exception) -> None:
            self._is_busy = False
            if isinstance(results, Exception):
                # Even for an obsolete group, the error counts: it stops the node, or reports a full disk.
                self._retry_or_fail(group if drop_count == self._drop_count else [], results)
                return
            if drop_count == self._drop_count:
                self._finish_group(group, results)
            self._apply_queued()

        self._scheduler.in_thread(THREAD, lambda: self._apply([logged_calls(entry) for entry in group]), done)

    def _finish_group(self, group: Sequence[Entry], results: list[list[Any]]) -> None:
        if self._was_full:
            self._was_full = False
            self._on_full(False)
        if len(results) < len(group):  # the transaction ended early, for example for lack of room
            self._queue.extendleft(reversed(group[len(results) :]))
            group = group[: len(results)]
        self._on_applied(group, results)

    def _retry_or_fail(self, group: list[Entry], error: Exception) -> None:
        """Retry on a full disk until there is room. Any other error stops the node: no entry may be skipped."""
        if not is_full_disk(error):
            self._on_failure(error)
            return
        self._queue.extendleft(reversed(group))
        self._is_busy = True
        if not self._was_full:
            self._was_full = True
            self._on_full(True)
        self._scheduler.call_later(RETRY_MS, self._retry)

    def _retry(self) -> None:
        self._is_busy = False
        self._apply_queued()


def _may_take_long(entries: Sequence[LoggedCalls]) -> bool:
    calls: list[Call] = []
    for entry in entries:
        calls += entry.calls
    return any(map(may_take_long, calls))
