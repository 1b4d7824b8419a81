"""Rewrites the data of a store after a failed sync.

When Linux fails to write pages to the disk, it reports the error once and then treats the pages as written: the next
sync succeeds without them. They are still in the page cache for a while. So the data is read from there and written in
place, and only a sync after that says anything about the disk.
"""

import os
from typing import Final

from django_keyspace._platform import data_ranges, open_file, pread, sync_file
from django_keyspace.store.files.pacing import PacedWriter

_PIECE_BYTES: Final = 1024 * 1024


def write_anew(path: str) -> None:
    """Write every byte of a file over itself, and sync it. The caller holds the writer lock.

    Raises:
        OSError: the disk has failed again.
    """
    descriptor = open_file(path, os.O_RDWR)
    writer = PacedWriter(descriptor)
    try:
        for position, end in data_ranges(descriptor):
            while position < end:
                data = pread(descriptor, min(_PIECE_BYTES, end - position), position)
                if not data:  # the file ends earlier
                    break
                writer.write_at(position, data)
                position += len(data)
        sync_file(descriptor)
    finally:
        os.close(descriptor)
