"""``crc32`` as in ``zlib``, by ISA-L where it is installed: that takes half the time for short data and a quarter for long."""

from __future__ import annotations

try:
    from isal.isal_zlib import crc32 as crc32
except ImportError:  # there is no wheel for this processor
    from zlib import crc32 as crc32
