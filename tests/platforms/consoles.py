"""Runs a program as a developer does in a terminal: it prints lines, and ends with Ctrl-C."""

import contextlib
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping
from pathlib import Path

from tests.support.waiting import WAIT_S, await_condition

# Windows sends Ctrl-C to all processes of a console, so another process has to attach to it.
PRESS_CTRL_C = """
import ctypes, sys
kernel = ctypes.windll.kernel32
kernel.FreeConsole()
assert kernel.AttachConsole(int(sys.argv[1])) and kernel.SetConsoleCtrlHandler(None, True)
assert kernel.GenerateConsoleCtrlEvent(0, 0)
"""


class Console:
    """Python in a terminal of its own. ``output`` is what it has printed so far."""

    def __init__(self, arguments: tuple[str, ...], folder: Path, environment: Mapping[str, str]) -> None:
        self.output = ""
        self.process = subprocess.Popen(
            [sys.executable, *arguments],
            cwd=folder,
            env={**environment, "PYTHONUNBUFFERED": "1"},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
            start_new_session=True,
            creationflags=getattr(subprocess, "CREATE_NO_WINDOW", 0),
        )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        with self.process.stdout as lines:
            for line in lines:
                self.output += line

    def await_text(self, text: str, times: int = 1) -> None:
        with contextlib.suppress(AssertionError):
            await_condition(lambda: self.output.count(text) >= times or not self._reader.is_alive())
        assert self.output.count(text) >= times, self.output

    def press_ctrl_c(self) -> int:
        """Wait until the program and its children have ended, and return its exit code."""
        if sys.platform == "win32":
            subprocess.run([sys.executable, "-c", PRESS_CTRL_C, str(self.process.pid)], check=True)
        else:
            os.killpg(self.process.pid, signal.SIGINT)
        self._reader.join(WAIT_S)
        assert not self._reader.is_alive(), self.output
        return self.process.wait(WAIT_S)


@contextlib.contextmanager
def console(*arguments: str, folder: Path, environment: Mapping[str, str]) -> Iterator[Console]:
    # A shell ignores SIGINT for background jobs, and children would inherit that.
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        opened = Console(arguments, folder, environment)
    finally:
        signal.signal(signal.SIGINT, before)
    try:
        yield opened
    finally:
        try:
            if opened.process.poll() is None:
                opened.press_ctrl_c()
        finally:
            opened.process.kill()
            opened.process.wait()
