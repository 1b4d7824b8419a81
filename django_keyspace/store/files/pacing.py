"""Sends large files to the disk in small steps.

The kernel accepts writes much faster than a disk does. If a gigabyte of them is then flushed at once, every other sync on that
disk waits behind it for seconds. In a cluster, each write waits for such a sync, that of the journal.
"""

import os
from typing import Final

from django_keyspace._platform import open_file, pwrite, sync_data, write_back_range

STEP_BYTES: Final = 4 * 2**20
"""A cloud disk writes this much in about 30 milliseconds."""
PIECE_BYTES: Final = 256 * 1024
"""How much of a copy of a store is received from LMDB at once."""


class PacedWriter:
    """Writes to an open file, and syncs it after every step. The methods raise OSError."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self._unsynced_bytes = 0

    def write_at(self, offset: int, data: bytes) -> None:
        """Write all of ``data``. Only :meth:`sync` guarantees that it is on the disk."""
        written = pwrite(self.descriptor, data, offset)
        while written < len(data):  # a short write: interrupted by a signal, or the disk is almost full
            written += pwrite(self.descriptor, data[written:], offset + written)
        self._unsynced_bytes += written
        if self._unsynced_bytes >= STEP_BYTES:
            self.sync()

    def sync(self) -> None:
        """Make the data and the file's size durable."""
        sync_data(self.descriptor)
        self._unsynced_bytes = 0


def write_back(path: str) -> None:
    """Send the dirty pages of a file that LMDB writes to the disk, a step at a time. This does not make them durable.

    Raises:
        OSError: some pages may never reach the disk, as after a failed sync.
    """
    descriptor = open_file(path, os.O_RDWR)
    try:
        for offset in range(0, os.fstat(descriptor).st_size, STEP_BYTES):
            if not write_back_range(descriptor, offset, STEP_BYTES):
                # This system cannot write back a range, so sync the whole file at once.
                sync_data(descriptor)
                return
    finally:
        os.close(descriptor)
