"""Has the kernel kill this process if it is frozen at a moment when that would harm others.

A process that is stopped by SIGSTOP, a debugger or a paused container cannot release anything. Only SIGKILL still acts on
it, and only a POSIX timer can send that signal later. The guard does nothing on systems without such timers.
"""

import contextlib
import signal
import struct
import sys
import threading
import time
from collections.abc import Iterator
from typing import Any, Final

from django_keyspace._platform.threads import DaemonThread

_SIGNAL_EVENT: Final = struct.Struct("Pii52x")
"""``struct sigevent``: a value, the signal, and the kind of notification, where 0 means a signal."""
_TIMER_SETTING: Final = struct.Struct("llll")
"""``struct itimerspec``: the seconds and nanoseconds of the interval, and then of the first expiry."""
_RENEW_S: Final = 0.5


def _create_timer() -> tuple[Any, Any] | None:
    """Return the C library and a timer that sends SIGKILL, or None if the system has none."""
    timer_and_library = None
    if sys.platform == "linux":
        with contextlib.suppress(ImportError, OSError, AttributeError):
            import ctypes

            library = ctypes.CDLL(None)
            if not hasattr(library, "timer_create"):  # glibc before 2.34
                library = ctypes.CDLL("librt.so.1")
            timer = ctypes.c_void_p()
            event = _SIGNAL_EVENT.pack(0, signal.SIGKILL, 0)
            if library.timer_create(time.CLOCK_MONOTONIC, event, ctypes.byref(timer)) == 0:
                timer_and_library = library, timer
    return timer_and_library


class FreezeGuard:
    """Kills the process if it is frozen for ``limit_s`` seconds inside :meth:`armed`.

    Slow work is safe, since a thread renews the timer.
    """

    def __init__(self, limit_s: int) -> None:
        self._limit_s = limit_s
        self._timer = _create_timer()
        self._lock = threading.Lock()
        self._is_armed = False
        self._closed = threading.Event()
        self._thread = DaemonThread(target=self._renew, name="keyspace-freeze-guard")
        self._thread.start()

    @contextlib.contextmanager
    def armed(self) -> Iterator[None]:
        """Guard a block."""
        try:
            self._set(is_armed=True)
            yield
        finally:
            self._set(is_armed=False)

    def close(self) -> None:
        """End the thread, and delete the timer."""
        self._closed.set()
        self._thread.join()
        if self._timer is not None:
            library, timer = self._timer
            self._timer = None
            library.timer_delete(timer)

    def _set(self, *, is_armed: bool) -> None:
        with self._lock:
            self._is_armed = is_armed
            self._start_timer(self._limit_s if is_armed else 0)

    def _renew(self) -> None:
        while not self._closed.wait(_RENEW_S):
            with self._lock:
                if self._is_armed:
                    self._start_timer(self._limit_s)

    def _start_timer(self, seconds: int) -> None:
        """Let the timer expire after this many seconds; 0 stops it."""
        if self._timer is not None:
            library, timer = self._timer
            library.timer_settime(timer, 0, _TIMER_SETTING.pack(0, 0, seconds, 0), None)
