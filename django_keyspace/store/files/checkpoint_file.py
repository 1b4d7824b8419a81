"""The file ``keyspace.checkpoint``: the roots of the last state of a store that is known to be on the disk.

The file is one record with a checksum. It fits into a sector and is overwritten in place, as LMDB's meta pages are.
"""

from __future__ import annotations

import os
import struct
import time
from typing import Final, NamedTuple

import lmdb

from django_keyspace._platform import LOCK_EXCLUSIVE, UNLOCK, flock, pwrite, sync_data, sync_folder
from django_keyspace._utils.checksum import crc32
from django_keyspace.store.clock import steady_s
from django_keyspace.store.files.file_ownership import create_file
from django_keyspace.store.files.page_check import ROOTS_BYTES, LmdbFile

FORMAT: Final = 1
_RECORD: Final = struct.Struct(f"<HQ{ROOTS_BYTES}s28s")
_CHECKSUM: Final = struct.Struct("<I")
_LOCK_WAIT_S: Final = 2.0


class Checkpoint(NamedTuple):
    """A state of a store.

    Attributes:
        transaction: LMDB's id of the commit that made it.
        roots: the content of LMDB's meta page for that commit.
        meta: the store's meta record in that state.
    """

    transaction: int
    roots: bytes
    meta: bytes

    def is_intact(self, data_path: str, limit_s: float) -> bool:
        """Return whether a data file still has this state. The check reads its trees for at most ``limit_s`` seconds.

        This finds a checkpoint that belongs to another file, or that a program has overwritten without withdrawing it.
        """
        try:
            with LmdbFile(data_path, self.roots) as file:
                file.check_all(limit_s)
                return self.meta in dict(file.main_records()).values()
        except lmdb.CorruptedError:
            return False


def read_checkpoint(path: str) -> Checkpoint | None:
    """Return the saved checkpoint, or None if the file is missing, damaged or of another format. Raises OSError."""
    try:
        with open(path, "rb", buffering=0) as file:
            content = file.read(_RECORD.size + _CHECKSUM.size)
    except FileNotFoundError:
        return None
    record = content[: _RECORD.size]
    if content[_RECORD.size :] != _CHECKSUM.pack(crc32(record)):
        return None
    version, *fields = _RECORD.unpack(record)
    return Checkpoint(*fields) if version == FORMAT else None


def save_checkpoint(path: str, checkpoint: Checkpoint, previous: Checkpoint | None) -> None:
    """Save a checkpoint durably, unless another thread or process has saved a later one meanwhile.

    Arguments:
        path: the file.
        checkpoint: a state that is synced.
        previous: what the file held before that state was chosen. It may belong to an earlier data file, with any id.
    Raises:
        OSError: the file could not be locked or written.
    """
    descriptor = create_file(path)
    try:
        wait_for_lock(descriptor)
        # Read it again under the lock. Overwrite it unless a concurrent writer has saved one that is at least as late.
        current = read_checkpoint(path)
        if current is None or current == previous or current.transaction < checkpoint.transaction:
            record = _RECORD.pack(FORMAT, *checkpoint)
            pwrite(descriptor, record + _CHECKSUM.pack(crc32(record)), 0)
        flock(descriptor, UNLOCK)  # a process that freezes in the sync must not block others
        sync_data(descriptor)
        if previous is None:
            # The file may be new, so its name must become durable too.
            sync_folder(os.path.dirname(path))
    finally:
        os.close(descriptor)


def wait_for_lock(descriptor: int) -> None:
    """Lock a file that other processes lock only briefly. Raises BlockingIOError after a bounded wait."""
    deadline_s = steady_s() + _LOCK_WAIT_S
    while True:
        try:
            return flock(descriptor, LOCK_EXCLUSIVE)
        except BlockingIOError:
            if steady_s() > deadline_s:
                raise
            time.sleep(0.001)
