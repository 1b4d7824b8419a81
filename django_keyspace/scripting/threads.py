"""Threads that run scripts for event loops, with a bounded queue."""

import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Final

from django_keyspace._platform import call_with_signals_blocked, register_at_fork
from django_keyspace.exceptions import Overloaded
from django_keyspace.scripting.pool import WORKERS_MAX

WAITING_MAX: Final = 256
"""Scripts that may run or wait for a thread; more are refused."""


class ScriptThreads:
    """Threads for scripts, started by their first use.

    Arguments:
        threads_max: the maximum number of threads.
        waiting_max: how many scripts may run or wait.
    """

    def __init__(self, threads_max: int = WORKERS_MAX, waiting_max: int = WAITING_MAX) -> None:
        self._threads_max = threads_max
        self._waiting_max = waiting_max
        self.after_fork()

    def after_fork(self) -> None:
        """Reset the pool in a forked child, which has none of the parent's threads."""
        self._lock = threading.RLock()  # a destructor may submit a script in the middle of another one
        self._executor: ThreadPoolExecutor | None = None
        self._waiting = 0

    def submit[R](self, work: Callable[[], R]) -> Future[R]:
        """Run a function on one of the threads.

        Raises:
            Overloaded: the queue is full.
        """
        with self._lock:
            if self._waiting >= self._waiting_max:
                raise Overloaded(f"{self._waiting:,} scripts are waiting already. Nothing was done. Try again later.")
            if self._executor is None:
                self._executor = ThreadPoolExecutor(self._threads_max, thread_name_prefix="keyspace-script")
            self._waiting += 1
            future = call_with_signals_blocked(partial(self._executor.submit, work))  # it may start a thread
        future.add_done_callback(self._on_script_done)
        return future

    def _on_script_done[R](self, future: Future[R]) -> None:
        with self._lock:
            self._waiting -= 1


threads: Final = ScriptThreads()
"""The script threads of this process."""

register_at_fork(after_in_child=threads.after_fork)
