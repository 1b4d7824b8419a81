"""Frees LMDB's own writer lock on macOS after its holder was killed.

There, that lock is a POSIX semaphore, which the kernel does not release. The store's writer lock cannot prove that the holder is
dead: an overtaken call begins a transaction without it, and its file can be deleted. So every write transaction also locks a
byte of ``lock.mdb``, the file that names the semaphore. See ``_platform/semaphores.py``.

LMDB has a second semaphore, which a reader holds for a microsecond while it claims a slot. That one is not guarded: every read
would have to take the guard, and a paused reader would then block the others.
"""

import string
import struct
import time
from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final

import lmdb

from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace.exceptions import LockTimeout
from django_keyspace.store.clock import steady_s

_HEADER: Final = struct.Struct("@IINIQ")
"""The start of ``lock.mdb`` in LMDB 1.0: magic, format, last transaction, number of slots, id of the semaphores."""
HEADER_BYTES: Final = _HEADER.size
_SEMAPHORE_LOCK_TYPES: Final = (4, 5)
_BASE_85: Final = (string.digits + string.ascii_uppercase + string.ascii_lowercase + "!#$%&()*+-;<=>?@^_`{|}~").encode()
_PREFIX: Final = b"/MDBw"
_PAUSE_S: Final = 0.001


def semaphore_name(header: bytes) -> bytes | None:
    """Return the name of the writers' semaphore, given the start of ``lock.mdb``. None if LMDB locks in another way."""
    _, lock_format, _, _, number = _HEADER.unpack_from(header.ljust(_HEADER.size, b"\0"))
    if (lock_format >> 12 & 0x7FFF) // 270 not in _SEMAPHORE_LOCK_TYPES:  # see MDB_lock_desc in LMDB's source
        return None
    name = bytearray(_PREFIX)
    while number:
        number, digit = divmod(number, 85)
        name.append(_BASE_85[digit])
    return bytes(name)


class WriterSemaphore:
    """The writers' semaphore of an open environment. Callers hold the store's writer lock.

    Arguments:
        name: from :func:`semaphore_name`.
        descriptor, position: ``lock.mdb``, and the byte that guards the semaphore.
        has_strangers: return True if a process that ignores the guard has the store open.
        path: the store's folder, for messages.
        wait_s: how long to wait for a living holder.
    Raises:
        OSError: it cannot be opened.
    """

    def __init__(
        self, name: bytes, descriptor: int, position: int, has_strangers: Callable[[], bool], path: str, wait_s: float
    ) -> None:
        from django_keyspace._platform.semaphores import GuardedSemaphore

        self._semaphore = GuardedSemaphore(name, descriptor, position)
        self._has_strangers = has_strangers
        self._path = path
        self._wait_s = wait_s
        self._acquire = self._semaphore.when_free(lambda: None)
        self._is_acquired = False
        self.close = self._semaphore.close

    def acquire(self) -> None:
        """Let this process begin write transactions until :meth:`release`, which must follow even after an error.

        Raises:
            LockTimeout: another process is writing.
        """
        self._wait_for(self._acquire)
        self._is_acquired = True

    def release(self) -> None:
        """Undo :meth:`acquire`."""
        self._is_acquired = False
        self._unlock()

    def guard(self, begin: Callable[[], Any]) -> Callable[[], Any]:
        """Return a replacement for the ``lru_cache`` of ``begin`` in ``WriterLock.bind``.

        It remembers its transaction likewise, but also keeps the guard locked from its first call until its ``cache_clear``.
        """
        cached = lru_cache(maxsize=None)(self._semaphore.when_free(begin))

        def guarded() -> Any:
            # Between acquire() and release(), an outer call begins write transactions of its own.
            if self._is_acquired:
                raise lmdb.Error("An outer call of this thread has a write transaction.")
            try:
                return self._wait_for(cached)
            except BaseException:
                # If the transaction has begun despite the exception, the guard stays locked until cache_clear.
                if not cached.cache_info().currsize:
                    self._unlock()
                raise

        def clear() -> None:
            self._unlock()  # first: after an interrupt, the caller still finds the transaction, and calls again
            cached.cache_clear()

        vars(guarded).update(cache_info=cached.cache_info, cache_clear=clear)
        return guarded

    def _wait_for[T](self, call: Callable[[], T]) -> T:
        """Retry a function from ``when_free`` until the guard and the semaphore are free.

        That function raises BlockingIOError or PermissionError while another process has the guard. It raises KeyError if it has
        the guard, but the semaphore is taken. Its holder is then dead, unless it may be a program that ignores the guard.
        """
        ends_s = steady_s() + self._wait_s
        while True:
            try:
                try:
                    return call()
                except KeyError as error:
                    reraise_interrupt(error)
                if not self._has_strangers():
                    self._semaphore.reset()
                    return call()
            except (BlockingIOError, PermissionError, KeyError) as error:
                reraise_interrupt(error)
            except ValueError as error:
                reraise_interrupt(error)
                raise lmdb.Error("The store was closed by a reentrant call.") from error
            if steady_s() > ends_s:
                raise LockTimeout(
                    f"LMDB's writer lock on {self._path} was not released within the timeout of {self._wait_s:.3g} s. Nothing "
                    "was written. Look for a paused process, or for another program that has the store open."
                )
            time.sleep(_PAUSE_S)

    def _unlock(self) -> None:
        if not self._is_acquired:
            try:
                self._semaphore.unlock()
            except OSError as error:  # a daemon has closed the descriptor, which has unlocked the guard
                reraise_interrupt(error)
