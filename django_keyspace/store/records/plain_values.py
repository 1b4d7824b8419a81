"""Converts between records and the plain bytes that clients of other servers send and read."""

import re
from typing import Final

from django_keyspace.exceptions import WrongType
from django_keyspace.operations import INT64_MAX, INT64_MIN
from django_keyspace.store.records.record import (
    COLLECTION_TYPES,
    TYPE_AT,
    Flag,
    ValueType,
    inflate,
    is_signed,
    payload_of,
    unpack_header,
)

_SIGNATURE_BYTES: Final = 16
"""The size of the signature that Django's cache puts before a pickle."""
_INTEGER: Final = re.compile(rb"0|-?[1-9][0-9]{0,18}").fullmatch


def is_integer(data: bytes) -> bool:
    """Returns True for a decimal integer of at most 64 bits, in its shortest form."""
    return _INTEGER(data) is not None and INT64_MIN <= int(data) <= INT64_MAX


def tag_of(data: bytes) -> int:
    """Returns the type under which bytes are stored: an integer, text or bytes."""
    return int(ValueType.INTEGER) if is_integer(data) else text_type_of(data)


def text_type_of(data: bytes) -> int:
    """Returns the type of bytes to which others may be appended: text or bytes."""
    try:
        data.decode()
    except UnicodeDecodeError:
        return int(ValueType.BYTES)
    return int(ValueType.TEXT)


def plain_bytes(record: bytes, bytes_max: int) -> bytes:
    """Returns a record's value without the signature and the compression of Django's cache.

    Arguments:
        record: the stored record.
        bytes_max: the largest value that the node accepts.
    Raises:
        DamagedStore: the payload is corrupted.
        WrongType: the record is a collection.
    """
    if record[TYPE_AT] in COLLECTION_TYPES:
        raise WrongType(f"The key holds a {COLLECTION_TYPES[record[TYPE_AT]]}, not a single value.")
    if record[TYPE_AT] == ValueType.PLACEHOLDER:  # its bytes may hold a value whose tags were invalidated
        return b""
    flags = unpack_header(record)[1]
    data = payload_of(record)
    if is_signed(record):
        data = data[_SIGNATURE_BYTES:]
    return inflate(data, bytes_max) if flags & Flag.COMPRESSED else data
