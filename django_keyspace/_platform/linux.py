"""What Linux adds to ``posix.py``. Systems other than macOS and Windows get this module too, so each name has a fallback."""

import errno
import fcntl
import mmap
import os
import resource
import sys
import time
from array import array
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from typing import Final

from django_keyspace._utils.interrupts import reraise_interrupt

_IS_LINUX: Final = sys.platform == "linux"

SYSTEM: Final[str] = "Linux" if _IS_LINUX else os.uname().sysname
"""The name of the system, for messages."""

# ---------------------------------------------------------------------------------------------------- files

LMDB_PAGE_BYTES: Final[int] = mmap.PAGESIZE
"""The page size of new data files."""
_READ_AHEAD_BYTES: Final = 128 * 1024
"""Linux cuts a longer request down to the disk's read-ahead size, whose default is this."""
_HAS_FILE_FLAGS: Final = _IS_LINUX and os.uname().machine in (
    "x86_64",
    "aarch64",
)  # the numbers depend on the processor
_SYNC_FILE_RANGE_WRITE_AND_WAIT: Final = 7
_FS_IOC_GETFLAGS: Final = 0x80086601
_FS_IOC_SETFLAGS: Final = 0x40086602
_FS_NOCOW_FL: Final = 0x00800000
_FS_COMPRESSION_FLAGS: Final = 0x00000404


def sync_file(descriptor: int) -> None:
    """Sync a file's data and metadata to the disk. Raises OSError."""
    os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Like :func:`sync_file`, but may leave out the file's times."""
    os.fdatasync(descriptor)


def write_back_range(descriptor: int, offset: int, size_bytes: int) -> bool:
    """Send the dirty pages in a part of a file to the disk, and wait for them.

    Returns False if the system cannot do that. Raises OSError.
    """
    call = _load_sync_file_range()
    code = errno.ENOSYS if call is None else call(descriptor, offset, size_bytes)
    if code not in (0, errno.ENOSYS, errno.EINVAL, errno.EOPNOTSUPP, errno.EPERM):
        raise OSError(code, os.strerror(code))
    return not code


@cache
def _load_sync_file_range() -> Callable[[int, int, int], int] | None:
    """Return that system call as a function whose result is the error number. The module ``os`` lacks it."""
    try:
        import ctypes

        call = ctypes.CDLL(None, use_errno=True).sync_file_range
    except ImportError, OSError, AttributeError:
        return None
    call.argtypes = ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint
    return lambda *arguments: ctypes.get_errno() if call(*arguments, _SYNC_FILE_RANGE_WRITE_AND_WAIT) else 0


def preallocate(descriptor: int, size_bytes: int) -> bool:
    """Give a file all blocks up to a size. Returns False if the file system cannot; raises OSError if the disk is full."""
    try:
        os.posix_fallocate(descriptor, 0, size_bytes)
    except AttributeError:
        return False
    except OSError as error:
        if error.errno not in (errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS):
            raise
        return False
    return True


def read_ahead(descriptor: int, offset: int, size_bytes: int) -> None:
    """Ask the system to read a part of a file into the page cache. Raises OSError."""
    if not _IS_LINUX:
        return
    end = offset + size_bytes
    for start in range(offset, end, _READ_AHEAD_BYTES):
        os.posix_fadvise(descriptor, start, min(_READ_AHEAD_BYTES, end - start), os.POSIX_FADV_WILLNEED)


def disable_copy_on_write(descriptor: int) -> bool:
    """Have btrfs overwrite a file in place. Otherwise, writing to its mapping on a full disk kills the process.

    This sets the file's NOCOW flag, as ``chattr +C`` does. Returns False if the file must be recreated for that,
    because btrfs ignores the request unless a file is empty. Returns True if the flag is set, or cannot be used here at
    all.
    """
    if not _HAS_FILE_FLAGS:
        return True
    # A buffer with one integer, which the ioctl calls read and fill.
    flags = array("I", [0])
    try:
        fcntl.ioctl(descriptor, _FS_IOC_GETFLAGS, flags)
        if not flags[0] & _FS_NOCOW_FL:
            # btrfs refuses NOCOW together with compression. Reading the flags back shows whether it has obeyed.
            flags[0] = flags[0] & ~_FS_COMPRESSION_FLAGS | _FS_NOCOW_FL
            fcntl.ioctl(descriptor, _FS_IOC_SETFLAGS, flags)
            fcntl.ioctl(descriptor, _FS_IOC_GETFLAGS, flags)
    except OSError as error:  # the file system has no such flag
        # An OSError can also come from a signal handler, and must then propagate.
        reraise_interrupt(error)
        return True
    return bool(flags[0] & _FS_NOCOW_FL)


def mount_table() -> str:
    """Return a line for each mounted file system: device, mount point and type. Empty if the system does not tell."""
    try:
        return Path("/proc/self/mounts").read_text()
    except OSError:
        return ""


# ---------------------------------------------------------------------------------------------------- clocks

_CLOCK_REALTIME_COARSE: Final = 5

boot_ns: Final[Callable[[], int]] = partial(
    time.clock_gettime_ns, getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
)
"""Return the nanoseconds since the machine started, time in suspend included. All processes of a host agree."""

steady_s: Final[Callable[[], float]] = partial(time.clock_gettime, time.CLOCK_MONOTONIC)
"""Return the seconds of a monotonic clock that packages which freeze time leave alone."""

real_time_ns: Final[Callable[[], int]] = partial(
    time.clock_gettime_ns, _CLOCK_REALTIME_COARSE if _IS_LINUX else time.CLOCK_REALTIME
)
"""Return the nanoseconds since the epoch, roughly, from a clock that packages which freeze time leave alone."""


def read_boot_id() -> str:
    """Return a name for this boot of the machine. Raises OSError if the system does not tell."""
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


# ---------------------------------------------------------------------------------------------------- processes

SO_COOKIE: Final[int] = 57 if _IS_LINUX and os.uname().machine in ("x86_64", "aarch64") else 0
"""The socket option for a number that no other socket gets, or 0 if there is none."""
_FLAGS_FIELD: Final = 6
"""The position of the kernel's flags in ``/proc/self/stat``, after the name."""
_PF_FORKNOEXEC: Final = 0x40
_MADV_WIPEONFORK: Final = 18
_INVALID_ADVICE: Final = -1


def process_space() -> str:
    """Return the id of this process's pid namespace, or an empty string if it is unknown.

    LMDB knows its readers by process id alone: only processes of one namespace may have a store open.
    """
    try:
        return os.readlink("/proc/self/ns/pid")
    except OSError:
        return ""


def wiped_on_fork() -> memoryview | None:
    """Return an array of integers that is zeroed in each forked child, or None if the system does not support that."""
    if not _IS_LINUX:
        return None
    page = mmap.mmap(-1, mmap.PAGESIZE, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    try:
        page.madvise(_MADV_WIPEONFORK)
    except OSError:  # before Linux 4.14
        return None
    try:
        # A real kernel refuses invalid advice, which shows that it has understood the advice above.
        page.madvise(_INVALID_ADVICE)
    except OSError:
        return memoryview(page).cast("i")
    return None  # an emulator that accepts any advice and ignores it


def was_forked() -> bool:
    """Return whether this process is a fork that has started no other program. False if the system cannot tell."""
    try:
        stat = Path("/proc/self/stat").read_bytes()
    except OSError:
        return False
    _, _, after_name = stat.rpartition(b")")  # the name may contain spaces and parentheses
    flags = int(after_name.split()[_FLAGS_FIELD])
    return bool(flags & _PF_FORKNOEXEC)


def thread_exists(native_id: int | None) -> bool:
    """Return whether the system still counts a thread of this process. False if it does not tell."""
    return os.path.exists(f"/proc/self/task/{native_id}")


def resident_bytes() -> int:
    """Return how much memory this process takes now, or else at its peak."""
    try:
        with open("/proc/self/statm", encoding="ascii") as file:
            return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except OSError:
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024


def count_open_files() -> int | None:
    """Return how many files and sockets this process has open, or None if the system does not tell."""
    try:
        return len(os.listdir("/proc/self/fd")) - 1
    except OSError:
        return None
