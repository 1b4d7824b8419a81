"""Returns the process id without a system call, so that forks can be detected cheaply.

``os.getpid()`` makes a system call, which can take a fifth of a read. So the id is kept in a page that Linux zeroes in each
forked child, even if C code forks without Python's hooks. On other systems, :func:`process_id` is ``os.getpid``.
"""

import os
import sys
from collections.abc import Callable
from typing import Final

from django_keyspace._platform import was_forked, wiped_on_fork

_IMPORTING_PROCESS: Final = os.getpid()


def make_process_id(cache: memoryview | None) -> Callable[[], int]:
    """Return a function like ``os.getpid``, which caches the id in ``cache[0]``.

    ``cache`` is an array that the kernel zeroes in each forked child, so a child reads its own id on its first call.
    None means that the system has no such memory.
    """
    if cache is None:
        return os.getpid

    def read_and_cache_pid() -> int:
        cache[0] = pid = os.getpid()
        return pid

    def cached_pid() -> int:
        return cache[0] or read_and_cache_pid()

    return cached_pid


process_id = make_process_id(wiped_on_fork())
"""Return the id of this process."""


def is_child_process() -> bool:
    """Return whether this process is a fork, or was started by ``multiprocessing``."""
    multiprocessing = sys.modules.get("multiprocessing")
    if multiprocessing is not None and multiprocessing.parent_process() is not None:
        return True
    # Only the system knows of a fork that came before the import of this package.
    return os.getpid() != _IMPORTING_PROCESS or was_forked()
