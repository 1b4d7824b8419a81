"""Holds back LMDB transactions while the process forks or the map grows.

LMDB demands that no transaction lives in the process while its map is resized, and an environment must not be used on both
sides of a fork. Whoever needs that quiet *shuts* the gate: new transactions wait in front of it, running ones end.

The hot path pays two dictionary operations and one look at a flag. A transaction first announces itself and then looks at
the flag; the one who shuts first sets the flag and then looks for announcements. One of the two always sees the other.

The thread that has shut the gate passes it: what a signal handler or a destructor does there is over before that thread goes on.
"""

from __future__ import annotations

import _thread
import sys
import threading
import time
from threading import get_ident
from typing import Any, Final

from django_keyspace.store.clock import steady_s

_POLL_S: Final = 0.0005
_DOUBT_S: Final = 0.25
"""A transaction that lasts longer may be an announcement without one: see :meth:`TransactionGate._forget_interrupted`."""
_PACKAGE: Final = __name__.partition(".")[0] + "."


class TransactionGate:
    """Attributes:
    active: what each thread that is inside is doing, by thread id. Fast paths add and remove their own entry.
    is_shut: whether new transactions must wait in :meth:`enter`.
    """

    def __init__(self) -> None:
        self.active: dict[int, str] = {}
        self.is_shut = False
        self._shutter: Any = threading.RLock()

    def enter(self, what: str) -> str | None:
        """Announce this thread's transaction; waits while the gate is shut.

        Returns:
            For :meth:`leave`: what the thread was doing inside already, if this call came in the middle of another.
        """
        ident = get_ident()
        outer = self.active.get(ident)
        while True:
            self.active[ident] = what
            if not self.is_shut or outer is not None or self._shutter._is_owned():
                return outer
            self.active.pop(ident, None)
            while self.is_shut:  # no event: what waits for one must not be called again by a signal handler
                time.sleep(_POLL_S)

    def leave(self, outer: str | None = None) -> None:
        """End what :meth:`enter` began. May be repeated.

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
            caller: id of another thread that need not be quiet, since it waits for this one.
        Returns:
            What is still running after that time, by thread id; empty means quiet. The gate is shut in either case, and
            :meth:`open` must follow.
        """
        self._shutter.acquire()
        self.is_shut = True
        ident, started_s = get_ident(), steady_s()
        while True:
            running = {thread: what for thread, what in list(self.active.items()) if thread not in (ident, caller)}
            waited_s = steady_s() - started_s
            if not running or waited_s >= wait_s:
                return running
            if waited_s >= _DOUBT_S:
                self._forget_interrupted(running)
            # Transactions last microseconds. Signalling their end would put a condition variable into each of them.
            time.sleep(_POLL_S)

    def open(self) -> None:
        """Let transactions pass again. Does nothing in a thread that has not shut the gate, so it may be repeated."""
        if self._shutter._is_owned():
            self.is_shut = False
            self._shutter.release()

    def _forget_interrupted(self, running: dict[int, str]) -> None:
        """Remove announcements whose threads are elsewhere: a signal handler's exception kept them from doing it."""
        frames = sys._current_frames()
        for thread, what in running.items():
            frame = frames.get(thread)
            if frame is None and get_ident is not _thread.get_ident:
                continue  # a greenlet, whose stack is not known
            while frame is not None and not frame.f_globals.get("__name__", "").startswith(_PACKAGE):
                frame = frame.f_back
            if frame is None and self.active.get(thread) == what:
                self.active.pop(thread, None)
