"""The writer lock: one writer at a time among all threads and processes, with a deadline.

LMDB has a writer lock of its own, which cannot time out: one frozen process (a debugger, a paused container) would hang
every writer of the host. So writers acquire this lock first: a mutex among the threads of a process, then ``flock`` on
the store's lock file. The kernel releases the lock of a process that was killed.

**Waiting.** ``flock`` cannot time out either, so it is retried: first immediately, since most commits are short, then after
short sleeps. The sleeps use ``time.sleep``, which gevent and eventlet patch, so other greenlets can run.

**Other threads.** While a thread tries or holds the file's lock, Python's switch interval is short: see
``concurrency/switch_interval.py``.

**Interrupts.** A signal handler may raise between any two steps. Every release is safe to repeat and does nothing in a thread
that does not hold the lock, so callers release in an ``except BaseException`` around the acquisition itself.

**Reentrant calls.** A signal handler, a destructor or a logging filter may write while its thread already writes. The inner
write cannot wait for the outer one, and its caller wants an answer. So it aborts the outer transaction, runs, and commits;
the outer write notices and starts over.
"""

from __future__ import annotations

import errno
import threading
import time
from collections.abc import Callable
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, Final

import lmdb

from django_keyspace._platform import LOCK_EXCLUSIVE, UNLOCK, flock, yield_processor
from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace.exceptions import LockTimeout, StorageError
from django_keyspace.store.clock import steady_s
from django_keyspace.store.concurrency import switch_interval
from django_keyspace.store.errors import advice
from django_keyspace.store.files.closed_descriptors import close_unless_reused, identity_of
from django_keyspace.store.files.file_ownership import create_file, move_up, this_user

if TYPE_CHECKING:
    from django_keyspace.store.environment.environment import Environment

_CLOSE_WAIT_S = 5.0
_YIELDS: Final = 3
"""How often to yield the processor, perhaps to the lock's holder, before the first sleep."""
_SLEEP_S_MIN: Final = 0.00001
_SLEEP_S_MAX: Final = 0.002
_SLEEP_GROWTH: Final = 1.05
"""A sleep lasts about a twentieth of the time waited so far."""
RESTARTS_MAX: Final = 5
"""After this many restarts of a write, further reentrant writes are refused instead of aborting it."""


class LockClosed(Exception):
    """The store was closed in this process while the caller waited. Reopen it, and acquire its new lock."""


class WriterLock:
    """The writer lock of one store in this process. Never shared across a fork: the child makes a new one.

    Arguments:
        path: the lock file; made if it is missing.
        on_lost: called when another part of the program has closed the file, as daemons do.

    Attributes:
        is_mine: return True if the calling thread holds the lock.
        overtaken: True if a reentrant call has aborted the outer call's transaction and unlocked the file.
        restarts: how often the write that holds the lock has started over.
        begin: return the write transaction in progress, or begin one. Call its ``cache_clear`` after the transaction
            ends. None until :meth:`bind`.
    """

    def __init__(self, path: str, on_lost: Callable[[], None] = lambda: None) -> None:
        self._path = path
        self._on_lost = on_lost
        # An RLock only because it records its owner atomically with the acquisition, so no interrupt can separate them.
        mutex: Any = threading.RLock()
        self._mutex = mutex
        self.is_mine: Callable[[], bool] = mutex._is_owned
        self.overtaken = False
        self.restarts = 0
        self.begin: Any = None
        try:
            self._file = move_up(create_file(path))
        except OSError as error:
            raise StorageError(
                f"The lock file {path} cannot be opened by {this_user()}: {error.strerror}. {advice(error.errno)}"
            ) from error
        self._identity = identity_of(self._file)
        self._closed = False

    def acquire(self, wait_s: float, restarts: int = 0) -> None:
        """Acquire the lock. The calling thread must not hold it.

        Arguments:
            wait_s: how long to wait for it at most, in seconds.
            restarts: how often the caller's write has started over.
        Raises:
            LockTimeout: the lock did not become free in time.
            LockClosed: :meth:`close` was called first.
        """
        try:
            if not self._mutex.acquire(False):
                started_s = steady_s()
                if not self._mutex.acquire(timeout=max(wait_s, 0)):
                    raise self._timeout(wait_s, "another thread of this process")
                wait_s -= steady_s() - started_s
            if self._closed:
                raise LockClosed
            self.overtaken = False
            self.restarts = restarts
            switch_interval.begin_write(self)
            try:
                flock(self._file, LOCK_EXCLUSIVE)
            except BlockingIOError:
                self._wait_for_file(wait_s)
            except OSError as error:
                # EBADF means that the program has closed the descriptor, as a daemon does.
                if error.errno != errno.EBADF:
                    raise
                # One statement, so that an interrupt cannot leave a closed lock with a descriptor.
                self._closed, self._file = True, -1
                self._on_lost()
                raise LockClosed from None
        except BaseException:
            self.release()
            raise

    def try_acquire(self) -> bool:
        """Acquire the lock if it is free. The calling thread must not hold it, and calls :meth:`release` after an exception."""
        if not self._mutex.acquire(False):
            return False
        # A new write begins, which no reentrant call has aborted or restarted yet.
        self.overtaken = False
        self.restarts = 0
        switch_interval.begin_write(self)
        try:
            flock(self._file, LOCK_EXCLUSIVE)
        except (OSError, ValueError) as error:  # held by another process, or closed: acquire() tells which
            reraise_interrupt(error)
            switch_interval.end_write(self)
            self._mutex.release()
            return False
        return True

    def release(self) -> None:
        """Release the lock; does nothing in a thread that does not hold it."""
        is_mine = self.is_mine
        if is_mine():
            if self._closed:
                self._close_file()
            else:
                flock(self._file, UNLOCK)
            switch_interval.end_write(self)  # before the next thread can acquire the mutex, and begin again
            self._mutex.release()

    def check_reentry(self) -> None:
        """Raise LockTimeout if reentrant calls have made the outer one start over too often already."""
        if self.restarts >= RESTARTS_MAX:
            raise LockTimeout(
                f"The writer lock {self._path} is held by an outer call in this thread, which reentrant writes have "
                f"already restarted {self.restarts} times. Nothing was written. Write less often from signal handlers."
            )

    def check_not_overtaken(self) -> None:
        """Raise ``lmdb.Error``, which restarts the write, if a reentrant call has released the lock."""
        if self.overtaken:
            raise lmdb.Error("A reentrant call has released the lock.")

    def enter_again(self, wait_s: float) -> None:
        """Take over the lock from an outer call of this thread, which holds it.

        :meth:`leave_again` must follow, also after an error.

        Arguments:
            wait_s: how long to wait if the outer call was still waiting for another process.
        Raises:
            LockTimeout: another process did not release the lock in time.
            LockClosed: the store was closed in this process.
        """
        if self._closed:
            raise LockClosed
        self.overtaken = True
        self.abort()
        self._wait_for_file(wait_s)
        self.overtaken = False

    def leave_again(self) -> None:
        """Undo :meth:`enter_again`. The outer call sees :attr:`overtaken` and starts over."""
        self.overtaken = True
        self.abort()
        if not self._closed:
            flock(self._file, UNLOCK)

    def resume(self, wait_s: float) -> None:
        """Lock the file again if a reentrant call has unlocked it. The calling thread holds the mutex.

        Arguments:
            wait_s: how long to wait for other processes.
        Raises:
            LockTimeout: another process did not release the lock in time.
        """
        if self.overtaken:
            self._wait_for_file(wait_s)
            self.overtaken = False

    def bind(self, environment: Environment) -> Any:
        """Attach the lock to an environment, and return :attr:`begin`."""
        begin = partial(environment.begin, None, None, True)
        semaphore = environment.semaphore
        # lru_cache stores the transaction atomically with the call. A signal handler can run between a call and the
        # assignment of its result, and must be able to find the transaction.
        self.begin = lru_cache(maxsize=None)(begin) if semaphore is None else semaphore.guard(begin)
        return self.begin

    def has_transaction(self) -> bool:
        """Return whether :meth:`abort` would have to end a transaction. The calling thread holds the lock."""
        if self.begin is None or not self.begin.cache_info().currsize:
            return False
        try:
            self.begin().id()
        except lmdb.Error:  # a commit has ended it, even one that failed
            return False
        return True

    def abort(self) -> None:
        """Abort the write transaction that :attr:`begin` has begun, if it has not ended. The calling thread holds the lock."""
        if self.begin is not None:
            if self.begin.cache_info().currsize:
                self.begin().abort()
            self.begin.cache_clear()

    def close(self) -> None:
        """Close the file once no thread holds the lock. Waiting threads get :class:`LockClosed`.

        If a thread holds the lock for too long, the file stays open. Otherwise that thread might use a recycled descriptor.
        """
        if self.is_mine():
            self._closed = True  # an outer call of this thread closes the file when it ends
            return
        try:
            if self._mutex.acquire(timeout=_CLOSE_WAIT_S) and not self._closed:
                self._closed = True
                self._close_file()
        finally:
            if self.is_mine():
                self._mutex.release()

    def close_inherited(self) -> None:
        """Close the descriptor in a forked child.

        The parent keeps the lock, and no inherited lock object is touched.
        """
        self._closed = True
        self._close_file()

    def _close_file(self) -> None:
        file, self._file = self._file, -1
        close_unless_reused(file, self._identity)

    def _wait_for_file(self, wait_s: float) -> None:
        """Lock the file, and poll while another process holds it. Succeeds if this process has already locked it.

        The first attempts only yield the processor, since most commits are short. Later ones sleep for longer and longer.
        """
        ends_s = steady_s() + wait_s
        yields = 0
        pause_s = _SLEEP_S_MIN
        while True:
            try:
                flock(self._file, LOCK_EXCLUSIVE)
                return
            except BlockingIOError:
                pass
            if yields < _YIELDS:
                yields += 1
                yield_processor()
                continue
            left_s = ends_s - steady_s()
            if left_s <= 0:
                raise self._timeout(wait_s, "another process")
            # A short interval during the sleep would only slow down the other threads, perhaps for seconds.
            switch_interval.end_write(self)
            time.sleep(min(pause_s, left_s))
            switch_interval.begin_write(self)
            pause_s = min(pause_s * _SLEEP_GROWTH, _SLEEP_S_MAX)

    def _timeout(self, wait_s: float, holder: str) -> LockTimeout:
        return LockTimeout(
            f"The writer lock {self._path} was held by {holder} for longer than the timeout of {max(wait_s, 0):.3g} s. "
            "Nothing was written. Look for a paused process, or a very long write."
        )
