"""Returns the process id without a system call, so that forks can be detected cheaply.

``os.getpid()`` makes a system call, which can take a fifth of a read. So the id is kept in a page that Linux zeroes in each
forked child, even if C code forks without Python's hooks. On other systems, :func:`process_id` is ``os.getpid``.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import Final

from django_keyspace._platform import was_forked, wiped_on_fork

_IMPORTING_PROCESS: Final = os.getpid()


def make_process_id(kept: memoryview | None) -> Callable[[], int]:
    """Return :func:`process_id`, which caches the id in the first item of an array from ``wiped_on_fork``."""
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


def is_child_process() -> bool:
    """Return whether this process is a fork, or was started by ``multiprocessing``."""
    multiprocessing = sys.modules.get("multiprocessing")
    if multiprocessing is not None and multiprocessing.parent_process() is not None:
        return True
    # Only the system knows of a fork that came before the import of this package.
    return os.getpid() != _IMPORTING_PROCESS or was_forked()
