"""Matches Redis' patterns against stored keys, of which the long ones have lost their ends to a digest."""

from __future__ import annotations

import re
from typing import Final

from django_keyspace.backend.arguments.keys import utf8_key
from django_keyspace.exceptions import KeyTooLong
from django_keyspace.operations import KEY_BYTES_MAX
from django_keyspace.operations.long_keys import stored_key
from django_keyspace.protocol.redis_patterns import Pattern

_SHORTENED: Final = re.compile(rb"(?P<beginning>.{949,952})#sha256-[0-9a-f]{64}", re.DOTALL)
"""What :func:`stored_key` makes of a long key."""


class KeyPattern:
    """A pattern for the keys of ``DjangoRedisCache``. It finds a long key by the key's beginning, or by the whole key.

    Attributes:
        prefix: the start of every stored key that matches.
        is_prefix: whether every stored key with that prefix matches.
    Raises:
        KeyTooLong: the pattern has wildcards, and is longer than a stored key.
    """

    def __init__(self, text: str) -> None:
        encoded = utf8_key(text)
        self._pattern = Pattern(encoded)
        self.is_prefix = self._pattern.is_prefix
        # Apart from a final star, any wildcard keeps a pattern from matching its own literal start.
        self._is_literal = not self.is_prefix and self._pattern.matches(self._pattern.prefix)
        if len(encoded) > KEY_BYTES_MAX and not self._is_literal:
            raise KeyTooLong(
                f"The pattern has {len(encoded):,} bytes, and one with wildcards can have {KEY_BYTES_MAX:,}, because only the "
                "beginning of a long key is stored. Nothing was changed. Use a shorter pattern, or the whole key."
            )
        self.prefix = stored_key(self._pattern.prefix)

    def matches(self, key: bytes) -> bool:
        """Return whether a stored key matches."""
        if self._is_literal:
            return key == self.prefix
        if not self._pattern.matches(key):
            return False
        # A pattern such as "*42*" must not find a long key by a coincidence in its digest.
        shortened = _SHORTENED.fullmatch(key)
        return shortened is None or self._pattern.matches(shortened["beginning"])

    def names(self, keys: list[bytes]) -> list[bytes]:
        """Return the matches among stored keys that all start with :attr:`prefix`."""
        if self.is_prefix:
            return keys
        if self._is_literal:  # the pattern spells out even a long key
            return [self._pattern.prefix] if self.prefix in keys else []
        return [key for key in keys if self.matches(key)]
