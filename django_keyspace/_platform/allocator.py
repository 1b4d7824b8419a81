"""Lets a node's process reuse the memory of its buffers.

By default, glibc returns a large block to the kernel when it is freed, and the next one is faulted in page by page. A node frees
several such blocks for each large write.
"""

import os
import platform
from typing import Final

_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
BLOCK_BYTES_MAX: Final = 8 * 1024 * 1024
"""Larger blocks are still returned to the kernel as soon as they are freed."""
KEPT_BYTES: Final = 2 * BLOCK_BYTES_MAX
"""The free memory that glibc may keep at the end of a heap."""
_MALLOC_VARIABLES: Final = ("MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_", "GLIBC_TUNABLES")


def keep_freed_memory() -> None:
    """Make glibc keep freed memory. Does nothing with another allocator, or if the operator has tuned malloc."""
    libc, _ = platform.libc_ver()
    is_tuned = any(name in os.environ for name in _MALLOC_VARIABLES)
    if libc != "glibc" or is_tuned:
        return
    try:
        import ctypes

        mallopt = ctypes.CDLL(None).mallopt
    except ImportError, OSError, AttributeError:
        return  # Python was built without ctypes, or libc has no mallopt
    # Blocks below the first threshold come from the heap. The heap shrinks only if more than the second is free.
    mallopt(_M_MMAP_THRESHOLD, BLOCK_BYTES_MAX)
    mallopt(_M_TRIM_THRESHOLD, KEPT_BYTES)
