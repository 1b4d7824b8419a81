"""Lets a node's process reuse the memory of its buffers.

By default, glibc returns a large block to the kernel when it is freed, and the next one is faulted in page by page. A node frees
several such blocks for each large write.
"""

from __future__ import annotations

import os
import platform
from typing import Final

_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
BLOCK_BYTES_MAX: Final = 8 * 1024 * 1024
"""Larger blocks still go back at once."""
KEPT_BYTES: Final = 2 * BLOCK_BYTES_MAX
"""So much may stay free at the end of a heap."""
_SETTINGS: Final = ("MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_", "GLIBC_TUNABLES")


def keep_freed_memory() -> None:
    """Tell glibc so. Other allocators are left alone, and so is one that the operator has set up."""
    if platform.libc_ver()[0] != "glibc" or any(name in os.environ for name in _SETTINGS):
        return
    try:
        import ctypes

        set_option = ctypes.CDLL(None).mallopt
    except (ImportError, OSError, AttributeError):
        return  # a Python that was built without it
    set_option(_M_MMAP_THRESHOLD, BLOCK_BYTES_MAX)
    set_option(_M_TRIM_THRESHOLD, KEPT_BYTES)
