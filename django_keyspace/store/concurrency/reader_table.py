"""Direct access to ``lock.mdb``, LMDB's reader table, for operations that LMDB's API lacks.

The table has a slot of 64 bytes for each read transaction: transaction id, process id, thread id. A process that has the store
open also locks the byte whose offset is its process id. LMDB 0.9 and 1.0 agree on both.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import mmap
import os
import struct
from collections.abc import Iterator
from typing import Final

import lmdb

from django_keyspace.store.files.closed_descriptors import find_descriptors, identity_of, lowest_free

_SLOT_BYTES: Final = 64
_SLOT: Final = struct.Struct("@NiP")
_TRANSACTION: Final = struct.Struct("@N")
_SLOTS_USED: Final = struct.Struct("@IINI")
"""The start of the file: magic, format, last transaction, number of slots."""
_HEADER_SLOTS_MAX: Final = 4
_PROCESS_IDS: Final = 2**22
"""Process ids are smaller. A process that respects checkpoints locks a second byte, this far behind LMDB's."""
_POSITION: Final = 0x4B53_5250
"""Our descriptor stays at this position, which tells it from another file's more cheaply than ``fstat``."""

# Not threading.get_ident: gevent replaces that.
_thread_id: Final = ctypes.PYFUNCTYPE(ctypes.c_size_t)(("pthread_self", ctypes.PyDLL(None)))


class ReaderTable:
    """An open table of readers. Close it only together with the environment: closing drops LMDB's locks on the file.

    Arguments:
        path: the ``lock.mdb`` of an open environment.
    Raises:
        OSError: it cannot be opened.

    Attributes:
        descriptors: the descriptors that :meth:`close` closes, each with the identity of its file.
    """

    def __init__(self, path: str) -> None:
        self._pid = os.getpid()
        self._maps: list[mmap.mmap] = []  # one, unless a reentrant call has made another; none may be closed early
        self._file = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        found = os.fstat(self._file)
        self._identity = found.st_dev, found.st_ino
        self.descriptors = {self._file: self._identity}
        os.lseek(self._file, _POSITION, os.SEEK_SET)
        with contextlib.suppress(OSError):  # without the lock, others take this process for an earlier release
            fcntl.lockf(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, _PROCESS_IDS + self._pid)

    def close(self) -> None:
        """Close the file."""
        for table in self._maps:
            table.close()
        file, self._file = self._file, -1
        with contextlib.suppress(OSError):  # a daemon has closed it
            os.close(file)

    def is_lost(self) -> bool:
        """Return whether the program has closed this descriptor, and so LMDB's, which were opened just before it."""
        try:
            if os.lseek(self._file, 0, os.SEEK_CUR) == _POSITION:
                return False
        except OSError:
            return True
        return identity_of(self._file) != self._identity

    def backdate(self, reader: lmdb.Transaction, transaction: int) -> bool:
        """Make a read transaction of this thread protect the pages of an earlier state, until it ends.

        Arguments:
            reader: just begun. The caller holds the writer lock.
            transaction: id of a state whose pages have not been reused yet.
        Returns:
            False if the reader's slot was not found.
        """
        slot = _SLOT.pack(reader.id(), self._pid, _thread_id())
        try:
            table = self._maps[0] if self._maps else self._open_map()
            end = (_SLOTS_USED.unpack_from(table)[3] + _HEADER_SLOTS_MAX) * _SLOT_BYTES
            first = at = table.find(slot, 0, end)
            while at >= 0:  # an outer read of this thread has a slot that looks the same
                table[at : at + _TRANSACTION.size] = _TRANSACTION.pack(transaction)
                at = table.find(slot, at + _SLOT_BYTES, end)
        except (OSError, ValueError):  # no descriptor is left, or a reentrant call has closed the store
            return False
        return first >= 0

    def _open_map(self) -> mmap.mmap:
        first = lowest_free()
        self._maps.extend(map(mmap.mmap, [self._file], [0]))  # in one step: an interrupt must not drop the map
        self.descriptors |= find_descriptors([self._identity], 1, first)
        return self._maps[0]

    def has_earlier_releases(self) -> bool:
        """Return whether a process of release 0.1, or another program, has the store open. Needs the writer lock."""
        try:
            return not all(self._is_locked(_PROCESS_IDS + pid, 1) for pid in self._locked_bytes(1, _PROCESS_IDS))
        finally:
            os.lseek(self._file, _POSITION, os.SEEK_SET)

    def _locked_bytes(self, start: int, end: int) -> Iterator[int]:
        if not self._is_locked(start, end - start):
            return
        if end - start == 1:
            yield start
        else:
            middle = (start + end) // 2
            yield from self._locked_bytes(start, middle)
            yield from self._locked_bytes(middle, end)

    def _is_locked(self, start: int, length: int) -> bool:
        """Return whether another process has locked any byte of a range."""
        os.lseek(self._file, start, os.SEEK_SET)
        try:
            os.lockf(self._file, os.F_TEST, length)
        except OSError as error:
            return error.errno in (errno.EACCES, errno.EAGAIN)
        return False
