"""How the processes of a worker react to SIGTERM and Ctrl-C."""

import contextlib
import queue
import signal
import threading
from collections.abc import Callable, Iterator
from typing import Any, Final

from django_keyspace._platform import register_at_fork

_STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)


class StopSignals:
    """Notes the signals, so that running tasks can finish.

    Arguments:
        fatal_count: the signal with this ordinal ends the process, even while a task holds the GIL. None for none.
        on_signal: called by the signal handler, so it must neither raise nor wait for a lock.

    Attributes:
        received: the numbers of the signals so far.
    """

    def __init__(self, fatal_count: int | None, on_signal: Callable[[], None] | None = None) -> None:
        self.received: list[int] = []
        self._fatal_count = fatal_count
        self._on_signal = on_signal
        # Unlike an Event, this queue is safe to use in a signal handler.
        self._wakeups: queue.SimpleQueue[None] = queue.SimpleQueue()

    @contextlib.contextmanager
    def handling(self) -> Iterator[None]:
        """Handle the signals during a block. Outside the main thread, which alone may set handlers, this does nothing."""
        if threading.current_thread() is not threading.main_thread():
            yield
            return
        former_handlers: dict[int, Any] = {number: signal.signal(number, self._handle) for number in _STOP_SIGNALS}

        def restore_handlers() -> None:
            while former_handlers:
                signal.signal(*former_handlers.popitem())

        # A child that a task forks would otherwise ignore its first SIGTERM.
        register_at_fork(after_in_child=restore_handlers)
        try:
            yield
        finally:
            restore_handlers()

    def sleep(self, seconds: float) -> None:
        """Wait for some seconds, or until a signal comes."""
        with contextlib.suppress(queue.Empty):
            self._wakeups.get(timeout=seconds)

    def die_of_last_signal(self) -> None:
        """End this process as if it had not handled the last signal."""
        signal.signal(self.received[-1], signal.SIG_DFL)
        signal.raise_signal(self.received[-1])

    def _handle(self, number: int, frame: object) -> None:
        self.received.append(number)
        if len(self.received) + 1 == self._fatal_count:
            for stop_signal in _STOP_SIGNALS:
                signal.signal(stop_signal, signal.SIG_DFL)
        if self._on_signal is not None:
            self._on_signal()
        self._wakeups.put(None)
