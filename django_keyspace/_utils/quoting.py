"""Formats untrusted values for messages: short, printable and without passwords."""

import re
from typing import Final

from django_keyspace._utils.interrupts import reraise_interrupt

SHOWN_MAX: Final = 200
_PASSWORD: Final = re.compile(r"(//)[^/@\s]*@|((?:password|passwd|pwd|secret|token)=)[^&\s]*", re.IGNORECASE)


def shown(value: object, characters_max: int = SHOWN_MAX) -> str:
    """Return the ``repr`` of a value for an error message, with passwords in URLs masked.

    A value of more than ``characters_max`` characters is cut, and marked with three dots.
    """
    if isinstance(value, str | bytes | bytearray) and len(value) > characters_max:
        # Cut first: the repr of megabytes takes memory, too.
        unit = "characters" if isinstance(value, str) else "bytes"
        return f"{without_passwords(repr(value[:characters_max]))}... ({len(value):,} {unit})"
    try:
        text = without_passwords(repr(value))
    except Exception as error:  # an integer of thousands of digits, or an object that cannot be shown
        # An exception from a signal handler is no failure of repr(), and must propagate.
        reraise_interrupt(error)
        return f"an unprintable {type(value).__name__}"
    # The two extra characters are for the quotes around a string.
    return text if len(text) <= characters_max + 2 else f"{text[:characters_max]}..."


def without_passwords(text: str) -> str:
    """Replace the user's name and password in URLs, and secrets in their queries, by three asterisks."""
    return _PASSWORD.sub(lambda match: f"{match[1] or match[2]}***{'@' if match[1] else ''}", text)


def printable(text: object, characters_max: int = 2_000) -> str:
    """Return a message as one printable line: for terminals and logs, where escape sequences and line breaks do harm."""
    message = str(text)
    cut = message[: characters_max + 1]
    line = " ".join(part for part in cut.splitlines() if part)
    escaped = "".join(map(_escape_unprintable, line))
    return escaped if len(message) <= characters_max else f"{escaped[:characters_max]}..."


def _escape_unprintable(character: str) -> str:
    if character.isprintable():
        return character
    return repr(character)[1:-1]  # without the quotes
