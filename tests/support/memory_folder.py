"""Keeps the files of a test run in memory. Most tests create a store, whose flushes to a disk take longer than the test."""

import os
import shutil
import tempfile

import pytest

from django_keyspace._platform import IS_WINDOWS

MEMORY = "/dev/shm"
FREE_BYTES_MIN = 4 * 10**9


def is_usable() -> bool:
    """Return True if there is enough room, and tests may run the programs that they put there."""
    if IS_WINDOWS or not os.path.isdir(MEMORY) or not os.access(MEMORY, os.W_OK):
        return False
    status = os.statvfs(MEMORY)
    return status.f_bavail * status.f_frsize >= FREE_BYTES_MIN and not status.f_flag & os.ST_NOEXEC


def use(config: pytest.Config) -> None:
    """Point ``tmp_path`` and ``tempfile`` to a folder that is deleted after the run, unless the user has chosen one."""
    if os.environ.get("TMPDIR") or config.option.basetemp or not is_usable():
        return
    folder = tempfile.mkdtemp(prefix="ks.", dir=MEMORY)
    config.add_cleanup(lambda: shutil.rmtree(folder, ignore_errors=True))
    os.chmod(folder, 0o1777)  # some tests change their user
    os.environ["TMPDIR"] = tempfile.tempdir = folder
    config.option.basetemp = os.path.join(folder, "t")  # the path of a node's socket is limited to 100 bytes
