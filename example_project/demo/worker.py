"""The worker for the site's background task. The demo does for it what systemd would do in production."""

import time
from collections.abc import Iterator
from contextlib import contextmanager

from demo.children import Child, Echo

END_TIMEOUT_S = 2.0
"""A task that takes longer is killed, and the next run's worker rescues it."""
PAUSE_S_MIN = 1.0
PAUSE_S_MAX = 60.0


class Worker:
    """Runs ``keyspace_worker``, and starts it again when it has ended. ``echo`` gets its output, and news about it."""

    def __init__(self, echo: Echo) -> None:
        self._echo = echo
        self._pause_s = PAUSE_S_MIN
        self._start()

    def _start(self) -> None:
        self._process = Child("The worker", ["keyspace_worker"], {}, lambda line: self._echo(f"[worker] {line}"))
        self._started_s = time.monotonic()
        self._restart_at_s: float | None = None

    def watch(self) -> None:
        """Report a worker that has ended, and replace it after a pause. Call this regularly."""
        if self._process.is_running():
            return
        now_s = time.monotonic()
        if self._restart_at_s is None:
            if now_s - self._started_s > PAUSE_S_MAX:
                self._pause_s = PAUSE_S_MIN
            self._echo(f"[worker] has ended, exit code {self._process.wait()}. Restarting it in {self._pause_s:.0f} s.")
            self._restart_at_s = now_s + self._pause_s
            # A worker that cannot start must not fill the terminal.
            self._pause_s = min(2 * self._pause_s, PAUSE_S_MAX)
        elif now_s >= self._restart_at_s:
            self._start()
            self._echo("[worker] runs again")

    def end(self) -> None:
        """End the worker for good."""
        self._process.end(END_TIMEOUT_S)


@contextmanager
def task_worker(echo: Echo) -> Iterator[Worker]:
    """Run a worker for as long as the block runs."""
    worker = Worker(echo)
    try:
        yield worker
    finally:
        worker.end()
