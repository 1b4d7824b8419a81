"""The short form in which the operation ``changes`` lists changed keys: by their *digests*, which are CRC-32s.

A node's list of changes has an *identity*, which the client sends back with each request. The node offers digests
through the length of that identity, and the client accepts by adding a suffix to it. Clients and nodes up to 0.9.0 do
neither, and exchange whole keys. A node lists nothing for another node's identity, so a client needs no further round
trip when a node of another release takes over.
"""

from __future__ import annotations

import struct
import sys
from array import array
from collections.abc import Iterable, Sequence
from typing import Final

from django_keyspace._utils.checksum import crc32

IDENTITY_BYTES: Final = 9
"""The length of an identity that offers digests."""
_ACCEPT_SUFFIX: Final = b"#"
_SAMPLE_SIZE: Final = 32

digest_of: Final = crc32
"""Returns a key's digest. Different keys may have the same one."""


def asking_for_digests(identity: bytes) -> bytes:
    """Return the ``identity`` argument that gets digests from a node, if it offers them."""
    return identity + _ACCEPT_SUFFIX if len(identity) == IDENTITY_BYTES else identity


def pack_digests(digests: array[int]) -> bytes:
    """Return digests in their wire format: four bytes each, little-endian. Some may be repeated."""
    # Fast path: removing repeats takes far longer than sending them, unless a few keys get most of the writes.
    is_repetitive = False
    if len(digests) > _SAMPLE_SIZE:
        distinct_in_sample = len(set(digests[-_SAMPLE_SIZE:]))
        # Remove repeats if they make up more than a quarter of the latest digests.
        is_repetitive = distinct_in_sample < _SAMPLE_SIZE * 3 // 4
    packed = array("I", set(digests) if is_repetitive else digests)
    if sys.byteorder == "big":
        packed.byteswap()
    return packed.tobytes()


def digests_in(changed: bytes | Sequence[bytes]) -> Iterable[int]:
    """Return the digests of the keys that a node has listed in either form."""
    return struct.unpack(f"<{len(changed) // 4}I", changed) if isinstance(changed, bytes) else map(digest_of, changed)
