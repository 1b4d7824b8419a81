"""Tells whether other processes have a store open.

Each process holds a shared lock (``flock``) on the store's folder for as long as it has the store open. The kernel drops it when
the process ends, so a lock that is held proves that the store was not left by a crash of the machine. Cleaners of temporary
folders that respect such locks, as systemd's does, leave the folder alone.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
from collections.abc import Callable
from typing import Final

from django_keyspace.store.errors import OUT_OF_FILES
from django_keyspace.store.files.closed_descriptors import Identity, close_unless_reused, identity_of

_NOW: Final = fcntl.LOCK_NB


class Presence:
    """This process's lock on a folder, from construction until :meth:`close`. A forked child closes it, too.

    Arguments:
        path: the folder.
    """

    def __init__(self, path: str) -> None:
        self._folder = -1
        self._identity: Identity | None = None
        with contextlib.suppress(OSError):  # a file system without such locks
            self._folder = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            self._identity = identity_of(self._folder)
            fcntl.flock(self._folder, fcntl.LOCK_SH | _NOW)

    def close(self) -> None:
        """Give the lock up."""
        folder, self._folder = self._folder, -1
        close_unless_reused(folder, self._identity)


def is_in_use(path: str, readers_file: str) -> bool:
    """Return True if another process has the store open.

    This process must not: closing LMDB's table of readers would drop LMDB's own locks on it.

    Arguments:
        path: the store's folder.
        readers_file: path of LMDB's table of readers, which processes of any release lock.
    Raises:
        OSError: no more files can be opened now.
    """
    return is_present(path) or _is_locked(readers_file, os.O_RDWR, _lock_first_byte)


def is_present(path: str) -> bool:
    """Return True if any process, this one included, holds a :class:`Presence` on a folder."""
    return _is_locked(path, os.O_RDONLY, fcntl.flock)


def _is_locked(path: str, flags: int, lock: Callable[[int, int], object]) -> bool:
    try:
        descriptor = os.open(path, flags | os.O_CLOEXEC)
    except OSError as error:
        if error.errno in OUT_OF_FILES:
            raise
        return False
    try:
        lock(descriptor, fcntl.LOCK_EX | _NOW)
    except OSError as error:
        return error.errno in (errno.EAGAIN, errno.EACCES)
    finally:
        os.close(descriptor)
    return False


def _lock_first_byte(descriptor: int, how: int) -> None:
    fcntl.lockf(descriptor, how, 1, 0)
