"""Tells a process from the one that it was forked from, without a system call.

``os.getpid()`` asks the system each time, and that can take a fifth of a read. So the id is kept in a page of memory that Linux
empties in each forked child, also where a C program forks without Python's hooks. Elsewhere :func:`process_id` is ``os.getpid``.
"""

from __future__ import annotations

import mmap
import os
import sys
from collections.abc import Callable

_WIPE_ON_FORK = 18
"""Linux's ``MADV_WIPEONFORK``, which ``mmap`` has no name for."""
_NO_ADVICE = -1


def wiped_on_fork() -> memoryview | None:
    """Return numbers that are 0 here, and 0 again in each forked child; None where the system has nothing like it."""
    if sys.platform != "linux":
        return None
    page = mmap.mmap(-1, mmap.PAGESIZE, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    try:
        page.madvise(_WIPE_ON_FORK)
    except OSError:  # before Linux 4.14
        return None
    try:
        page.madvise(_NO_ADVICE)
    except OSError:
        return memoryview(page).cast("i")
    return None  # an emulator that accepts whatever it is told, and does nothing


def make_process_id(kept: memoryview | None) -> Callable[[], int]:
    """Return :func:`process_id`, which keeps the id in the first of some numbers that :func:`wiped_on_fork` has made."""
    if kept is None:
        return os.getpid

    def ask() -> int:
        kept[0] = found = os.getpid()
        return found

    def known_id() -> int:
        return kept[0] or ask()

    return known_id


process_id = make_process_id(wiped_on_fork())
"""Return the id of this process."""
