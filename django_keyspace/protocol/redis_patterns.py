"""Redis' glob patterns: ``*``, ``?``, ``[a-z]``, ``[^a]``, and a backslash that escapes the next byte."""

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
        head: the pattern up to and including its first ``*``; None if it has none.
        ends_in_star: whether it ends in the wildcard ``*``, so that a matching key still matches with any ending added.
    """

    def __init__(self, pattern: bytes) -> None:
        """Translate the pattern to a regular expression."""
        # A token is a run of stars, or matches one byte: "?", a class, or a literal, which may be escaped.
        tokens = [token[0] for token in _TOKENS.finditer(pattern)]
        prefix_length = 0
        while prefix_length < len(tokens) and tokens[prefix_length][:1] not in (b"*", b"?", b"["):
            prefix_length += 1
        # A literal's last byte leaves out its backslash.
        self.prefix = b"".join(token[-1:] for token in tokens[:prefix_length])
        self.is_prefix = tokens[prefix_length:] == [b"*"]
        self.ends_in_star = bool(tokens) and tokens[-1].startswith(b"*")
        first_star = next((index for index, token in enumerate(tokens) if token.startswith(b"*")), None)
        self.head = None if first_star is None else b"".join(tokens[: first_star + 1])
        # The expressions before, between and after the stars.
        segments: list[bytes] = [b""]
        for token in tokens[prefix_length:]:
            if token[:1] == b"*":
                segments.append(b"")
            else:
                segments[-1] += _token_regex(token)
        # Atomic groups keep the time from growing exponentially with the number of stars.
        middle = b"".join(b"(?>.*?%b)" % segment for segment in segments[1:-1])
        end = b".*%b" % segments[-1] if len(segments) > 1 else b""
        self._match = re.compile(re.escape(self.prefix) + segments[0] + middle + end, re.DOTALL).fullmatch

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


def _token_regex(token: bytes) -> bytes:
    """Return the regular expression for a token that matches one byte: ``?``, a literal, or a class."""
    if token == b"?":
        return b"."
    if token[:1] != b"[":
        return re.escape(token[-1:])
    members = set[int]()
    for escaped, low, high, single in _MEMBERS.findall(token[1:].removeprefix(b"^")):
        # Either one byte or the two ends of a range have matched. Those may be in either order.
        bounds = escaped + low + high + single
        members.update(range(min(bounds), max(bounds) + 1))
    is_negated = token.startswith(b"[^")
    if is_negated:
        members = set(range(256)) - members
    if not members:
        return b"(?!)"  # matches nothing: a regular expression cannot have an empty class
    escapes = [b"\\x%02x" % byte for byte in sorted(members)]
    return b"[%b]" % b"".join(escapes)
