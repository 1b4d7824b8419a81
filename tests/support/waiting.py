"""Waits for what another thread or process does."""

import asyncio
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

WAIT_S = 60
"""Far longer than anything takes on a busy machine: only a test that fails waits for so long."""


def await_condition(holds: Callable[[], Any], wait_s: float = WAIT_S, what: str = "it never came to hold") -> Any:
    """Wait until a function returns something true, and return that.

    Arguments:
        holds: the condition.
        wait_s: when to give up.
        what: what to say then.
    """
    give_up_s = time.monotonic() + wait_s
    while not (found := holds()):
        assert time.monotonic() < give_up_s, what
        time.sleep(0.002)
    return found


async def until(holds: Callable[[], Any], wait_s: float = WAIT_S, what: str = "it never came to hold") -> Any:
    """Async version of :func:`await_condition`: ``await until(...)``."""
    give_up_s = time.monotonic() + wait_s
    while not (found := holds()):
        assert time.monotonic() < give_up_s, what
        await asyncio.sleep(0.002)
    return found


def has_ended(pid: int) -> bool:
    """Return whether a process has ended, even if its parent has not waited for it yet."""
    if sys.platform != "linux":
        state = subprocess.run(["ps", "-o", "stat=", "-p", str(pid)], capture_output=True, text=True).stdout
        return state.strip()[:1] in "ZX"
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] in "ZX"
    except FileNotFoundError, ProcessLookupError:
        return True
