"""The folder that a restore creates. One restore at a time works in it, and a killed one can be repeated.

The staging subfolder is created first and removed last. It marks the other files as those of a restore.
"""

import contextlib
import os
from collections.abc import Iterator
from typing import Final

from django_keyspace._platform.processes import shell_command
from django_keyspace._utils.volumes import folder_content
from django_keyspace.exceptions import ConfigurationError, KeyspaceError
from django_keyspace.node.io.disk import NEW_SUFFIX, HostDisk
from django_keyspace.node.state.identity import IDENTITY_FILE
from django_keyspace.store.files.file_ownership import ignore_os_errors
from django_keyspace.store.files.folder import DATA_FILE, LOCK_FILE, STATE_FILE, Folder
from django_keyspace.store.files.unfinished_restore import STAGING_FOLDER, has_unfinished_restore
from django_keyspace.tools.transfer.run_lock import run_lock

_RUN_LOCK: Final = "restore.lock"
_MEMBER_FILES: Final = ("journal", "snapshots", IDENTITY_FILE + NEW_SUFFIX)
_LEFTOVERS: Final = (*_MEMBER_FILES, STATE_FILE + NEW_SUFFIX, STATE_FILE, LOCK_FILE)
"""What an interrupted restore leaves beside its staging folder. A member that has ever run has more files."""


@contextlib.contextmanager
def restore_target(data: str) -> Iterator[HostDisk]:
    """Yield a folder with a staging subfolder. The block completes it with a data file or a node's identity.

    If the block fails before that, its files are deleted.

    Raises:
        ConfigurationError: the folder is not empty, or another restore is working in it.
        StorageError: it cannot be written.
    """
    require_empty(data)
    disk = HostDisk(os.path.abspath(data))
    Folder(disk.root).create()
    disk.make_folder(STAGING_FOLDER)
    refusal = f"Another restore to {data} is running. Nothing was restored. Wait for it, or name another folder."
    try:
        with run_lock(disk.path(f"{STAGING_FOLDER}/{_RUN_LOCK}"), refusal):
            require_empty(data)  # the lock's last holder may have just finished
            try:
                # Start without the journal, snapshots and unfinished identity file of an interrupted restore.
                _empty_staging_and_remove(disk, _MEMBER_FILES)
                yield disk
            except BaseException:
                with contextlib.suppress(KeyspaceError):
                    # _LEFTOVERS also has the folder's state and lock files. But if the block has completed the folder
                    # before it failed, only the staging files go.
                    _empty_staging_and_remove(disk, _LEFTOVERS if has_unfinished_restore(data) else ())
                raise
            _empty_staging_and_remove(disk, ())
    finally:
        _remove_staging_folder(disk)


def _empty_staging_and_remove(disk: HostDisk, names: tuple[str, ...]) -> None:
    """Empty the staging folder, except for its lock. Then delete these files beside it."""
    for name in disk.list(STAGING_FOLDER):
        if name != _RUN_LOCK:
            disk.remove(f"{STAGING_FOLDER}/{name}")
    for name in names:
        disk.remove(name)


def _remove_staging_folder(disk: HostDisk) -> None:
    """Remove the staging folder, unless the next restore needs it to recognize other leftovers."""
    has_leftovers = has_unfinished_restore(disk.root) and any(map(disk.exists, _LEFTOVERS))
    if not has_leftovers:
        with ignore_os_errors():  # it holds the lock of another restore
            os.rmdir(disk.path(STAGING_FOLDER))


def require_empty(data: str) -> None:
    """Refuse a folder that is not empty, unless it holds only the leftovers of an interrupted restore.

    Raises:
        ConfigurationError: it is not empty, or a file.
    """
    if not os.path.lexists(data):
        return
    if not os.path.isdir(data):
        raise ConfigurationError(f"{data} is a file. Nothing was restored. Name a folder that does not exist yet.")
    names = set(folder_content(data))
    if not names:
        return
    if has_unfinished_restore(data) and names <= {STAGING_FOLDER, *_LEFTOVERS}:
        return
    # Unrelated files get a short refusal. For a store or a node's folder, the error also says how to replace it.
    if not names & {IDENTITY_FILE, DATA_FILE, STATE_FILE}:
        raise ConfigurationError(f"{data} is not empty. Nothing was restored. Name a new or empty folder.")
    content = "is the data folder of a node" if IDENTITY_FILE in names else "holds a store"
    raise ConfigurationError(
        f"{data} {content}. Nothing was restored. {replacement_advice(data)} For a working store, use "
        "--location instead, with or without --replace."
    )


def replacement_advice(folder: str) -> str:
    """Return how to restore in place of a folder that holds a store, damaged or not."""
    name = shell_command([folder])
    aside = shell_command([f"{os.path.normpath(folder)}.old"])
    return (
        f"To replace the store, stop the processes that use it, move it aside (mv {name} {aside}), and restore with "
        f"--data {name}. If it is damaged, keyspace_salvage recovers what is still readable."
    )
