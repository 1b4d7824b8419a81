"""Keeps read transactions open between the reads of a query, and ends them before they cost too much.

LMDB reuses no page that was freed after its oldest reader began. So each commit, of any process, lengthens the file while
a state is held. A state therefore ends

- when its query says so, or has not read for :data:`IDLE_S`;
- when the file grows beyond its bound;
- before the process forks, remaps the file or closes it.

A query whose state has ended starts again. A thread checks the first two rules, since the query may be busy with the site's
code, or its client may be gone.
"""

import contextlib
import threading
from collections.abc import Callable
from typing import Any, Final

import lmdb

from django_keyspace.store.clock import steady_s
from django_keyspace.store.concurrency.background_thread import BackgroundThread

STATES_MAX: Final = 256
"""Each takes a slot in the reader table, which all processes share."""
IDLE_S = 5.0
_GROWTH_BYTES_PER_S: Final = 2**30
"""Writers hardly lengthen a file faster. The checks are so frequent that they would not pass the bound unnoticed."""
_CHECK_S_MIN: Final = 0.002
_CHECK_S_MAX: Final = 0.25
_HEADROOM_BYTES_MIN: Final = 4 * 2**20


class HeldState:
    """One read transaction, which one thread at a time may use.

    Attributes:
        revision: that of the last write which it includes.
        now_ms: the log time by which its records expire.
        file_bytes: the size of the file when it began.
        used_s: when a read last began or ended, by the steady clock.
    """

    def __init__(self, txn: Any, revision: int, now_ms: int, file_bytes: int) -> None:
        self.revision = revision
        self.now_ms = now_ms
        self.file_bytes = file_bytes
        self.used_s = steady_s()
        self._txn = txn
        self._lock = threading.Lock()
        self._has_ended = False

    def read(self, read: Callable[[Any], Any]) -> tuple[bool, Any]:
        """Call a function with the transaction. Returns True and its result, or False and None if the state has ended.

        A retry can arrive while a node's thread still runs the first attempt. It does not wait for that, since it would
        block the event loop, and finds the state ended instead.
        """
        if not self._lock.acquire(False):
            return False, None
        try:
            if self._has_ended:
                return False, None
            self.used_s = steady_s()
            return True, read(self._txn)
        finally:
            self.used_s = steady_s()
            self._lock.release()
            if self._has_ended:
                self.end()

    def end(self) -> None:
        """End the transaction. If a read is running, that read does so when it has finished. Safe to repeat."""
        self._has_ended = True
        if not self._lock.acquire(False):
            return
        try:
            txn, self._txn = self._txn, None
            if txn is not None:
                txn.abort()
        finally:
            self._lock.release()

    def abandon(self) -> None:
        """Drop the transaction in a forked child. Aborting it there would free the parent's slot in the reader table."""
        self._has_ended = True
        self._txn = None


class HeldStates(BackgroundThread):
    """The states of one open environment, by name.

    Arguments:
        begin: begins a read transaction.
        revision_of: returns the revision that a transaction sees.
        file_size: returns the size of the data file in bytes.
        limit_bytes: the limit on the store's data.

    Attributes:
        limit_bytes: returns that limit. A store replaces the function, since a small disk lowers its limit.
    """

    def __init__(
        self,
        begin: Callable[[], Any],
        revision_of: Callable[[Any], int],
        file_size: Callable[[], int],
        limit_bytes: int,
    ) -> None:
        super().__init__("keyspace-states")
        self.limit_bytes: Callable[[], int] = lambda: limit_bytes
        self._begin = begin
        self._revision_of = revision_of
        self._file_size = file_size
        self._states: dict[bytes, HeldState] = {}
        self._is_waiting_for_states = False

    def __len__(self) -> int:
        return len(self._states)

    def get(self, name: bytes) -> HeldState | None:
        """Return the state of this name, unless it has ended."""
        return self._states.get(name)

    def begin(self, name: bytes, now_ms: int) -> HeldState | None:
        """Hold the store's latest state under a name. Returns None if there are too many. The caller is inside the gate."""
        self.end(name)  # an earlier attempt may have begun it on a node that was not up to date
        if len(self._states) >= STATES_MAX:
            return None
        file_bytes = self._measure_file() or 0
        txn = self._begin()
        state = self._states[name] = HeldState(txn, self._revision_of(txn), now_ms, file_bytes)
        if not self.is_running:
            self.start()
        elif self._is_waiting_for_states:
            self.wake()
        return state

    def end(self, name: bytes) -> None:
        """End the state of this name, if there is one."""
        state = self._states.pop(name, None)
        if state is not None:
            state.end()

    def end_all(self) -> None:
        """End all states, and the thread. The caller has shut the gate, so no state can begin."""
        for name in list(self._states):
            self.end(name)
        self.stop()

    def after_fork(self) -> None:
        """Drop the states in a forked child, which has inherited them if Python's hooks did not run."""
        for state in self._states.values():
            state.abandon()
        self._states.clear()

    def work(self) -> None:
        """End the states that are idle or make the file too large, until there has been none for a while."""
        while not self.is_stopping:
            self.sleep(self._end_costly_states())
            # Set before the test, so that a state which begins in between wakes the thread.
            self._is_waiting_for_states = True
            if not self._states and not self.is_stopping and not self.sleep(IDLE_S):
                return
            self._is_waiting_for_states = False

    def is_needed(self) -> bool:
        """Return True if a state began while the thread was exiting."""
        return bool(self._states)

    def _end_costly_states(self) -> float:
        """End the states that have to go, and return the seconds until the next check."""
        limit_bytes = self.limit_bytes()
        bound_bytes = limit_bytes + max(limit_bytes // 4, _HEADROOM_BYTES_MIN)
        file_bytes = self._measure_file()
        now_s = steady_s()
        for name, state in self._states.copy().items():
            # A file never shrinks. One that was beyond the bound already has free pages, and writers may use those up.
            has_outgrown = file_bytes is None or file_bytes > max(bound_bytes, state.file_bytes)
            if has_outgrown or now_s - state.used_s >= IDLE_S:
                self.end(name)
        room_s = (bound_bytes - (file_bytes or 0)) / _GROWTH_BYTES_PER_S
        return min(max(room_s, _CHECK_S_MIN), _CHECK_S_MAX)

    def _measure_file(self) -> int | None:
        """Return the size of the data file, or None if it has been deleted."""
        with contextlib.suppress(OSError, lmdb.Error):
            return self._file_size()
        return None
