"""A fetch of the ``request`` level that is in flight, for which the process's other threads and tasks can wait.

Each wait has a deadline, and no lock is shared. So a sender that was interrupted, or is blocked, only delays the others.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable
from typing import NamedTuple

from django_keyspace.client.consistency import ReadNote
from django_keyspace.client.timers import call_later
from django_keyspace.store.clock import boot_ns

Fetched = tuple[dict[bytes, bytes | None], ReadNote]
"""The records by key, and the state that they are from."""


class Check:
    """A fetch in flight.

    Attributes:
        began_ns: it was sent after this moment.
        fetched: its result, once it has one.
        thread: the sender's thread.
    """

    __slots__ = ("_has_ended", "_wakers", "began_ns", "fetched", "thread")

    def __init__(self, began_ns: int) -> None:
        self.began_ns = began_ns
        self.fetched: Fetched | None = None
        self.thread = threading.get_ident()
        self._has_ended = False
        self._wakers: list[Callable[[], object]] = []

    def end(self) -> None:
        """Wake the waiting reads, whatever the outcome was."""
        self._has_ended = True
        for wake in self._wakers:
            with contextlib.suppress(RuntimeError):  # a task's loop has closed
                wake()

    def call_at_end(self, wake: Callable[[], object]) -> bool:
        """Register a callback. Returns False if the check has ended, so that the callback may never run."""
        self._wakers.append(wake)
        return not self._has_ended


class Wait(NamedTuple):
    """The step that waits until a check has ended, or until a deadline. Its result is whether the check has ended."""

    check: Check
    until_ns: int

    def block(self) -> bool:
        """Wait in this thread."""
        if self.check.thread == threading.get_ident():
            return False  # a signal handler, or a blocking call on an event loop, would hold up the sender
        gate = threading.Lock()
        gate.acquire()
        return not self.check.call_at_end(gate.release) or gate.acquire(timeout=self._left_s())

    async def suspend(self) -> bool:
        """Wait in this task. Returns False if the deadline has passed first. The check may end in any thread."""
        loop = asyncio.get_running_loop()
        loop_thread = threading.get_ident()
        ended: asyncio.Future[bool] = loop.create_future()

        def resolve(has_ended: bool) -> None:
            if not ended.done():
                ended.set_result(has_ended)

        def wake() -> None:
            if threading.get_ident() == loop_thread:
                resolve(True)  # Fast path: saves a system call.
            else:
                loop.call_soon_threadsafe(resolve, True)

        if not self.check.call_at_end(wake):
            return True
        timer = call_later(loop, self._left_s(), lambda: resolve(False))
        try:
            return await ended
        finally:
            timer.cancel()

    def _left_s(self) -> float:
        return max(self.until_ns - boot_ns(), 0) / 1e9
