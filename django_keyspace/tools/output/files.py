"""Writes the files that a command's flags name."""

import contextlib
import os
import shutil
import stat
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any, Final

from django_keyspace._platform import change_owner, replace_file, sync_file, sync_folder
from django_keyspace._platform.temporary_files import folder_for_large_files
from django_keyspace.store.files.file_ownership import give_to_owner

_DESCRIPTOR_NAMES: Final = ("/dev/std", "/dev/fd/", "/proc/")


def is_stream(name: str) -> bool:
    """Return whether a path is written to directly, and not replaced."""
    # /dev/stdout may be a regular file that a shell has open: only writing through the name reaches it.
    if os.path.abspath(name).startswith(_DESCRIPTOR_NAMES):
        return True
    return os.path.exists(name) and not os.path.isfile(name)


def create_beside(path: str, suffix: str) -> str:
    """Return the name of a file beside another. If it is missing, create it, readable by no more users than the other."""
    name = os.path.realpath(path) + suffix
    with contextlib.suppress(FileExistsError):
        Path(name).touch(stat.S_IMODE(os.stat(path).st_mode) | stat.S_IWUSR, exist_ok=False)
        give_to_owner(name)
    return name


def copy_beside(path: str, suffix: str) -> str:
    """Copy a file to the name that :func:`create_beside` returns, sync the copy to the disk, and return that name."""
    name = create_beside(path, suffix)
    _overwrite(path, name)
    _sync_parent_folder(name)
    return name


@contextlib.contextmanager
def writing(path: str | os.PathLike[str], *, syncs: bool = False) -> Iterator[IO[str]]:
    """Open a UTF-8 text file whose content is replaced only if the block ends without an error.

    A pipe or a device is written to directly. Links are followed. An existing file keeps its owner, mode and hard
    links. Only its owner can read a new one.

    Arguments:
        syncs: wait for the disk, so that a power cut cannot leave an empty file in place of the earlier one.
    Raises:
        OSError: it cannot be written.
    """
    name = os.fspath(path)
    try:
        existing_stat: os.stat_result | None = os.stat(name)
    except FileNotFoundError:
        existing_stat = None
    if is_stream(name):
        with open(name, "w", encoding="utf-8", newline="\n") as stream:
            yield stream
        return
    target = os.path.realpath(name)
    # A rename would replace even a file that this user may not write.
    if existing_stat is not None and not os.access(target, os.W_OK):
        raise PermissionError(13, os.strerror(13), name)
    folder = os.path.dirname(target)
    # A writable file in a read-only folder is prepared elsewhere, and then overwritten.
    uses_same_folder = existing_stat is None or os.access(folder, os.W_OK | os.X_OK)
    descriptor, temporary = tempfile.mkstemp(
        prefix=f".{os.path.basename(target)}.", dir=folder if uses_same_folder else folder_for_large_files()
    )
    try:
        with open(descriptor, "w", encoding="utf-8", newline="\n") as stream:
            yield stream
            if syncs:
                _sync(stream)
        _move_into_place(temporary, target, existing_stat)
        if syncs:
            _sync_parent_folder(target)
    finally:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(temporary)


def _move_into_place(temporary: str, target: str, existing_stat: os.stat_result | None) -> None:
    """Move a finished file into place, or copy it over the existing file if a move would lose its owner or hard links.

    ``existing_stat`` is that of the target, or None if the target does not exist.
    """
    if existing_stat is None:
        # The file stays as private as mkstemp() has made it.
        give_to_owner(temporary)
        replace_file(temporary, target)
        return
    with contextlib.suppress(OSError):  # another owner, another filesystem, or a mounted file
        if existing_stat.st_nlink == 1:
            if os.stat(temporary).st_uid != existing_stat.st_uid or os.stat(temporary).st_gid != existing_stat.st_gid:
                change_owner(temporary, existing_stat.st_uid, existing_stat.st_gid)
            _copy_permissions(target, temporary)
            replace_file(temporary, target)
            return
    # The file has several hard links, or the attempt above has failed.
    _overwrite(temporary, target)


def _copy_permissions(path: str, temporary: str) -> None:
    """Give a new file the mode and the access list of another. Raises OSError if their modes still differ."""
    try:
        shutil.copystat(path, temporary)
    except OSError:
        # A share that refuses chmod gives all files one mode, so a file there can still be replaced atomically.
        if os.stat(temporary).st_mode != os.stat(path).st_mode:
            raise
    with contextlib.suppress(PermissionError):  # then copystat could not set the old times either
        os.utime(temporary)


def _overwrite(path: str, target: str) -> None:
    with open(path, "rb") as source, open(target, "r+b") as file:
        shutil.copyfileobj(source, file)
        file.truncate()
        _sync(file)


def _sync(file: IO[Any]) -> None:
    file.flush()
    sync_file(file.fileno())


def _sync_parent_folder(path: str) -> None:
    with contextlib.suppress(PermissionError):  # a user may be allowed to write to a folder, but not to list it
        sync_folder(os.path.dirname(path))
