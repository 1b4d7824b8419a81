"""Converts between Redis strings and typed records."""

from __future__ import annotations

import re
from decimal import Decimal
from fractions import Fraction
from math import isfinite
from typing import Final

from django_keyspace.operations import Value
from django_keyspace.store.plain_values import is_integer, plain_bytes, tag_of, text_tag_of
from django_keyspace.store.record import Flag, Tag, unpack_header
from django_keyspace.store.redis.errors import NOT_AN_INTEGER
from django_keyspace.store.redis.protocol import ErrorReply

EVICTABLE: Final = int(Flag.EVICTABLE)
NOT_FINITE: Final = "ERR increment would produce NaN or Infinity"
_FLOAT: Final = re.compile(
    rb"[+-]?(?:(?:\d{1,400}(?:\.\d{0,400})?|\.\d{1,400})(?:e[+-]?\d{1,3})?|inf|infinity)", re.IGNORECASE
)


def value_of(data: bytes, flags: int = EVICTABLE) -> Value:
    """Return the value to store for a string: an integer, text or bytes."""
    return tag_of(data), flags, data


def piece_of(data: bytes, flags: int = EVICTABLE) -> Value:
    """Return the value to store for a string that may be appended to: text or bytes."""
    return text_tag_of(data), flags, data


def data_of(record: bytes, bytes_max: int) -> bytes:
    """Return a record's value as a Redis string.

    Arguments:
        record: as it is stored.
        bytes_max: the largest value that the node takes.
    """
    data = plain_bytes(record, bytes_max)
    return float_text(data.decode()) if unpack_header(record)[0] == Tag.FLOAT else data


def integer_of(data: bytes) -> int:
    """Parse a 64-bit integer. Raises :class:`ErrorReply`."""
    if is_integer(data):
        return int(data)
    raise ErrorReply(NOT_AN_INTEGER)


def add_floats(*terms: bytes) -> bytes:
    """Add decimal numbers as Redis does on x86: in 80-bit floats, printed with up to 17 places. So 0.1 + 0.2 is 0.3.

    Raises:
        ErrorReply: a term is not a number, or a term or the sum is outside the range of a Python float.
    """
    if not all(map(_FLOAT.fullmatch, terms)):
        raise ErrorReply("ERR value is not a valid float")
    if not isfinite(sum(map(float, terms))):
        raise ErrorReply(NOT_FINITE)
    total = _extended(sum((_extended(Fraction(term.decode())) for term in terms), Fraction()))
    return float_text(f"{round(total * 10**17)}e-17")


def _extended(number: Fraction) -> Fraction:
    """Round to 64 significant bits."""
    unit = Fraction(2) ** (number.numerator.bit_length() - number.denominator.bit_length() - 64)
    if abs(number) >= unit * 2**64:
        unit *= 2
    return round(number / unit) * unit


def float_value(text: bytes) -> Value:
    """Return the stored value for a sum: a float, in Python's notation unless that would lose digits."""
    short = repr(float(text))
    return int(Tag.FLOAT), EVICTABLE, short.encode() if float_text(short) == text else text


def float_text(number: str) -> bytes:
    """Format a number without an exponent and without trailing zeros."""
    text = f"{Decimal(number):f}" if "e" in number else number
    return (text.rstrip("0").removesuffix(".") if "." in text else text).encode()
