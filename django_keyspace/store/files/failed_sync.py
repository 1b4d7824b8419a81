"""Rewrites the data of a store after a failed sync.

When Linux fails to write pages to the disk, it reports the error once and then takes the pages for written: the next sync
succeeds without them. They are still in the page cache for a while. So the data is read from there and written in place, and only
a sync after that says anything about the disk.
"""

from __future__ import annotations

import errno
import os
from typing import Final

_PIECE_BYTES: Final = 1024 * 1024


def write_anew(path: str) -> None:
    """Write every byte of a file over itself, and sync it. The caller holds the writer lock.

    Raises:
        OSError: the disk has failed again.
    """
    descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    try:
        end = os.fstat(descriptor).st_size
        position = 0
        while (position := _seek(descriptor, position, os.SEEK_DATA, end, position)) < end:
            hole = _seek(descriptor, position, os.SEEK_HOLE, end, end)
            data = os.pread(descriptor, min(_PIECE_BYTES, hole - position), position)
            position += os.pwrite(descriptor, data, position)
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _seek(descriptor: int, position: int, what: int, end: int, unknown: int) -> int:
    """Return where the next data, or the next hole, begins; ``unknown`` if the file system cannot tell."""
    try:
        return os.lseek(descriptor, position, what)
    except OSError as error:
        return end if error.errno == errno.ENXIO else unknown
