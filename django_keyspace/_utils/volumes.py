"""Lets the root of a new volume count as an empty folder."""

from __future__ import annotations

import os
from typing import Final

LOST_AND_FOUND: Final = "lost+found"


def folder_content(path: str | os.PathLike[str]) -> list[str]:
    """Like ``os.listdir``, without the folder that belongs to the file system."""
    return [name for name in os.listdir(path) if name != LOST_AND_FOUND]
