"""Converts between Redis strings and typed records."""

from typing import Final

from django_keyspace.dialects.redis.errors import NOT_AN_INTEGER
from django_keyspace.dialects.redis.protocol import ErrorReply
from django_keyspace.operations import Value
from django_keyspace.store.collections.words import float_text
from django_keyspace.store.records.plain_values import is_integer, plain_bytes, tag_of, text_type_of
from django_keyspace.store.records.record import Flag, ValueType, unpack_header

EVICTABLE: Final = int(Flag.EVICTABLE)


def value_of(data: bytes, flags: int = EVICTABLE) -> Value:
    """Return the value to store for a string: an integer, text or bytes."""
    return tag_of(data), flags, data


def piece_of(data: bytes, flags: int = EVICTABLE) -> Value:
    """Return the value to store for a string that may be appended to: text or bytes."""
    return text_type_of(data), flags, data


def data_of(record: bytes, bytes_max: int) -> bytes:
    """Return a record's value as a Redis string.

    Arguments:
        record: the stored record.
        bytes_max: the largest value that the node accepts.
    """
    data = plain_bytes(record, bytes_max)
    return float_text(data.decode()) if unpack_header(record)[0] == ValueType.FLOAT else data


def integer_of(data: bytes) -> int:
    """Parse a 64-bit integer. Raises :class:`ErrorReply`."""
    if is_integer(data):
        return int(data)
    raise ErrorReply(NOT_AN_INTEGER)


def float_value(text: bytes) -> Value:
    """Return the stored value for a sum: a float, in Python's notation unless that would lose digits."""
    short = repr(float(text))
    return int(ValueType.FLOAT), EVICTABLE, short.encode() if float_text(short) == text else text
