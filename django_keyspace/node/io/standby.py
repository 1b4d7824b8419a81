"""The standby thread: a second event loop, which speaks for a node while its main loop is busy."""

import asyncio
import contextlib
import time
from collections.abc import Coroutine
from threading import Thread
from typing import Any, Final

from django_keyspace._platform import major_faults
from django_keyspace._platform.sockets import new_event_loop

_DISK_READ_MS: Final = 2.0


def others_work_ms() -> float:
    """Return the processor time that this process has used outside the calling thread.

    Finished reads of the store's pages count too: on a cold file and a busy disk, a loop makes progress
    with hardly any processor time.
    """
    other_threads_s = time.process_time() - time.thread_time()
    disk_reads_ms = major_faults() * _DISK_READ_MS
    return other_threads_s * 1000 + disk_reads_ms


class Standby:
    """Runs one coroutine on a thread and a loop of its own."""

    def __init__(self) -> None:
        self._running: tuple[asyncio.Task[None], Thread] | None = None

    def start(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine until :meth:`stop` cancels it."""
        task = new_event_loop().create_task(work)
        thread = Thread(target=_run, args=(task,), name="keyspace-standby", daemon=True)
        self._running = task, thread
        thread.start()

    def stop(self) -> None:
        """Cancel the coroutine, if there is one, and wait until the thread has exited."""
        if self._running is not None:
            (task, thread), self._running = self._running, None
            with contextlib.suppress(RuntimeError):  # the coroutine has failed, and its loop is closed
                task.get_loop().call_soon_threadsafe(task.cancel)
            thread.join()


def _run(task: asyncio.Task[None]) -> None:
    with asyncio.Runner(loop_factory=task.get_loop) as runner, contextlib.suppress(asyncio.CancelledError):
        runner.get_loop().run_until_complete(task)
