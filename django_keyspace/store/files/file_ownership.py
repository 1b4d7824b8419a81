"""Creates files and folders that belong to the owner of their parent folder, even when root runs the program.

A command that root runs once must not lock a site out of its own store. So whatever root creates in another user's folder is
given to that owner at once. Other users cannot give files away, and need not.

Several users can share a store through a group, as with Git's shared repositories: its folder is writable for the group and has
the setgid bit (``chmod 2770``). Then the files in it are writable for the group, too.

No descriptor that is opened here has one of the numbers of the standard files. A process that started without them would
otherwise print into the file.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterator
from typing import Final

from django_keyspace._platform import change_mode, change_owner, duplicate_above, open_file, sync_folder, user_id
from django_keyspace._utils.interrupts import reraise_interrupt

_STANDARD_FILES: Final = 3
_HIGH_NUMBER: Final = 512
_FOR_THE_GROUP: Final = stat.S_IRGRP | stat.S_IWGRP


@contextlib.contextmanager
def ignore_os_errors() -> Iterator[None]:
    """Like ``suppress(OSError)``, but let a signal handler's ``TimeoutError`` pass."""
    try:
        yield
    except OSError as error:
        reraise_interrupt(error)


def create_file(path: str, flags: int = os.O_RDWR | os.O_CREAT, mode: int = 0o600, *, for_path: str = "") -> int:
    """Open a file, as ``os.open`` does. A new one belongs to the owner of its folder.

    Arguments:
        path: the file.
        flags: with ``os.O_CREAT``.
        mode: of a new file.
        for_path: the file whose place it will take, if root owns the folder itself: then that file's owner stays.
    Returns:
        The descriptor.
    Raises:
        OSError: it cannot be opened.
    """
    occupy_standard_files()
    try:
        # Only a file that was made here is given away: an existing one could be a link to another user's file.
        descriptor = open_file(path, flags | os.O_EXCL, mode)
    except FileExistsError:
        if flags & os.O_EXCL:
            raise
        return open_file(path, flags, mode)
    owner = _owner_to_be(path, for_path)
    with ignore_os_errors():  # a file system without owners
        if owner is not None:
            change_owner(descriptor, *owner)
        if _is_shared(path):
            change_mode(descriptor, mode | _FOR_THE_GROUP)
    return descriptor


def make_folders(path: str, mode: int = 0o700) -> None:
    """Make a folder and those above it that are missing, each for the owner of the one that it lies in.

    Raises:
        OSError: one cannot be made; ``FileExistsError`` if a file is in the way.
    """
    path = os.path.abspath(path)
    if os.path.isdir(path):
        return
    parent = os.path.dirname(path)
    if not os.path.lexists(parent):
        make_folders(parent, mode)
    try:
        os.mkdir(path, mode)
    except FileExistsError:
        if not os.path.isdir(path):
            raise
    else:
        give_to_owner(path)
        with contextlib.suppress(OSError):  # a folder that may not be read, or a file system that syncs none
            sync_folder(parent)


def give_to_owner(path: str) -> None:
    """Give a file, socket or folder to the owner of the folder that it lies in, if root runs this; and a file to its group.

    Links are not followed, and a file that has other names as well is left alone.
    """
    owner = _owner_to_be(path)
    with contextlib.suppress(OSError):  # a file system without owners, or there is no such file
        found = os.lstat(path)
        if owner is not None and found.st_uid != owner[0] and (found.st_nlink == 1 or stat.S_ISDIR(found.st_mode)):
            change_owner(path, *owner)
        is_own = found.st_uid == user_id() or owner is not None
        if is_own and stat.S_ISREG(found.st_mode) and found.st_nlink == 1 and _is_shared(path):
            change_mode(path, stat.S_IMODE(found.st_mode) | _FOR_THE_GROUP)


def occupy_standard_files() -> None:
    """Open the null device for standard input, output and error where the process has none."""
    with ignore_os_errors():  # no more files can be opened, so these are; or there is no null device
        while (descriptor := os.open(os.devnull, os.O_RDWR)) < _STANDARD_FILES:
            os.set_inheritable(descriptor, True)
        os.close(descriptor)


def move_up(descriptor: int) -> int:
    """Give a descriptor a high number, and return that.

    If a daemon closes all descriptors, the files that it opens next take the low numbers. A high one stays closed, which shows
    when it is used.
    """
    with contextlib.suppress(OSError):  # the process may open too few files
        moved = duplicate_above(descriptor, _HIGH_NUMBER)
        os.close(descriptor)
        return moved
    return descriptor


def this_user() -> str:
    """Return the words for the current user in a message."""
    return "this user" if user_id() is None else f"this user (uid {user_id()})"


def _is_shared(path: str) -> bool:
    """Return whether the folder of a file is shared with a group, but not with all users."""
    mode = os.stat(os.path.dirname(os.path.abspath(path))).st_mode
    return mode & (stat.S_ISGID | stat.S_IWGRP | stat.S_IWOTH) == stat.S_ISGID | stat.S_IWGRP


def _owner_to_be(path: str, for_path: str = "") -> tuple[int, int] | None:
    """Return the user and group to give a file to, or None if it needs no new owner."""
    if user_id() != 0:
        return None
    try:
        found = os.stat(os.path.dirname(os.path.abspath(path)))
    except FileNotFoundError:
        return None
    if found.st_uid == 0 and for_path:
        with contextlib.suppress(FileNotFoundError):
            found = os.lstat(for_path)
    return (found.st_uid, found.st_gid) if found.st_uid != 0 else None
