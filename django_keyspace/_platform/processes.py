"""Signals, child processes and shell commands."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Sequence
from typing import IO, Final

if sys.platform == "win32":
    import _winapi
    import msvcrt
    import time

    PYTHON: Final[str] = getattr(sys, "_base_executable", sys.executable)
    """The interpreter for child processes. A virtual environment's python.exe is a launcher with a process id of its own."""
    PYTHON_ENVIRONMENT: Final[dict[str, str]] = {"PYTHONIOENCODING": "utf-8"}
    """The variables that :data:`PYTHON` needs."""
    if sys.executable != PYTHON:
        PYTHON_ENVIRONMENT["__PYVENV_LAUNCHER__"] = sys.executable
    KILL_SIGNAL: Final = signal.SIGTERM
    """``Popen.send_signal`` terminates the process for this signal."""
    _POLL_S: Final = 0.02
    _SHARE_ALL: Final = 7

    def handle_signals(loop: asyncio.AbstractEventLoop, stop: Callable[[], None], reload: Callable[[], object]) -> None:
        """Call ``stop`` in the loop on Ctrl-C and Ctrl-Break. Windows has no signal for ``reload``."""

        def handle(number: int, frame: object) -> None:
            if not loop.is_closed():
                loop.call_soon_threadsafe(stop)

        for number in (signal.SIGINT, signal.SIGBREAK, signal.SIGTERM):
            signal.signal(number, handle)

    def on_stdin_closed(loop: asyncio.AbstractEventLoop, callback: Callable[[], None]) -> None:
        """Call ``callback`` in the loop when standard input is closed, or at once if it is no pipe."""
        # Polls, because a thread that blocks in a read would also block the loading of libraries.
        try:
            if _winapi.PeekNamedPipe(msvcrt.get_osfhandle(0))[0]:
                os.read(0, 4096)
        except OSError:
            callback()
        else:
            loop.call_later(5 * _POLL_S, on_stdin_closed, loop, callback)

    def request_stop(process: subprocess.Popen[bytes]) -> None:
        """Ask a child that watches its standard input to shut down. No signal would reach that process alone."""
        if process.stdin is not None:
            process.stdin.close()

    def abort(process: subprocess.Popen[bytes]) -> None:
        """End a child that hangs."""
        process.kill()

    def pipe_is_readable(descriptor: int, timeout_s: float) -> bool:
        """Wait until a pipe has data or is closed. Returns False after the timeout."""
        deadline_at_s = time.monotonic() + timeout_s
        with contextlib.suppress(BrokenPipeError):
            while not _winapi.PeekNamedPipe(msvcrt.get_osfhandle(descriptor))[0]:
                if time.monotonic() >= deadline_at_s:
                    return False
                time.sleep(_POLL_S)
        return True

    def read_output(file: IO[bytes]) -> bytes:
        """Return the content of a temporary file that a child writes to, without moving the offset that both share."""
        handle = _winapi.CreateFile(file.name, _winapi.GENERIC_READ, _SHARE_ALL, 0, _winapi.OPEN_EXISTING, 0, 0)
        with open(msvcrt.open_osfhandle(handle, os.O_RDONLY), "rb") as reader:
            return reader.read().replace(b"\r\n", b"\n")

    def shell_command(words: Sequence[str]) -> str:
        """Return a command line that a user can paste into this system's shell."""
        return subprocess.list2cmdline(words)

else:
    import selectors
    import shlex

    PYTHON: Final = sys.executable
    PYTHON_ENVIRONMENT: Final[dict[str, str]] = {}
    KILL_SIGNAL: Final = signal.SIGKILL

    def handle_signals(loop: asyncio.AbstractEventLoop, stop: Callable[[], None], reload: Callable[[], object]) -> None:
        """Call ``stop`` in the loop on SIGTERM and SIGINT, and ``reload`` on SIGHUP."""
        loop.add_signal_handler(signal.SIGHUP, reload)
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, stop)
        # A child inherits the mask of the thread that started it, such as the one that restarts an embedded server.
        signal.pthread_sigmask(signal.SIG_SETMASK, ())

    def on_stdin_closed(loop: asyncio.AbstractEventLoop, callback: Callable[[], None]) -> None:
        """Call ``callback`` in the loop when standard input is closed, or at once if it is a file or /dev/null.

        Any input is read and discarded.
        """

        def check_stdin() -> None:
            try:
                if os.read(0, 4096):
                    return
            except BlockingIOError:
                return
            except OSError:
                pass  # treat it as closed
            loop.remove_reader(0)
            callback()

        os.set_blocking(0, False)
        try:
            # The loop can watch a pipe or a terminal, but refuses a file.
            loop.add_reader(0, check_stdin)
        except OSError:
            callback()

    def request_stop(process: subprocess.Popen[bytes]) -> None:
        """Ask a child to shut down."""
        process.send_signal(signal.SIGTERM)
        process.send_signal(signal.SIGCONT)  # a paused process does not handle SIGTERM

    def abort(process: subprocess.Popen[bytes]) -> None:
        """End a child that hangs. Its fault handler prints the stack of each thread."""
        process.send_signal(signal.SIGABRT)

    def pipe_is_readable(descriptor: int, timeout_s: float) -> bool:
        """Wait until a pipe has data or is closed. Returns False after the timeout."""
        with selectors.DefaultSelector() as waiting:  # select() takes no descriptor above 1,023
            waiting.register(descriptor, selectors.EVENT_READ)
            return bool(waiting.select(timeout_s))

    def read_output(file: IO[bytes]) -> bytes:
        """Return the content of a temporary file that a child writes to, without moving the offset that both share."""
        return os.pread(file.fileno(), os.fstat(file.fileno()).st_size, 0)

    def shell_command(words: Sequence[str]) -> str:
        """Return a command line that a user can paste into this system's shell."""
        return shlex.join(words)
