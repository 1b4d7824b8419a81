"""Recognizes a backup or a dump that an operator has compressed."""

from typing import Final

COMPRESSED_STARTS: Final = (b"\x1f\x8b", b"BZh", b"\xfd7zXZ", b"PK\x03\x04", b"\x5d\0\0", b"\x28\xb5\x2f\xfd")
"""How gzip, bzip2, xz, zip, lzma and zstd files begin."""


def is_compressed(path: str) -> bool:
    """Return whether a file is compressed. Raises OSError."""
    with open(path, "rb") as file:
        start = file.read(max(map(len, COMPRESSED_STARTS)))
    return start.startswith(COMPRESSED_STARTS)
