"""A sleep for event loops that also ends in a test with frozen time."""

from __future__ import annotations

import asyncio
import inspect
import time


async def asleep(seconds: float) -> None:
    """Sleep without blocking the event loop."""
    if inspect.isbuiltin(time.monotonic):
        await asyncio.sleep(seconds)
    else:  # a test has replaced the clock, so the loop's timers may never fire
        await asyncio.to_thread(time.sleep, seconds)
