"""Formats untrusted values for messages: short, printable and without passwords."""

from __future__ import annotations

import re
from typing import Final

from django_keyspace._utils.interrupts import reraise_interrupt

SHOWN_MAX: Final = 200
_PASSWORD: Final = re.compile(r"(//)[^/@\s]*@|((?:password|passwd|pwd|secret|token)=)[^&\s]*", re.IGNORECASE)


def shown(value: object, most: int = SHOWN_MAX) -> str:
    """Return the ``repr`` of a value for a message: one line, at most ``most`` characters, passwords in URLs replaced."""
    if isinstance(value, str | bytes | bytearray) and len(value) > most:
        # Cut first: the repr of megabytes takes memory, too.
        unit = "characters" if isinstance(value, str) else "bytes"
        return f"{without_passwords(repr(value[:most]))}... ({len(value):,} {unit})"
    try:
        text = without_passwords(repr(value))
    except Exception as error:  # an integer of thousands of digits, or an object that cannot be shown
        reraise_interrupt(error)
        return f"an unprintable {type(value).__name__}"
    return text if len(text) <= most + 2 else f"{text[:most]}..."


def without_passwords(text: str) -> str:
    """Replace the user's name and password in URLs, and secrets in their queries, by three asterisks."""
    return _PASSWORD.sub(lambda found: f"{found[1] or found[2]}***{'@' if found[1] else ''}", text)


def printable(text: object, most: int = 2_000) -> str:
    """Return a message as one printable line: for terminals and logs, where escape sequences and line breaks do harm."""
    found = str(text)
    cut = found[: most + 1]
    line = " ".join(part for part in cut.splitlines() if part)
    safe = "".join(map(_escaped, line))
    return safe if len(found) <= most else f"{safe[:most]}..."


def _escaped(character: str) -> str:
    if character.isprintable():
        return character
    return repr(character)[1:-1]  # without the quotes
