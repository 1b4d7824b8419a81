"""What macOS adds to ``posix.py``. ``linux.py`` documents the names."""

from __future__ import annotations

import fcntl
import os
import resource
import time
from collections.abc import Callable
from functools import cache, partial
from typing import Final

SYSTEM: Final[str] = "macOS"

# ---------------------------------------------------------------------------------------------------- files

_F_FULLFSYNC: Final = 51


def sync_file(descriptor: int) -> None:
    fcntl.fcntl(descriptor, _F_FULLFSYNC)  # fsync leaves the data in the drive's own memory


def sync_data(descriptor: int) -> None:
    sync_file(descriptor)


def preallocate(descriptor: int, size_bytes: int) -> bool:
    return False


def mount_table() -> str:
    return ""


# ---------------------------------------------------------------------------------------------------- clocks

# Unlike time.monotonic, this clock runs while the machine sleeps.
boot_ns: Final[Callable[[], int]] = partial(time.clock_gettime_ns, time.CLOCK_MONOTONIC)
steady_s: Final[Callable[[], float]] = partial(time.clock_gettime, time.CLOCK_MONOTONIC)
real_time_ns: Final[Callable[[], int]] = partial(time.clock_gettime_ns, time.CLOCK_REALTIME)


@cache
def read_boot_id() -> str:
    import subprocess

    command = ["/usr/sbin/sysctl", "-n", "kern.bootsessionuuid"]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()


# ---------------------------------------------------------------------------------------------------- processes

SO_COOKIE: Final[int] = 0


def process_space() -> str:
    return ""


def wiped_on_fork() -> memoryview | None:
    return None


def thread_exists(native_id: int | None) -> bool:
    return False


def resident_bytes() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss


def count_open_files() -> int | None:
    try:
        return len(os.listdir("/dev/fd")) - 1
    except OSError:
        return None
