"""A lock file that refuses a second run of a command. The system releases it if the first is killed."""

import contextlib
import errno
import os
import stat
from collections.abc import Iterator
from typing import Final

from django_keyspace._platform import LOCK_EXCLUSIVE, LOCK_SHARED, change_mode, flock, open_file, remove_file
from django_keyspace.exceptions import ConfigurationError, DiskFailed
from django_keyspace.node.io.disk import disk_error
from django_keyspace.store.files.file_ownership import create_file, ignore_os_errors

_READABLE_BY_ALL: Final = stat.S_IRUSR | stat.S_IRGRP | stat.S_IROTH
"""The file is empty. If a run is killed, the next one must be able to lock it, even as another user."""


@contextlib.contextmanager
def run_lock(path: str, refusal: str) -> Iterator[None]:
    """Create and lock a file, and delete it at the end of the block.

    Raises:
        ConfigurationError: another run holds the lock. The message is ``refusal``.
        NoSpace, DiskFailed: the file cannot be opened.
    """
    while True:
        with contextlib.ExitStack() as stack:
            descriptor = _open(path)
            stack.callback(os.close, descriptor)
            if _is_held_elsewhere(descriptor):
                raise ConfigurationError(refusal)
            if not _is_still_at(descriptor, path):
                continue  # its last holder has deleted it since we opened it
            stack.callback(_remove, path)
            yield
            return


def _open(path: str) -> int:
    try:
        with contextlib.suppress(FileExistsError):
            return _create(path)
        return _open_existing(path)
    except OSError as error:
        raise disk_error(error, "create", path) from error


def _create(path: str) -> int:
    descriptor = create_file(path, os.O_RDWR | os.O_CREAT | os.O_EXCL)
    with ignore_os_errors():  # a file system without permissions
        # The mode of a new file would be subject to the umask.
        change_mode(descriptor, stat.S_IMODE(os.fstat(descriptor).st_mode) | _READABLE_BY_ALL)
    return descriptor


def _open_existing(path: str) -> int:
    """Open an existing lock file for writing, or only for reading if it belongs to another user."""
    with contextlib.suppress(PermissionError):  # it belongs to another user
        return create_file(path)  # its holder may have just deleted it
    try:
        return open_file(path, os.O_RDONLY)
    except PermissionError as error:
        # Deleting it here could let two runs overlap.
        raise DiskFailed(
            f"The lock file {path} cannot be opened: {error.strerror}. Unless another user is running this command, "
            "delete that file."
        ) from error


def _is_held_elsewhere(descriptor: int, operation: int = LOCK_EXCLUSIVE) -> bool:
    """Try to acquire the lock without waiting. Returns True if another process holds it."""
    try:
        flock(descriptor, operation)
    except OSError as error:
        if error.errno == errno.EBADF and operation == LOCK_EXCLUSIVE:
            # NFS grants only a shared lock on a file that is open for reading. That still conflicts with its owner's.
            return _is_held_elsewhere(descriptor, LOCK_SHARED)
        # Some network file systems have no locks at all. That must not cost a site its backups.
        return error.errno in (errno.EAGAIN, errno.EACCES)
    return False


def _is_still_at(descriptor: int, path: str) -> bool:
    try:
        return os.path.samestat(os.fstat(descriptor), os.stat(path))
    except FileNotFoundError:
        return False


def _remove(path: str) -> None:
    with ignore_os_errors():  # the next run uses the file again
        remove_file(path)
