"""The temporary folders in which a restore unpacks a backup, or tries it out."""

import contextlib
import errno
import os
from collections.abc import Iterator
from tempfile import TemporaryDirectory

from django_keyspace._platform.temporary_files import folder_for_large_files
from django_keyspace.exceptions import NoSpace, StorageError


def scratch_folder(parent: str | None = None) -> TemporaryDirectory[str]:
    """Create a temporary folder, by default on a disk. Raises StorageError."""
    try:
        return TemporaryDirectory(prefix="keyspace-restore-", dir=parent or folder_for_large_files())
    except OSError as error:
        remedy = "" if parent else " Set TMPDIR to a writable folder with free space."
        raise StorageError(f"A temporary folder cannot be created: {error}.{remedy}") from error


@contextlib.contextmanager
def needing_room(folder: str, purpose: str) -> Iterator[None]:
    """Turn a full disk during the block into an error that names a scratch folder's parent, and suggests ``TMPDIR``.

    The folder itself is about to be removed. ``purpose`` completes the sentence "... has no room to".
    """
    try:
        yield
    except StorageError as error:
        if not isinstance(error, NoSpace) and getattr(error.__cause__, "errno", None) != errno.ENOSPC:
            raise
        raise NoSpace(
            f"The temporary folder {os.path.dirname(folder)} has no room to {purpose}. Free some space there, or set "
            "TMPDIR to a folder on a larger disk."
        ) from error
