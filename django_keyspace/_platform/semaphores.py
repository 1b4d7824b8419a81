"""A named POSIX semaphore that serves as a mutex, guarded by a lock that ends with its process.

A semaphore does not know its holder, and stays taken if that process is killed. So each process first locks a byte of a file.
A process that has locked the byte and finds the semaphore taken knows that the holder is dead.

A signal handler that ran between the steps could unlock the byte. So they are chained in C, where Python runs no handlers.
"""

import ctypes
import fcntl
import os
from collections.abc import Callable, Iterator
from functools import partial
from itertools import repeat, starmap
from operator import itemgetter
from typing import Any, Final

_FAILED: Final = (None, ctypes.c_void_p(-1).value)
"""``SEM_FAILED`` on Linux and on macOS."""
_library: Final = ctypes.PyDLL(None, use_errno=True)


def _function(name: str, result: Any, *arguments: Any) -> Any:
    function = _library[name]
    function.restype = result
    function.argtypes = arguments
    return function


_open: Final = _function("sem_open", ctypes.c_void_p, ctypes.c_char_p, ctypes.c_int)
_close: Final = _function("sem_close", ctypes.c_int, ctypes.c_void_p)
_post: Final = _function("sem_post", ctypes.c_int, ctypes.c_void_p)
_try_wait: Final = _function("sem_trywait", ctypes.c_int, ctypes.c_void_p)
# ctypes passes the result to the callable, so a failure raises KeyError without running Python code.
_take: Final = _function("sem_trywait", {0: None}.__getitem__, ctypes.c_void_p)


class GuardedSemaphore:
    """An existing semaphore and its guard. One thread at a time may use it.

    Arguments:
        name: of the semaphore.
        descriptor, position: the file and the byte to lock.
    Raises:
        OSError: the semaphore cannot be opened.

    Attributes:
        reset: lock the guard and free the semaphore, which this process must not hold. Raises as :meth:`when_free` does.
    """

    def __init__(self, name: bytes, descriptor: int, position: int) -> None:
        self._handle = _open(name, 0)
        if self._handle in _FAILED:
            number = ctypes.get_errno()
            raise OSError(number, os.strerror(number), name.decode())
        self._lock = [descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, position]
        self.reset: Callable[[], None] = self._chain(_try_wait, lambda: None)

    def when_free[T](self, call: Callable[[], T]) -> Callable[[], T]:
        """Return a function that locks the guard, makes sure that the semaphore is free, and returns the result of ``call``.

        The guard stays locked until :meth:`unlock`, also after an error. The function raises BlockingIOError or PermissionError
        if another process has locked the guard, KeyError if the semaphore is taken, and ValueError after :meth:`close`.
        """
        return self._chain(_take, call)

    def _chain[T](self, take: Callable[[int], object], call: Callable[[], T]) -> Callable[[], T]:
        handles = repeat(self._handle)
        locks = starmap(fcntl.lockf, repeat(self._lock))
        steps = zip(locks, map(take, handles), map(_post, handles), starmap(call, repeat(())), strict=False)
        results: Iterator[T] = map(itemgetter(-1), steps)
        return partial(next, results)

    @property
    def is_closed(self) -> bool:
        """Whether :meth:`close` was called."""
        return self._lock[0] < 0

    def unlock(self) -> None:
        """Unlock the guard. May be repeated."""
        descriptor, _, length, position = self._lock
        if descriptor >= 0:
            fcntl.lockf(descriptor, fcntl.LOCK_UN, length, position)

    def close(self) -> None:
        """Close the semaphore. Closing the file, which is left to the caller, unlocks the guard."""
        if not self.is_closed:
            self._lock[0] = -1  # stops each chain at its first step
            _close(self._handle)
