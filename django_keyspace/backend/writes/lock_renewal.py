"""Renews the leases of locks that have no timeout, so that they last for as long as their holder does.

Threads do this, since the holder or its event loop may be blocked. One thread watches all leases, and ends when there are none.
"""

import contextlib
import os
import threading
from collections.abc import Callable
from typing import Final
from weakref import ref

from django_keyspace._platform import steady_s
from django_keyspace._platform.threads import DaemonThread
from django_keyspace.exceptions import KeyspaceError

_RENEWALS_PER_LEASE: Final = 3
"""Leaves two thirds of a lease for retries, which is enough for a failover."""
_TICK_S: Final = 0.5


class Renewal:
    """Renews one lease until :meth:`stop` is called, the lease is lost, or its holder drops this object.

    Arguments:
        renew: extends the lease, and returns whether it is still held.
        lease_s: how long the lease lasts after each renewal.
    """

    def __init__(self, renew: Callable[[], bool], lease_s: float) -> None:
        self._renew = renew
        self._interval_s = lease_s / _RENEWALS_PER_LEASE
        self._due_s = steady_s() + self._interval_s
        self._sender_pid: int | None = None
        self._is_stopped = False
        self._watcher = _watcher_of_this_process()
        self._watcher.add(self)

    @property
    def is_sending(self) -> bool:
        """Whether a renewal may be on its way to the store. After :meth:`stop`, False means that none will follow."""
        return self._sender_pid == os.getpid()

    def stop(self) -> None:
        """Let the lease expire."""
        self._is_stopped = True
        self._watcher.discard(self)

    def send_if_due(self) -> None:
        """Start a renewal if it is time. It gets its own thread, so that a slow store does not delay the locks of others."""
        if self.is_sending or steady_s() < self._due_s:
            return
        self._sender_pid = os.getpid()
        try:
            DaemonThread(target=self._send, name="keyspace-lock-renewal").start()
        except RuntimeError:  # the process has no thread to spare, so the next tick tries again
            self._sender_pid = None

    def _send(self) -> None:
        began_s = steady_s()
        try:
            # After an error the renewal stays due. If the lease runs out meanwhile, its release raises LockLost.
            with contextlib.suppress(KeyspaceError):
                if self._is_stopped or not self._renew():
                    self.stop()
                self._due_s = began_s + self._interval_s
        finally:
            self._sender_pid = None


class _Watcher:
    """The renewals of this process, and the thread that sends those that are due."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._renewals: set[ref[Renewal]] = set()
        self._mutex = threading.RLock()  # a signal handler may acquire a lock, too
        self._is_running = False

    def add(self, renewal: Renewal) -> None:
        with self._mutex:
            self._renewals.add(ref(renewal, self._renewals.discard))
            if not self._is_running:
                DaemonThread(target=self._watch, name="keyspace-locks").start()
                self._is_running = True

    def discard(self, renewal: Renewal) -> None:
        self._renewals.discard(ref(renewal))

    def _watch(self) -> None:
        never_set = threading.Event()  # tests often replace time.sleep
        while True:
            never_set.wait(_TICK_S)
            if self._pid != os.getpid():  # a greenlet survives a fork, but a child must not renew its parent's locks
                return
            with self._mutex:
                if not self._renewals:
                    self._is_running = False
                    return
            self._send_due()

    def _send_due(self) -> None:
        # A method of its own, so that the thread holds no renewal while it waits.
        for reference in self._renewals.copy():
            if renewal := reference():
                renewal.send_if_due()


_watchers: Final[dict[int, _Watcher]] = {}


def _watcher_of_this_process() -> _Watcher:
    """A forked child gets its own, since it lacks the parent's thread. uWSGI forks without calling Python's hooks."""
    pid = os.getpid()
    return _watchers.get(pid) or _watchers.setdefault(pid, _Watcher())
