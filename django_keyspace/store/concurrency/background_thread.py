"""A background thread of a store: started when there is work, and stopped while the process forks.

Callers take no lock, so they can be interrupted, or reentered from a signal handler. A caller that finds no thread starts
one. If several threads start at once, all but one exit.
"""

import contextlib
import threading
import time
from typing import Final

from django_keyspace._platform import thread_exists
from django_keyspace._platform.threads import DaemonThread
from django_keyspace.store.clock import steady_s

_EXIT_WAIT_S: Final = 1.0


class _JobThread(DaemonThread):
    """A thread that knows its job, so that the job can find all of its threads."""

    def __init__(self, job: BackgroundThread) -> None:
        super().__init__(target=job._run, name=job._name)
        self.job = job


class BackgroundThread:
    """Base class of jobs that are done on a thread of their own.

    Arguments:
        name: the thread's name.

    Attributes:
        is_running: whether the thread is running.
        is_stopping: whether it should return soon.
    """

    def __init__(self, name: str) -> None:
        self.is_running = self.is_stopping = False
        self._name = name
        self._running_lock = threading.Lock()  # held by the running thread; never waited for
        self._wake_lock = threading.Lock()  # released to wake the thread
        self._wake_lock.acquire()
        self._thread: threading.Thread | None = None  # the running thread

    def work(self) -> None:
        """Do the job until :attr:`is_stopping`."""
        raise NotImplementedError

    def is_needed(self) -> bool:
        """Return True if work arrived while the thread was exiting."""
        return False

    def start(self) -> bool:
        """Start the thread unless it is running. Returns False at the thread limit, and during interpreter shutdown."""
        if not self.is_running:
            try:
                _JobThread(self).start()
            except RuntimeError:
                return False
        return True

    @property
    def is_starting(self) -> bool:
        """Whether a thread was started that may still begin the work. There can be several, even while one is running."""
        running = self._thread if self.is_running else None
        ignored = threading.current_thread(), running
        for thread in threading.enumerate():
            is_ours = isinstance(thread, _JobThread) and thread.job is self
            if is_ours and thread not in ignored and thread.is_alive():
                return True
        return False

    def stop(self) -> None:
        """End the thread and wait for it; does not wait in the thread itself."""
        # A thread that began the work later would reset is_stopping, and keep running.
        while self.is_starting:
            time.sleep(0.0001)
        thread = self._thread
        if not self.is_running or thread is None:
            return
        self.is_stopping = True
        self.wake()
        if thread is not threading.current_thread():
            thread.join()
            _await_exit(thread.native_id)

    def sleep(self, wait_s: float) -> bool:
        """Put the thread to sleep until the time is up or :meth:`wake` is called. Return True if it was woken."""
        return self._wake_lock.acquire(timeout=wait_s)

    def wake(self) -> None:
        """Interrupt the thread's current or next :meth:`sleep`."""
        with contextlib.suppress(RuntimeError):  # it was woken already
            self._wake_lock.release()

    def _run(self) -> None:
        """The body of each thread that :meth:`start` has started. It exits at once if another thread is doing the job."""
        if not self._running_lock.acquire(False):
            return
        self._thread = threading.current_thread()
        self.is_stopping = False
        self.is_running = True
        try:
            self.work()
        finally:
            self.is_running = False
            self._running_lock.release()
        # A caller that saw is_running just before it was reset has started no thread for its work.
        if self.is_needed():
            self.start()


def _await_exit(native_id: int | None) -> None:
    """Wait until the operating system has removed the thread, which is slightly after ``join()`` returns."""
    if native_id == threading.get_native_id():
        return  # a greenlet, which ran on the caller's own thread
    ends_s = steady_s() + _EXIT_WAIT_S
    while thread_exists(native_id) and steady_s() < ends_s:
        time.sleep(0.0001)
