"""The file ``keyspace.checkpoint``: the roots of the last state of a store that is known to be on the disk.

The file is one record with a checksum. It fits into a sector and is overwritten in place, as LMDB's meta pages are.

A writer locks the file while it compares and replaces the record. A signal handler that interrupts it may save a checkpoint too,
and cannot wait for that lock. So it closes the outer call's file, which releases the lock, and the outer call starts over.
"""

import os
import struct
import time
from io import FileIO
from threading import get_ident
from typing import Final, NamedTuple

import lmdb

from django_keyspace._platform import LOCK_EXCLUSIVE, UNLOCK, flock, sync_data, sync_folder
from django_keyspace._utils.checksum import crc32
from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace.store.clock import steady_s
from django_keyspace.store.files.file_ownership import create_file
from django_keyspace.store.files.page_check import ROOTS_BYTES, LmdbFile

FORMAT: Final = 1
_RECORD: Final = struct.Struct(f"<HQ{ROOTS_BYTES}s28s")
_CHECKSUM: Final = struct.Struct("<I")
_CONTENT_BYTES: Final = _RECORD.size + _CHECKSUM.size
_LOCK_WAIT_S: Final = 2.0

_locking_files: Final[dict[int, FileIO]] = {}
"""The file that each thread has locked, or is about to lock."""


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
            return _unpack(file.read(_CONTENT_BYTES))
    except FileNotFoundError:
        return None


def _unpack(content: bytes) -> Checkpoint | None:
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
        previous: a content of the file from before that state was chosen. It may belong to an earlier data file, with any id.
    Raises:
        OSError: the file could not be locked or written.
    """
    outer_file = _locking_files.pop(get_ident(), None)
    if outer_file is not None:
        outer_file.close()
    content = None
    while content is None:
        content = _try_to_save(path, checkpoint, previous)
    # A file without a record may be new, so its name must become durable too.
    if previous is None or len(content) < _CONTENT_BYTES or not any(content):
        sync_folder(os.path.dirname(path))


def _try_to_save(path: str, checkpoint: Checkpoint, previous: Checkpoint | None) -> bytes | None:
    """Write and sync the record, and return the former one. Return None if a reentrant call has closed the file first."""
    with _open_for_writing(path) as file:
        # Each step takes the file and not its descriptor, so that none can run once the file is closed.
        try:
            _locking_files[get_ident()] = file
            wait_for_lock(file)
            content = file.read(_CONTENT_BYTES)
            current = _unpack(content)
            is_superseded = current is not None and current != previous and current.transaction > checkpoint.transaction
            # A later checkpoint is written again. If its own sync has failed, the system counts it as written.
            record = _RECORD.pack(FORMAT, *(current if current and is_superseded else checkpoint))
            file.seek(0)
            file.write(record + _CHECKSUM.pack(crc32(record)))
            flock(file, UNLOCK)  # a process that freezes in the sync must not block others
            _locking_files.pop(get_ident(), None)
            sync_data(file.fileno())
        except ValueError as error:
            reraise_interrupt(error)
            if not file.closed:
                raise
            return None
        finally:
            _locking_files.pop(get_ident(), None)
    return content


def _open_for_writing(path: str) -> FileIO:
    try:
        return FileIO(path, "r+")
    except FileNotFoundError:
        return FileIO(create_file(path), "r+")


def wait_for_lock(file: int | FileIO) -> None:
    """Lock a file that other processes lock only briefly. Raises BlockingIOError after a bounded wait."""
    deadline_s = steady_s() + _LOCK_WAIT_S
    while True:
        try:
            return flock(file, LOCK_EXCLUSIVE)
        except BlockingIOError:
            if steady_s() > deadline_s:
                raise
            time.sleep(0.001)
