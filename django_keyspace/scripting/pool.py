"""The processes that run Lua: started on demand, reused, and killed when a script does not end.

A worker never outlives its parent for long: it exits when its input pipe closes. A forked child drops the workers it
inherited, which still belong to the parent.
"""

import atexit
import importlib.util
import logging
import os
import select
import shutil
import struct
import subprocess
import sys
import threading
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Final

from django_keyspace._platform import IS_WINDOWS, register_at_fork, steady_s
from django_keyspace.exceptions import NotSupported, ScriptError, ScriptLimit, ScriptTimeout

logger = logging.getLogger("django_keyspace.store")

WORKERS_MAX: Final = 4
"""Scripts that one process runs at a time; further ones wait for a worker."""
RUNS_MAX: Final = 1000
"""A worker is replaced after this many scripts, in case lupa or Lua leaks memory."""
MEMORY_BYTES: Final = 64 * 2**20
"""The memory limit of a script's Lua state."""
FRAME_BYTES_MAX: Final = 32 * 2**20
START_TIMEOUT_S: Final = 30.0
SLICE_S: Final = 0.05
"""How often a waiting caller checks for an interrupt."""
_LENGTH: Final = struct.Struct("<I")
_ORDER: Final = struct.Struct("<II")
_PIPE_BYTES: Final = 65536

NO_LUA: Final = (
    "Scripts need Lua, which is not installed here: pip install 'django-keyspace[lua]' (on a node: where the node runs). "
    "Nothing was changed."
)
NO_LUA_ON_WINDOWS: Final = (
    "Lua scripts do not run on Windows. Run a node on Linux, for example in WSL or Docker, and set LOCATION to its address. "
    "Nothing was changed."
)

type Interrupted = Callable[[], None]
"""Called periodically while waiting for a worker. Raises to end the wait."""


class WorkerEnded(ScriptError):
    """The worker exited or broke the protocol. Never raised to users."""

    code = "script-worker-ended"


class Worker:
    """One worker process, and the pipes to it. A *frame* is one message: its length in 4 bytes, and its content.

    Raises:
        NotSupported: lupa is not installed.
        ScriptError: the process does not start.
    """

    def __init__(self) -> None:
        """Start ``worker.py`` in a new interpreter, and wait until it is ready."""
        if IS_WINDOWS:
            raise NotSupported(NO_LUA_ON_WINDOWS)
        lupa_spec = importlib.util.find_spec("lupa")
        if lupa_spec is None or lupa_spec.origin is None:
            raise NotSupported(NO_LUA)
        lupa_folder = str(Path(lupa_spec.origin).resolve().parent.parent)
        program = str(Path(__file__).resolve().parent / "worker.py")
        # The flags isolate the interpreter from the environment and from site-packages, so it is told where lupa is.
        command = [_python(), "-I", "-S", "-B", program, lupa_folder, str(MEMORY_BYTES)]
        # Pass on only the variables that the interpreter needs to find its libraries.
        environment = {name: value for name in ("LD_LIBRARY_PATH", "SYSTEMROOT") if (value := os.environ.get(name))}
        try:
            self._process = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                bufsize=0,
                env=environment,
                cwd="/",
                close_fds=True,
                start_new_session=True,
            )
        except OSError as error:
            raise ScriptError(f"The Lua worker failed to start: {error}. Nothing was changed.") from error
        self.pid = self._process.pid
        self.runs = 0
        self._stdin_fd = _descriptor(self._process.stdin)
        self._stdout_fd = _descriptor(self._process.stdout)
        os.set_blocking(self._stdin_fd, False)
        self._buffer = bytearray()
        self._await_ready()

    def _await_ready(self) -> None:
        """Wait for the worker's first frame, which begins with ``K`` if it is ready. Otherwise, kill it and raise ScriptError."""
        try:
            frame = self.receive(steady_s() + START_TIMEOUT_S)
        except (WorkerEnded, ScriptTimeout) as error:
            self.kill()
            raise ScriptError(f"The Lua worker failed to start: {error} Nothing was changed.") from error
        if frame[:1] != b"K":
            self.kill()
            raise ScriptError(f"The Lua worker failed to start: {frame[1:]!r:.300}. Nothing was changed.")
        # Text after the letter means that the worker could not give up starting processes.
        if frame != b"K":
            _warn_of_processes()

    def order(self, request: bytes, cpu_s: int, deadline_s: float) -> None:
        """Start a script in the worker."""
        self.runs += 1
        self.send(_ORDER.pack(MEMORY_BYTES, cpu_s) + request, deadline_s)

    def send(self, frame: bytes, deadline_s: float) -> None:
        """Send a frame.

        Raises:
            ScriptTimeout: the worker did not read the frame in time.
            WorkerEnded: the worker has exited.
        """
        unsent = memoryview(_LENGTH.pack(len(frame)) + frame)
        while unsent:
            try:
                unsent = unsent[os.write(self._stdin_fd, unsent[:_PIPE_BYTES]) :]
            except BlockingIOError:
                self._wait_for_pipe(self._stdin_fd, select.POLLOUT, deadline_s, None)
            except OSError as error:
                raise WorkerEnded("The Lua worker exited.") from error

    def receive(self, deadline_s: float, interrupted: Interrupted | None = None) -> bytes:
        """Return the next frame of the worker.

        Arguments:
            deadline_s: when to give up, by the steady clock.
            interrupted: called periodically while waiting.
        Raises:
            ScriptTimeout: no frame arrived in time.
            ScriptLimit: the frame is too large.
            WorkerEnded: the worker is gone.
        """
        # First the length is needed, and then the whole frame. -1 means that the length has not been read yet.
        needed_bytes = _LENGTH.size
        frame_length = -1
        while True:
            if len(self._buffer) >= needed_bytes:
                if frame_length >= 0:
                    frame = bytes(self._buffer[_LENGTH.size : needed_bytes])
                    del self._buffer[:needed_bytes]
                    return frame
                (frame_length,) = _LENGTH.unpack_from(self._buffer)
                if frame_length > FRAME_BYTES_MAX:
                    raise ScriptLimit(
                        f"The script passes {frame_length:,} bytes at once, and the limit is {FRAME_BYTES_MAX:,}. Nothing was "
                        "changed."
                    )
                needed_bytes += frame_length
                continue
            self._wait_for_pipe(self._stdout_fd, select.POLLIN, deadline_s, interrupted)
            try:
                data = os.read(self._stdout_fd, _PIPE_BYTES)
            except OSError:
                data = b""
            if not data:
                raise WorkerEnded("The Lua worker exited.")
            self._buffer += data

    def _wait_for_pipe(self, descriptor: int, event: int, deadline_s: float, interrupted: Interrupted | None) -> None:
        """Wait until a pipe is ready for the poll ``event``. Raises ScriptTimeout at the deadline.

        ``interrupted``, if given, is called every ``SLICE_S`` seconds, and may raise to end the wait.
        """
        poll = select.poll()
        poll.register(descriptor, event)
        while True:
            left_s = deadline_s - steady_s()
            if left_s <= 0:
                raise ScriptTimeout("The script timed out. Nothing was changed.")
            # Round up, because a timeout of 0 ms would busy-wait.
            if poll.poll(int(min(left_s, SLICE_S if interrupted else left_s) * 1000) + 1):
                return
            if interrupted is not None:
                interrupted()

    def is_alive(self) -> bool:
        """Return whether the process runs."""
        return self._process.poll() is None

    def kill(self) -> None:
        """Kill the process, and wait until it has exited."""
        self._process.kill()
        self._process.wait()
        self._close()

    def forget(self) -> None:
        """Drop the parent's worker in a forked child, without killing it."""
        self._process.returncode = 0  # it is not this process's child, so it must not be waited for
        self._close()

    def _close(self) -> None:
        for pipe in (self._process.stdin, self._process.stdout):
            if pipe is not None:
                pipe.close()


class WorkerPool:
    """The workers of this process.

    Arguments:
        workers_max: the maximum number of workers.
    """

    def __init__(self, workers_max: int = WORKERS_MAX) -> None:
        self._workers_max = workers_max
        self._reset()

    def _reset(self) -> None:
        self._changed = threading.Condition()
        self._workers: set[Worker] = set()
        self._idle: list[Worker] = []
        self._starting_count = 0

    def take(self, deadline_s: float) -> Worker:
        """Acquire an idle worker, or start one. The caller must call :meth:`give_back` or :meth:`discard`.

        Arguments:
            deadline_s: how long to wait if all workers are busy, by the steady clock.
        Raises:
            ScriptTimeout: no worker became free in time.
            NotSupported, ScriptError: no worker can be started.
        """
        with self._changed:
            while True:
                while self._idle:
                    worker = self._idle.pop()
                    if worker.is_alive():
                        return worker
                    self._workers.discard(worker)
                    worker.kill()
                if len(self._workers) + self._starting_count < self._workers_max:
                    # Reserve a slot, so that the slow start can happen outside the lock.
                    self._starting_count += 1
                    break
                left_s = max(deadline_s - steady_s(), 0)
                was_notified = self._changed.wait(left_s)
                if not was_notified and steady_s() >= deadline_s:  # wait() counts by another clock
                    raise ScriptTimeout(
                        f"The script timed out while all {self._workers_max} workers were busy. Nothing was changed."
                    )
        new_worker: Worker | None = None
        try:
            new_worker = Worker()  # the startup time does not count against the script
            return new_worker
        finally:
            with self._changed:
                self._starting_count -= 1
                if new_worker is not None:
                    self._workers.add(new_worker)
                self._changed.notify()

    def give_back(self, worker: Worker) -> None:
        """Keep a worker for the next script."""
        if worker.runs >= RUNS_MAX:
            self.discard(worker)
            return
        with self._changed:
            self._idle.append(worker)
            self._changed.notify()

    def discard(self, worker: Worker) -> None:
        """End a worker that may still be busy."""
        worker.kill()
        with self._changed:
            self._workers.discard(worker)
            self._changed.notify()

    def pids(self) -> list[int]:
        """Return process ids of all workers."""
        with self._changed:
            return [worker.pid for worker in self._workers]

    def shutdown(self) -> None:
        """Stop all idle workers. The next script starts a new one."""
        with self._changed:
            idle, self._idle = self._idle, []
            self._workers.difference_update(idle)
        for worker in idle:
            worker.kill()

    def after_fork(self) -> None:
        """Reset the pool in a forked child.

        The workers belong to the parent, and one of its threads may hold the lock.
        """
        workers = list(self._workers)
        self._reset()
        for worker in workers:
            worker.forget()


@cache
def _warn_of_processes() -> None:
    logger.warning(
        "Neither seccomp nor resource limits stop Lua workers from starting processes on this system. "
        "Scripts cannot start any, but code that escapes from Lua could."
    )


def _descriptor(pipe: object) -> int:
    number: int = pipe.fileno()  # type: ignore[attr-defined]
    return number


def _python() -> str:
    """Return a Python interpreter of this environment. Where Python is embedded, ``sys.executable`` is something else."""
    candidates = [sys.executable or "", os.path.join(sys.exec_prefix, "bin", "python3"), shutil.which("python3") or ""]
    for candidate in candidates:
        if os.path.basename(candidate).lower().startswith("python") and os.access(candidate, os.X_OK):
            return candidate
    return sys.executable


pool: Final = WorkerPool()
"""The workers of this process, for all its stores."""

register_at_fork(after_in_child=pool.after_fork)
atexit.register(pool.shutdown)
