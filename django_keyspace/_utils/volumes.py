"""Peculiarities of volumes: the root of a new one is not empty, and some have no size."""

import os
from typing import Final

LOST_AND_FOUND: Final = "lost+found"
UNLIMITED_BYTES: Final = 2**50
"""The free space of a file system that reports no size, such as ramfs, a tmpfs without a limit, or some FUSE mounts.

Their 0 free blocks do not mean that they are full. A number keeps the checks and alerts that compare free space working.
"""


def folder_content(path: str | os.PathLike[str]) -> list[str]:
    """Like ``os.listdir``, without the folder that belongs to the file system."""
    return [name for name in os.listdir(path) if name != LOST_AND_FOUND]
