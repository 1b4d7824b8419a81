"""Timers for event loops that count real seconds, even in a test with frozen time.

freezegun replaces ``time.monotonic``, so a loop's own timers never fire. A thread then does the waiting.
"""

import asyncio
import contextlib
import threading
import time
from collections.abc import AsyncIterator, Callable
from types import BuiltinFunctionType
from typing import Any

from django_keyspace._platform.threads import DaemonThread


class _ThreadTimer:
    """A timer that waits on a thread of its own, and then runs its callback on the loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop, delay_s: float, callback: Callable[[], object]) -> None:
        self._callback = callback
        self._cancelled = threading.Event()
        DaemonThread(target=self._wait, args=(loop, delay_s), name="keyspace-timer").start()

    def cancel(self) -> None:
        self._cancelled.set()

    def _wait(self, loop: asyncio.AbstractEventLoop, delay_s: float) -> None:
        if not self._cancelled.wait(min(delay_s, threading.TIMEOUT_MAX)):
            with contextlib.suppress(RuntimeError):  # the loop has closed
                loop.call_soon_threadsafe(self._fire)

    def _fire(self) -> None:
        if not self._cancelled.is_set():
            self._callback()


type Timer = asyncio.TimerHandle | _ThreadTimer


def _has_real_clock() -> bool:
    return isinstance(time.monotonic, BuiltinFunctionType)


def call_later(loop: asyncio.AbstractEventLoop, delay_s: float, callback: Callable[[], object]) -> Timer:
    """Like ``loop.call_later``."""
    return loop.call_later(delay_s, callback) if _has_real_clock() else _ThreadTimer(loop, delay_s, callback)


@contextlib.asynccontextmanager
async def timeout(delay_s: float) -> AsyncIterator[None]:
    """Like ``asyncio.timeout``."""
    loop = asyncio.get_running_loop()
    async with asyncio.timeout(None) as limit:
        timer = call_later(loop, delay_s, lambda: limit.reschedule(loop.time()))
        try:
            yield
        finally:
            timer.cancel()


async def wait(task: asyncio.Future[Any], timeout_s: float) -> None:
    """Wait until a task is done or the time is up, without raising. The caller checks ``task.done()``.

    The task keeps running, even if the caller is cancelled.
    """
    loop = asyncio.get_running_loop()
    done_or_timed_out: asyncio.Future[None] = loop.create_future()

    def wake(_task: object = None) -> None:
        if not done_or_timed_out.done():
            done_or_timed_out.set_result(None)

    timer = call_later(loop, timeout_s, wake)
    task.add_done_callback(wake)
    try:
        await done_or_timed_out
    finally:
        timer.cancel()
        task.remove_done_callback(wake)


async def asleep(seconds: float) -> None:
    """Like ``asyncio.sleep``."""
    if _has_real_clock():
        await asyncio.sleep(seconds)
    else:
        await wait(asyncio.get_running_loop().create_future(), seconds)
