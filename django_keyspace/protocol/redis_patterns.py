"""Redis' glob patterns: ``*``, ``?``, ``[a-z]``, ``[^a]``, and a backslash that escapes the next byte."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

_MEMBER: Final = rb"\\(.)|([^\]])-(.)|([^\]])"
"""One member of a class: an escaped byte, a range, or a byte. As in Redis, a range may end in ``]``."""
_MEMBERS: Final = re.compile(_MEMBER, re.DOTALL)
_TOKENS: Final = re.compile(rb"\*+|\[\^?(?:%b)*\]?|\\.|." % _MEMBER, re.DOTALL)
_ESCAPED: Final = re.compile(rb"\\(.)", re.DOTALL)
_WILDCARD: Final = re.compile(rb"[*?\[]")


class Pattern:
    """A compiled pattern. It matches whole keys, byte by byte.

    Attributes:
        prefix: the literal start of every matching key.
        is_prefix: whether every key with that prefix matches.
        ends_in_star: whether it ends in the wildcard ``*``, so that a matching key still matches with any ending added.
    """

    def __init__(self, pattern: bytes) -> None:
        tokens = [token[0] for token in _TOKENS.finditer(pattern)]
        plain = 0
        while plain < len(tokens) and tokens[plain][:1] not in (b"*", b"?", b"["):
            plain += 1
        self.prefix = b"".join(token[-1:] for token in tokens[:plain])
        self.is_prefix = tokens[plain:] == [b"*"]
        self.ends_in_star = bool(tokens) and tokens[-1].startswith(b"*")
        parts: list[bytes] = [b""]
        for token in tokens[plain:]:
            if token[:1] == b"*":
                parts.append(b"")
            else:
                parts[-1] += _expression(token)
        # Atomic groups keep the time from growing exponentially with the number of stars.
        middle = b"".join(b"(?>.*?%b)" % part for part in parts[1:-1])
        end = b".*%b" % parts[-1] if len(parts) > 1 else b""
        self._match = re.compile(re.escape(self.prefix) + parts[0] + middle + end, re.DOTALL).fullmatch

    def matches(self, key: bytes) -> bool:
        """Return whether a key matches."""
        return self._match(key) is not None

    def filter(self, keys: Sequence[bytes]) -> list[bytes]:
        """Return the matches among keys that all start with :attr:`prefix`."""
        return list(keys) if self.is_prefix else [key for key in keys if self._match(key)]


def literal_of(pattern: bytes) -> bytes | None:
    """Return the one key that a pattern matches, or None if it has wildcards. Unlike compiling, this is quick at any length."""
    parts = _ESCAPED.split(pattern)  # unescaped text and escaped bytes take turns
    unescaped = b"".join(parts[::2])
    if _WILDCARD.search(unescaped):
        return None
    return b"".join(parts)


def escape(text: str) -> str:
    """Return a pattern that matches exactly this text."""
    return re.sub(r"[*?\[\\]", r"\\\g<0>", text)


def _expression(token: bytes) -> bytes:
    """Return the regular expression for a token that matches one byte."""
    if token == b"?":
        return b"."
    if token[:1] != b"[":
        return re.escape(token[-1:])
    members = set[int]()
    for escaped, low, high, single in _MEMBERS.findall(token[1:].removeprefix(b"^")):
        ends = escaped + low + high + single
        members.update(range(min(ends), max(ends) + 1))
    is_negated = token.startswith(b"[^")
    if is_negated:
        members = set(range(256)) - members
    if not members:
        return b"(?!)"  # matches nothing: a regular expression cannot have an empty class
    escapes = [b"\\x%02x" % byte for byte in sorted(members)]
    return b"[%b]" % b"".join(escapes)
