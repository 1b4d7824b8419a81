"""Gives the syncs of a server a stated delay, and counts them. Needs Linux and a C compiler."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

COMPILER = os.environ.get("CC", "cc")


class SlowSyncs:
    """One simulated disk.

    Arguments:
        folder: an empty folder for the library and its count.
        delay_ms: how much longer each sync takes.
    """

    def __init__(self, folder: Path, delay_ms: float) -> None:
        self._library = folder / "slow_syncs.so"
        self._count_file = folder / "syncs"
        self._delay_us = round(delay_ms * 1000)
        self._count_file.touch()
        self._count_file.chmod(0o666)  # PostgreSQL may run as another user
        source = Path(__file__).with_suffix(".c")
        subprocess.run([COMPILER, "-O2", "-shared", "-fPIC", "-o", self._library, source, "-ldl"], check=True)

    @contextmanager
    def for_new_processes(self) -> Iterator[None]:
        """Give this disk to the processes that the block starts."""
        variables = {
            "LD_PRELOAD": str(self._library),
            "SYNC_DELAY_US": str(self._delay_us),
            "SYNC_COUNT_FILE": str(self._count_file),
        }
        with mock.patch.dict(os.environ, variables):
            yield

    def count(self) -> int:
        """Return the number of syncs that those processes have begun."""
        return self._count_file.stat().st_size
