"""Packs the rows that a scan looks up into one string of bytes: each row follows its length, which has two bytes.

A node decodes and checks a list on its event loop, which takes long for the 100,000 values of an ``in`` lookup. It receives
packed rows as a single value, and the scan unpacks them on its thread.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from django_keyspace.exceptions import InvalidArgument
from django_keyspace.operations.arguments import KEY_BYTES_MAX

_LENGTH_BYTES: Final = 2


def pack_rows(rows: Iterable[bytes]) -> bytes:
    """Return some rows as one string of bytes."""
    return b"".join([len(row).to_bytes(_LENGTH_BYTES, "big") + row for row in rows])


def unpack_rows(packed: bytes) -> Iterator[bytes]:
    """Yield the rows that :func:`pack_rows` was given.

    Raises:
        InvalidArgument: a row is empty, too long or incomplete.
    """
    end = 0
    while end < len(packed):
        start = end + _LENGTH_BYTES
        length = int.from_bytes(packed[end:start], "big")
        end = start + length
        if not 0 < length <= KEY_BYTES_MAX or end > len(packed):
            raise InvalidArgument(f"Each packed row must be complete, and have 1 to {KEY_BYTES_MAX:,} bytes.")
        yield packed[start:end]
