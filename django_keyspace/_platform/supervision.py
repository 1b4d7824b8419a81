"""Child processes that share a file with their parent and end with it, and timers that end a call that hangs."""

import contextlib
import faulthandler
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache
from typing import IO, Final

from django_keyspace._platform import register_at_fork, steady_s
from django_keyspace._platform.processes import PYTHON, PYTHON_ENVIRONMENT
from django_keyspace._platform.threads import DaemonThread

HAS_ALARM: Final = sys.platform != "win32"
_PARENT_POLL_S: Final = 0.2
_SHARED_MEMORY: Final = "/dev/shm"

if sys.platform == "win32":
    import ctypes
    import msvcrt
    from ctypes.wintypes import BOOL, DWORD, HANDLE, LPVOID

    from django_keyspace._platform.windows import _function, _last_error

    _EXTENDED_LIMITS_CLASS: Final = 9
    _KILL_ON_JOB_CLOSE: Final = 0x2000
    _SILENT_BREAKAWAY_OK: Final = 0x1000
    """The subprocesses of a child stay outside the job, and survive as on other systems."""

    class _JobLimits(ctypes.Structure):
        """``JOBOBJECT_EXTENDED_LIMIT_INFORMATION``, of which only the flags are set."""

        _fields_ = (
            ("time_limits", ctypes.c_int64 * 2),
            ("flags", DWORD),
            ("working_set", ctypes.c_size_t * 2),
            ("process_limit", DWORD),
            ("affinity", ctypes.c_size_t),
            ("classes", DWORD * 2),
            ("io_counters", ctypes.c_uint64 * 6),
            ("memory", ctypes.c_size_t * 4),
        )

    @cache
    def _job() -> int:
        """Return a job object that kills its processes when this process ends."""
        job: int = _function("CreateJobObjectW", HANDLE, LPVOID, LPVOID)(None, None)
        limits = _JobLimits(flags=_KILL_ON_JOB_CLOSE | _SILENT_BREAKAWAY_OK)
        set_limits = _function("SetInformationJobObject", BOOL, HANDLE, ctypes.c_int, LPVOID, DWORD)
        if not job or not set_limits(job, _EXTENDED_LIMITS_CLASS, ctypes.byref(limits), ctypes.sizeof(limits)):
            raise _last_error()
        return job

    def inheritable_number(file: IO[bytes]) -> int:
        """Return the number by which a child finds a file: here, its handle."""
        return msvcrt.get_osfhandle(file.fileno())

    def inherited_descriptor(number: int) -> int:
        """Return a descriptor for the file that the parent has passed."""
        os.set_handle_inheritable(number, False)
        return msvcrt.open_osfhandle(number, os.O_RDWR | os.O_NOINHERIT)

    def start_python(
        arguments: Sequence[str], variables: Mapping[str, str], file: IO[bytes]
    ) -> subprocess.Popen[bytes]:
        """Start a child in the job of this process."""
        handle = inheritable_number(file)
        environment = os.environ | PYTHON_ENVIRONMENT | dict(variables)
        os.set_handle_inheritable(handle, True)
        try:
            # A list of the handles to inherit would leave out redirected standard streams.
            process = subprocess.Popen([PYTHON, *arguments], env=environment, close_fds=False)
        finally:
            os.set_handle_inheritable(handle, False)
        assign_to_job = _function("AssignProcessToJobObject", BOOL, HANDLE, HANDLE)
        if not assign_to_job(_job(), int(process._handle)) and process.poll() is None:
            error = _last_error()
            process.kill()
            raise error
        return process

    def die_with_parent(parent_id: int) -> None:
        """Do nothing: the parent's job object ends this process."""

    @contextlib.contextmanager
    def alarm(seconds: float, ring: Callable[[], None]) -> Iterator[None]:
        """Do nothing: see ``HAS_ALARM``."""
        yield

else:
    _PR_SET_PDEATHSIG: Final = 1

    def inheritable_number(file: IO[bytes]) -> int:
        """Return the number by which a child of :func:`start_python` finds a file."""
        return file.fileno()

    def inherited_descriptor(number: int) -> int:
        """Return a descriptor for the file that the parent has passed. This process's own children do not inherit it."""
        os.set_inheritable(number, False)
        return number

    def start_python(
        arguments: Sequence[str], variables: Mapping[str, str], file: IO[bytes]
    ) -> subprocess.Popen[bytes]:
        """Start this interpreter with more environment variables. The child inherits the standard streams and a file.

        Call this in the main thread, because Linux takes the end of the calling thread for the parent's death.
        """
        environment = os.environ | PYTHON_ENVIRONMENT | dict(variables)
        return subprocess.Popen([PYTHON, *arguments], env=environment, pass_fds=[file.fileno()])

    def die_with_parent(parent_id: int) -> None:
        """Have this process killed when its parent ends. Except on Linux, that waits for a call that holds the GIL."""
        if not _request_death_signal():
            DaemonThread(target=_watch_parent, args=[parent_id], name="keyspace-parent").start()
        _die_if_orphaned(parent_id)

    def _request_death_signal() -> bool:
        if sys.platform != "linux":
            return False
        try:
            import ctypes
        except ImportError:  # a Python that was built without libffi
            return False
        return bool(ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL)) == 0)

    def _watch_parent(parent_id: int) -> None:
        process_id = os.getpid()
        while os.getpid() == process_id:  # a greenlet survives a fork
            _die_if_orphaned(parent_id)
            time.sleep(_PARENT_POLL_S)

    def _die_if_orphaned(parent_id: int) -> None:
        if os.getppid() != parent_id:
            os.kill(os.getpid(), signal.SIGKILL)

    @contextlib.contextmanager
    def alarm(seconds: float, ring: Callable[[], None]) -> Iterator[None]:
        """Call a function from a signal handler if the block lasts for some seconds. Only the main thread may use this."""
        former_handler = signal.signal(signal.SIGALRM, lambda number, frame: ring())
        signal.setitimer(signal.ITIMER_REAL, seconds)
        try:
            yield
        finally:
            try:
                signal.setitimer(signal.ITIMER_REAL, 0)
            finally:  # the alarm may ring at the last moment
                signal.signal(signal.SIGALRM, signal.SIG_DFL if former_handler is None else former_handler)


def nameless_file() -> IO[bytes]:
    """Return a new, unbuffered file. A read-only container may have no temporary folder, but has shared memory."""
    has_shared_memory = sys.platform == "linux" and os.access(_SHARED_MEMORY, os.W_OK)
    folder = _SHARED_MEMORY if has_shared_memory else None
    return tempfile.TemporaryFile(prefix="keyspace-worker-", buffering=0, dir=folder)


class Watchdog:
    """Writes the stacks of all threads to a file, and ends the process with code 1. It does not need the GIL.

    A process can have only one.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._deadline_s: float | None = None
        # A forked child lacks the watchdog's thread, and would wait for it forever when it exits.
        register_at_fork(
            before=faulthandler.cancel_dump_traceback_later, after_in_parent=self._start, after_in_child=self._disarm
        )

    @contextlib.contextmanager
    def watching(self, seconds: float) -> Iterator[None]:
        """End the process if the block lasts for some seconds."""
        self._deadline_s = steady_s() + seconds
        self._start()
        try:
            yield
        finally:
            self._disarm()

    def _start(self) -> None:
        if self._deadline_s is not None:
            left_s = max(self._deadline_s - steady_s(), 0.001)
            faulthandler.dump_traceback_later(left_s, file=self._descriptor, exit=True)

    def _disarm(self) -> None:
        self._deadline_s = None
        faulthandler.cancel_dump_traceback_later()
