"""Returns the process id without a system call, so that forks can be detected cheaply.

``os.getpid()`` makes a system call, which can take a fifth of a read. So the id is kept in a page that Linux zeroes in each
forked child, even if C code forks without Python's hooks. On other systems, :func:`process_id` is ``os.getpid``.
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
    """Return an array of integers that is zeroed in each forked child, or None if the system does not support that."""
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
    return None  # an emulator that accepts any advice and ignores it


def make_process_id(kept: memoryview | None) -> Callable[[], int]:
    """Return :func:`process_id`, which caches the id in the first item of an array from :func:`wiped_on_fork`."""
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
