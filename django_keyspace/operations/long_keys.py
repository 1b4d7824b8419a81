"""Names for Redis keys that are longer than a store allows. Stored data depends on this form, so it must not change."""

from collections.abc import Sequence
from hashlib import sha256
from typing import Final

from django_keyspace.operations import KEY_BYTES_MAX

_BEGINNING_BYTES: Final = 952
"""Leaves room for the marker and the digest."""
_CONTINUATION_BYTES: Final = range(0x80, 0xC0)


def stored_key(key: bytes) -> bytes:
    """Return the key if it fits, or else its beginning and a digest. The result fits, so it names the same record."""
    if len(key) <= KEY_BYTES_MAX:
        return key
    end = _BEGINNING_BYTES
    while key[end] in _CONTINUATION_BYTES and end > _BEGINNING_BYTES - 3:  # clients decode listed names as UTF-8
        end -= 1
    return b"%b#sha256-%b" % (key[:end], sha256(key).hexdigest().encode())


def with_stored_keys(arguments: Sequence[bytes], keys: slice) -> list[bytes]:
    """Return a command's arguments, with :func:`stored_key` applied to those in a slice."""
    words = list(arguments)
    words[keys] = map(stored_key, words[keys])
    return words
