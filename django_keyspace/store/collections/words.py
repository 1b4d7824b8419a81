"""Reads and writes numbers and ranges as Redis does. A *word* is one argument of a command, as bytes.

Errors are :class:`CommandError`, with Redis' text.
"""

import re
from collections.abc import Sequence
from decimal import Decimal
from fractions import Fraction
from math import isfinite, isinf
from typing import Final

from django_keyspace.exceptions import CommandError
from django_keyspace.store.records.plain_values import is_integer

NOT_A_FLOAT: Final = "value is not a valid float"
NOT_FINITE: Final = "increment would produce NaN or Infinity"
_FLOAT: Final = re.compile(
    rb"[+-]?(?:(?:\d{1,400}(?:\.\d{0,400})?|\.\d{1,400})(?:e[+-]?\d{1,3})?|(inf|infinity))", re.IGNORECASE
).fullmatch


def syntax_error() -> CommandError:
    """Return the error for unknown or conflicting options."""
    return CommandError("syntax error")


def arity_error(name: str) -> CommandError:
    """Return the error for a wrong number of arguments."""
    return CommandError(f"wrong number of arguments for '{name}' command")


def integer_of(word: bytes, message: str = "value is not an integer or out of range") -> int:
    """Parse a 64-bit integer."""
    if not is_integer(word):
        raise CommandError(message)
    return int(word)


def count_of(word: bytes, message: str = "value is out of range, must be positive", minimum: int = 0) -> int:
    """Parse an integer that must not be below ``minimum``."""
    if (count := integer_of(word, message)) < minimum:
        raise CommandError(message)
    return count


def key_count_of(word: bytes) -> int:
    """Parse the number of keys that follow."""
    return count_of(word, "numkeys should be greater than 0", 1)


def limit_of(options: Sequence[bytes]) -> int | None:
    """Parse the options of ``SINTERCARD`` and ``ZINTERCARD``. Returns None for no limit."""
    limit = 0
    for index in range(0, len(options), 2):
        has_value = index + 1 < len(options)
        if options[index].lower() != b"limit" or not has_value:
            raise syntax_error()
        limit = count_of(options[index + 1], "LIMIT can't be negative")
    return limit or None


def parse_multiple_pop(words: Sequence[bytes], ends: tuple[bytes, bytes]) -> tuple[Sequence[bytes], bool, int]:
    """Parse the words of ``LMPOP`` or ``ZMPOP``: ``numkeys key [key ...] end [COUNT count]``.

    ``ends`` are the two valid words for the end to pop from, such as ``(b"left", b"right")``. Returns the keys, whether the
    command has chosen the first of those ends, and the count.
    """
    end_index = key_count_of(words[0]) + 1
    if end_index >= len(words) or words[end_index].lower() not in ends:
        raise syntax_error()
    options = words[end_index + 1 :]
    count = 1
    if len(options) > 1 and options[0].lower() == b"count":
        count = count_of(options[1], "count should be greater than 0", 1)
        options = options[2:]
    if options:
        raise syntax_error()
    return words[1:end_index], words[end_index].lower() == ends[0], count


def span_of(first: int, last: int, length: int) -> tuple[int, int]:
    """Convert inclusive indexes, which count from the end if negative, to the bounds of a slice."""
    start = min(max(first + length if first < 0 else first, 0), length)
    return start, max(min((last + length if last < 0 else last) + 1, length), start)


def score_of(word: bytes, message: str = NOT_A_FLOAT) -> float:
    """Parse a score, which may be infinite."""
    match = _FLOAT(word)
    if match is None:
        raise CommandError(message)
    score = float(word)
    says_infinity = bool(match[1])
    if isinf(score) and not says_infinity:  # a number too large for a float
        raise CommandError(message)
    return score + 0.0  # no negative zero


def score_text(score: float) -> bytes:
    """Format a score with the fewest digits that give the same float, and a whole number without a fraction."""
    return repr(score).removesuffix(".0").encode()


def is_float(word: bytes) -> bool:
    """Return whether a word is a decimal number or an infinity."""
    return _FLOAT(word) is not None


def add_floats(*terms: bytes) -> bytes:
    """Add decimal numbers as Redis does on x86: in 80-bit floats, printed with up to 17 places. So 0.1 + 0.2 is 0.3."""
    if not all(map(_FLOAT, terms)):
        raise CommandError(NOT_A_FLOAT)
    if not isfinite(sum(map(float, terms))):
        raise CommandError(NOT_FINITE)
    total = Fraction()
    for term in terms:
        total += _round_to_long_double(Fraction(term.decode()))
    total = _round_to_long_double(total)
    # Round to 17 decimal places.
    return float_text(f"{round(total * 10**17)}e-17")


def _round_to_long_double(number: Fraction) -> Fraction:
    """Round to 64 significant bits."""
    unit = Fraction(2) ** (number.numerator.bit_length() - number.denominator.bit_length() - 64)
    if abs(number) >= unit * 2**64:
        unit *= 2
    return round(number / unit) * unit


def float_text(number: str) -> bytes:
    """Format a number without an exponent and without trailing zeros."""
    text = f"{Decimal(number):f}" if "e" in number else number
    return (text.rstrip("0").removesuffix(".") if "." in text else text).encode()
