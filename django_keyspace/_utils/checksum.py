"""``crc32`` as in ``zlib``. Uses ISA-L if it is installed, which is two to four times faster."""

try:
    from isal.isal_zlib import crc32 as crc32
except ImportError:  # there is no wheel for this processor
    from zlib import crc32 as crc32
