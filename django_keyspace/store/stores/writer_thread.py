"""The writer thread of a store: group commits for callers that must not block.

An event loop submits its operations without waiting. All that arrive during one commit go into the next transaction, so a
hundred tasks that each set a key cost one commit.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable, Iterator, Sequence
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Any, Final

from django_keyspace.exceptions import KeyspaceError, StorageError
from django_keyspace.operations import Call, expands, may_take_long
from django_keyspace.store.concurrency.background_thread import BackgroundThread
from django_keyspace.store.writes.capacity import incoming_bytes

if TYPE_CHECKING:
    from django_keyspace.store.stores.standalone import Store

logger = logging.getLogger("django_keyspace.store")

type Done = Callable[[list[Any]], None]
"""Receives the result or the error of each operation. Called in the writer thread."""

GROUP_CALLS_MAX: Final = 1000
"""A group is closed once it has at least this many operations."""

GROUP_BYTES_MAX: Final = 8 * 2**20
"""A group is closed once it has at least this many bytes."""

type _Submission = tuple[Sequence[Call], Done]


class WriterThread(BackgroundThread):
    """The writer thread of one store in one process; started by its first use.

    Arguments:
        store: the store to write to.
    """

    def __init__(self, store: Store) -> None:
        super().__init__("keyspace-writer")
        self._store = store
        self._queue: SimpleQueue[_Submission | None] = SimpleQueue()

    def submit(self, calls: Sequence[Call], done: Done) -> None:
        """Queue operations. If no thread can be started, they run before this returns."""
        self._queue.put((calls, done))
        if not self.start():
            self._commit_queued()

    def is_needed(self) -> bool:
        """Return True if operations are queued."""
        return not self._queue.empty()

    def stop(self) -> None:
        """Finish what is queued and end the thread. The next submission starts it again."""
        while self.is_needed() and not self.is_running:
            if not self.start():
                self._commit_queued()
            time.sleep(0.0001)  # wait until the thread has started
        super().stop()

    def wake(self) -> None:
        """Wake the thread so that it checks :attr:`is_stopping`."""
        self._queue.put(None)

    def work(self) -> None:
        """Commit what is queued, in groups."""
        while not self.is_stopping or not self._queue.empty():
            first = self._queue.get()
            if first is not None:
                self._commit(self._gather(first))

    def _commit_queued(self) -> None:
        """Commit what is queued, on this thread."""
        with contextlib.suppress(Empty):
            while True:
                first = self._queue.get_nowait()
                if first is not None:
                    self._commit(self._gather(first))

    def _gather(self, first: _Submission) -> list[_Submission]:
        """Return ``first`` and queued submissions, up to the limits of a group. Each is ``(calls, done)``."""
        group = [first]
        first_calls = first[0]
        call_count = len(first_calls)
        size_bytes = sum(map(incoming_bytes, first_calls))
        # A group larger than the store would never fit, even if each of its operations does.
        group_bytes_max = min(GROUP_BYTES_MAX, self._store.options.max_bytes >> 5)
        while call_count < GROUP_CALLS_MAX and size_bytes < group_bytes_max and not self._queue.empty():
            submission = self._queue.get()
            # None is no submission: wake() has queued it.
            if submission is None:
                break
            group.append(submission)
            call_count += len(submission[0])
            size_bytes += sum(map(incoming_bytes, submission[0]))
        return group

    def _commit(self, group: list[_Submission]) -> None:
        """Apply a group's operations, and give each submission's callback its own results."""
        calls = [call for submission, _ in group for call in submission]
        results = [result for part in _split_into_transactions(calls) for result in self._write(part)]
        position = 0
        for submission, done in group:
            done(results[position : position + len(submission)])
            position += len(submission)

    def _write(self, calls: Sequence[Call]) -> list[Any]:
        try:
            return self._store.write_many(calls)
        except KeyspaceError as error:
            return [error] * len(calls)
        except Exception as error:
            logger.exception("A group of %d writes failed unexpectedly; none of them was applied.", len(calls))
            failure = StorageError(f"The write failed unexpectedly and was not applied: {error!r}. Please report this.")
            return [failure] * len(calls)


def _split_into_transactions(calls: Sequence[Call]) -> Iterator[Sequence[Call]]:
    """Split a group so that a call which combines collections is alone. If it does not fit, the others still may."""
    start = 0
    for index, call in enumerate(calls):
        if expands(call) and may_take_long(call):
            yield from filter(None, (calls[start:index], [call]))
            start = index + 1
    if start < len(calls):
        yield calls[start:]
