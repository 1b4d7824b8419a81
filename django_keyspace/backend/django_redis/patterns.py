"""Matches Redis' patterns against stored keys, of which the long ones have lost their ends to a digest."""

import re
from functools import cached_property
from typing import Final

from django_keyspace.backend.arguments.keys import utf8_key
from django_keyspace.exceptions import KeyTooLong
from django_keyspace.operations import KEY_BYTES_MAX
from django_keyspace.operations.long_keys import stored_key
from django_keyspace.protocol.redis_patterns import Pattern, literal_of

_KEPT_BYTES_MIN: Final = 949
_SHORTENED: Final = re.compile(rb"(?P<beginning>.{%d,952})#sha256-[0-9a-f]{64}" % _KEPT_BYTES_MIN, re.DOTALL)
"""What :func:`stored_key` makes of a long key."""


class KeyPattern:
    """A pattern for the keys of ``DjangoRedisCache``.

    A shortened key matches only its whole name, or a pattern that ends in ``*`` and matches its kept beginning. For
    other patterns with a ``*``, the lost end may decide, and the key is *doubtful*.

    Attributes:
        prefix: the start of every stored key that matches.
        is_prefix: whether every stored key with that prefix matches.
        has_star: whether it has the wildcard ``*``. No key is doubtful otherwise.
    Raises:
        KeyTooLong: the pattern has wildcards, and is longer than a stored key.
    """

    def __init__(self, text: str) -> None:
        encoded = utf8_key(text)
        # A pattern without wildcards names one key. For any other, this is None.
        self._whole_key = literal_of(encoded)
        if self._whole_key is not None:  # a key may have any length, so it is never compiled
            self.prefix = stored_key(self._whole_key)
            self.is_prefix = False
            self.has_star = False
            return
        if len(encoded) > KEY_BYTES_MAX:
            raise KeyTooLong(
                f"The pattern has {len(encoded):,} bytes, and one with wildcards can have {KEY_BYTES_MAX:,}, because only the "
                "beginning of a long key is stored. Nothing was changed. Use a shorter pattern, or the whole key."
            )
        self._pattern = Pattern(encoded)
        # A longer prefix would miss the shortened keys that may match.
        self.prefix = self._pattern.prefix[:_KEPT_BYTES_MIN]
        self.is_prefix = self._pattern.is_prefix and self.prefix == self._pattern.prefix
        self.has_star = self._pattern.head is not None

    @cached_property
    def _head(self) -> Pattern:
        return Pattern(self._pattern.head or b"")

    def matches(self, key: bytes) -> bool:
        """Return whether a stored key matches."""
        if self._whole_key is not None:
            return key == self.prefix
        shortened = _SHORTENED.fullmatch(key)
        if shortened is None:
            return self._pattern.matches(key)
        return self._pattern.ends_in_star and self._pattern.matches(shortened["beginning"])

    def is_doubtful(self, key: bytes) -> bool:
        """Return whether the lost end of a stored key decides if it matches."""
        shortened = _SHORTENED.fullmatch(key) if self.has_star else None
        if shortened is None or self.matches(key):
            return False
        # All that follows the first star may be in the lost end.
        beginning = shortened["beginning"]
        return self._head.matches(beginning) or self._pattern.prefix.startswith(beginning)

    def may_match(self, key: bytes) -> bool:
        """Return whether a stored key matches, or is doubtful."""
        return self.matches(key) or self.is_doubtful(key)

    def names(self, keys: list[bytes]) -> list[bytes]:
        """Return the matches among stored keys that all start with :attr:`prefix`."""
        if self.is_prefix:
            return keys
        if self._whole_key is not None:  # the pattern spells out even a long key
            return [self._whole_key] if self.prefix in keys else []
        return [key for key in keys if self.matches(key)]
