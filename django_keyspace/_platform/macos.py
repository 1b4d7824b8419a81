"""What macOS adds to ``posix.py``. ``linux.py`` documents the names."""

import errno
import fcntl
import os
import re
import resource
import time
from collections.abc import Callable
from functools import cache, partial
from typing import Final

SYSTEM: Final[str] = "macOS"

# ---------------------------------------------------------------------------------------------------- files

# With Apple silicon's own pages of 16 kB, a value of 6 kB would often take a page to itself.
LMDB_PAGE_BYTES: Final[int] = 4096

_F_FULLFSYNC: Final = 51
_UNSUPPORTED: Final = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY, errno.ENODEV)
_MOUNT: Final = re.compile(r"^.+? on (/.*) \(([^,()]+)[^()]*\)$", re.MULTILINE)
"""A line of ``mount``: ``//ada@server/files on /Volumes/My Files (smbfs, nodev, nosuid)``."""


def sync_file(descriptor: int) -> None:
    try:
        fcntl.fcntl(descriptor, _F_FULLFSYNC)  # fsync leaves the data in the drive's own memory
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise  # after an I/O error, a second sync may succeed although the data is lost
        os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    sync_file(descriptor)


def sync_folder(path: str) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        sync_file(descriptor)
    except OSError as error:
        if error.errno not in (*_UNSUPPORTED, errno.ENOSYS, errno.EBADF):
            raise
    finally:
        os.close(descriptor)


def write_back_range(descriptor: int, offset: int, size_bytes: int) -> bool:
    return False


def read_ahead(descriptor: int, offset: int, size_bytes: int) -> None:
    pass


def disable_copy_on_write(descriptor: int) -> bool:
    return True


def preallocate(descriptor: int, size_bytes: int) -> bool:
    return False


def mount_table() -> str:
    try:
        mounts = _MOUNT.findall(_output_of("/sbin/mount"))
    except OSError:
        return ""
    return "".join("device {} {}\n".format(point.replace(" ", r"\040"), kind) for point, kind in mounts)


def _output_of(*command: str) -> str:
    import subprocess

    return os.fsdecode(subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=False).stdout)


# ---------------------------------------------------------------------------------------------------- clocks

# Unlike time.monotonic, this clock runs while the machine sleeps.
boot_ns: Final[Callable[[], int]] = partial(time.clock_gettime_ns, time.CLOCK_MONOTONIC)
steady_s: Final[Callable[[], float]] = partial(time.clock_gettime, time.CLOCK_MONOTONIC)
real_time_ns: Final[Callable[[], int]] = partial(time.clock_gettime_ns, time.CLOCK_REALTIME)


@cache
def read_boot_id() -> str:
    return _output_of("/usr/sbin/sysctl", "-n", "kern.bootsessionuuid").strip()


# ---------------------------------------------------------------------------------------------------- processes

SO_COOKIE: Final[int] = 0


def process_space() -> str:
    return ""


def wiped_on_fork() -> memoryview | None:
    return None


def was_forked() -> bool:
    return False


def thread_exists(native_id: int | None) -> bool:
    return False


def resident_bytes() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss


def count_open_files() -> int | None:
    try:
        return len(os.listdir("/dev/fd")) - 1
    except OSError:
        return None
