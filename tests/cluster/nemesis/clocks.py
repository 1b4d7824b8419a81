"""An adjustable wall clock for each node. The machine's clock and the monotonic clocks are unaffected.

Each node starts with a module that adds an offset, read from a file, to the wall clock.
"""

import struct
from pathlib import Path

_OFFSET = struct.Struct("=q")
_MODULE = """
import mmap, os, struct, time

with open(os.environ["KEYSPACE_TEST_CLOCK"], "rb") as file:
    offset = mmap.mmap(file.fileno(), 8, access=mmap.ACCESS_READ)


def offset_ns():
    return struct.unpack_from("=q", offset)[0]


def shifted(read, unit):
    return lambda: read() + offset_ns() / unit if unit > 1 else read() + offset_ns()


def shifted_one(read, unit):
    def clock(number):
        found = read(number)
        if number not in (time.CLOCK_REALTIME, 5):  # 5 is the coarse one of Linux
            return found
        return found + (offset_ns() / unit if unit > 1 else offset_ns())

    return clock


time.time, time.time_ns = shifted(time.time, 10**9), shifted(time.time_ns, 1)
time.clock_gettime, time.clock_gettime_ns = shifted_one(time.clock_gettime, 10**9), shifted_one(time.clock_gettime_ns, 1)
"""


class Clocks:
    """The wall clocks of nodes.

    Arguments:
        folder: for the module and the offsets.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "sitecustomize.py").write_text(_MODULE)

    def within(self, name: str) -> list[str]:
        """The command prefix for a node. Its clock is correct until it is set."""
        if not self._file(name).exists():
            self.set(name, 0)
        words = f'PYTHONPATH="$0:$PYTHONPATH" KEYSPACE_TEST_CLOCK="$0/{name}" exec "$@"'
        return ["sh", "-c", words, str(self._folder)]

    def set(self, name: str, ahead_s: int) -> None:
        """Set a clock so many seconds ahead of the machine's, or behind it."""
        with self._file(name).open("r+b" if self._file(name).exists() else "wb") as file:
            file.write(_OFFSET.pack(ahead_s * 10**9))

    def _file(self, name: str) -> Path:
        return self._folder / name
