"""The record of a collection, which tells its length and size without reading its pages.

The payload of the record, little-endian::

    id of the pages (8 bytes), format (1), members (8), bytes of the pages (8), next page number (8), length of the first root (4)
    the roots of the trees

The fields before the roots are the *head*.
"""

import struct
from typing import Final

from django_keyspace.store.records.record import COLLECTION_TYPES, FLAGS_AT, HEADER_BYTES, TYPE_AT, Flag, payload_of

ID_BYTES: Final = 8
NO_ID: Final = bytes(ID_BYTES)
"""The id of a collection that has no pages."""
HEAD: Final = struct.Struct(f"<{ID_BYTES}sBQQQI")
# Positions among the fields of HEAD.
FORMAT_FIELD: Final = 1
_LENGTH_FIELD: Final = 2
_PAGE_BYTES_FIELD: Final = 3
_PAGED: Final = int(Flag.PAGED)


def length_of(record: bytes) -> int:
    """Return the number of members of the collection with this record."""
    return head_of(record)[_LENGTH_FIELD]


def size_of(record: bytes) -> int:
    """Return the bytes of any record, including the pages of a collection."""
    if not record[FLAGS_AT] & _PAGED:
        return len(record)
    return len(record) + head_of(record)[_PAGE_BYTES_FIELD]


def roots_of(record: bytes) -> list[bytes]:
    """Return the bytes of both roots; the second is empty unless it is a sorted set. Raises :class:`DamagedStore`."""
    payload = payload_of(record)
    first_root_end = HEAD.size + HEAD.unpack_from(payload)[-1]
    return [payload[HEAD.size : first_root_end], payload[first_root_end:]]


def head_of(record: bytes) -> tuple[bytes, int, int, int, int, int]:
    """Return the fields of a record's head, or zeros if the record is not a collection's."""
    if record[TYPE_AT] not in COLLECTION_TYPES or len(record) < HEADER_BYTES + HEAD.size:
        return NO_ID, 0, 0, 0, 0, 0
    return HEAD.unpack_from(record, HEADER_BYTES)
