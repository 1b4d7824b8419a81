"""Chooses a folder for temporary files that may be as large as a store."""

import contextlib
import os
import sys
import tempfile
from typing import Final

_ON_DISK: Final = "/var/tmp"


def folder_for_large_files() -> str:
    """Return ``TMPDIR`` or else the usual temporary folder, but avoid one that the system keeps in memory."""
    chosen = os.environ.get("TMPDIR", "")
    if _is_writable(chosen):
        return os.path.abspath(chosen)
    usual = tempfile.gettempdir()
    if not _is_in_memory(usual):
        return usual
    can_use_disk = _is_writable(_ON_DISK) and not _is_in_memory(_ON_DISK)
    return _ON_DISK if can_use_disk else usual


def _is_writable(folder: str) -> bool:
    return os.path.isdir(folder) and os.access(folder, os.W_OK | os.X_OK)


def _is_in_memory(folder: str) -> bool:
    if sys.platform == "linux":
        with contextlib.suppress(OSError), open("/proc/self/mountinfo", encoding="latin-1") as mounts:
            device = os.stat(folder).st_dev
            number = f" {os.major(device)}:{os.minor(device)} "
            return any(number in mount and " - tmpfs " in mount for mount in mounts)
    return False
