"""Blocks new LMDB transactions while the process forks or the map grows.

LMDB allows no open transaction in the process while its map is resized, and an environment must not be used on both sides of
a fork. The thread that resizes or forks *shuts* the gate: new transactions wait, and running ones finish.

The fast path costs two dictionary operations and one flag check. A transaction registers itself and then checks the flag. The
shutting thread sets the flag and then checks for registrations. So at least one of the two sees the other.

The shutting thread itself may pass, because a signal handler or destructor in it finishes before the thread continues.
"""

import _thread
import sys
import threading
import time
from threading import get_ident
from typing import Any, Final

from django_keyspace.store.clock import steady_s

_POLL_S: Final = 0.0005
_STALE_AFTER_S: Final = 0.25
"""An older registration may be a leftover of an interrupted thread: see :meth:`TransactionGate._forget_interrupted`."""
_PACKAGE: Final = __name__.partition(".")[0] + "."


class TransactionGate:
    """Tracks this process's transactions, and can block new ones.

    Attributes:
        active: a description of each running transaction, by thread id. Fast paths add and remove their own entry.
        is_shut: whether new transactions must wait in :meth:`enter`.
    """

    def __init__(self) -> None:
        self.active: dict[int, str] = {}
        self.is_shut = False
        self._shutting_lock: Any = threading.RLock()

    def enter(self, what: str) -> str | None:
        """Register this thread's transaction. Waits while the gate is shut.

        Returns:
            The argument for :meth:`leave`: the outer transaction's description if this call is reentrant, otherwise None.
        """
        ident = get_ident()
        outer = self.active.get(ident)
        while True:
            self.active[ident] = what
            if not self.is_shut or outer is not None or self._shutting_lock._is_owned():
                return outer
            self.active.pop(ident, None)
            while self.is_shut:  # not an Event, whose wait() must not be reentered by a signal handler
                time.sleep(_POLL_S)

    def leave(self, outer: str | None = None) -> None:
        """Undo :meth:`enter`. Safe to repeat.

        Arguments:
            outer: what :meth:`enter` returned.
        """
        if outer is None:
            self.active.pop(get_ident(), None)
        else:
            self.active[get_ident()] = outer

    def shut(self, wait_s: float, caller: int | None = None) -> dict[int, str]:
        """Stop new transactions and wait for the running ones of other threads.

        Arguments:
            wait_s: how long to wait, in seconds.
            caller: id of a thread to ignore, because it is waiting for this one.
        Returns:
            The transactions that are still running after that time, by thread id. The gate is shut either way, and
            :meth:`open` must follow.
        """
        self._shutting_lock.acquire()
        self.is_shut = True
        ident = get_ident()
        started_s = steady_s()
        while True:
            running = {thread: what for thread, what in list(self.active.items()) if thread not in (ident, caller)}
            waited_s = steady_s() - started_s
            if not running or waited_s >= wait_s:
                return running
            if waited_s >= _STALE_AFTER_S:
                self._forget_interrupted(running)
            # Transactions last microseconds. Polling saves each of them the cost of a condition variable.
            time.sleep(_POLL_S)

    def open(self) -> None:
        """Let transactions pass again. Does nothing in a thread that has not shut the gate, so it may be repeated."""
        if self._shutting_lock._is_owned():
            self.is_shut = False
            self._shutting_lock.release()

    def _forget_interrupted(self, running: dict[int, str]) -> None:
        """Remove registrations that threads left behind because a signal handler raised.

        A registration is stale if its thread has ended, or has no function of this package on its stack.
        """
        frames = sys._current_frames()
        for thread, what in running.items():
            frame = frames.get(thread)
            if frame is None and get_ident is not _thread.get_ident:
                continue  # a greenlet, whose stack is not known
            while frame is not None and not frame.f_globals.get("__name__", "").startswith(_PACKAGE):
                frame = frame.f_back
            if frame is None and self.active.get(thread) == what:
                self.active.pop(thread, None)
