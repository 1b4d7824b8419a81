"""The file in which a node tells local readers how fresh its store is.

The node writes a short record to the file several times a second, and readers map the file. The record has a checksum,
so a reader notices a concurrent write and retries. Readers get the applied index from the store, in their own
transactions. This file adds what only the node knows: when it last heard from its leader, and its log clock.
"""

import struct
from typing import Final, NamedTuple

from django_keyspace._utils.checksum import crc32

FRESHNESS_FILE: Final = "node.fresh"
LIFE_BYTES: Final = 16
READABLE: Final = 1
"""The store is at a log position that the node may serve."""
ENDED: Final = 2
"""The node has stopped, and will not write again."""
REFRESH_MS: Final = 10
"""How long readers cache the record before they read the file again."""

_MAGIC: Final = b"kfr1"
_RECORD = struct.Struct(f"<4sIQQQQQQ{LIFE_BYTES}s")
_SUM = struct.Struct("<I")
RECORD_BYTES: Final = _RECORD.size + _SUM.size


class Freshness(NamedTuple):
    """The state of a store, as its node publishes it.

    Attributes:
        flags: bits of :data:`READABLE` and :data:`ENDED`.
        process: the node's process id.
        generation: which of the node's store folders is current.
        applied: the last entry that it has applied.
        log_ms: its log clock.
        age_ms: how long ago, at most, the store was known to be current.
        boot_ms: the host's monotonic clock at the time these values were taken.
        life: a random number chosen when the process started.
    """

    flags: int
    process: int
    generation: int
    applied: int
    log_ms: int
    age_ms: int
    boot_ms: int
    life: bytes

    def pack(self) -> bytes:
        """Return the record's bytes."""
        record = _RECORD.pack(_MAGIC, *self)
        return record + _SUM.pack(crc32(record))


def unpack(data: bytes) -> Freshness | None:
    """Parse a record. Return None if it is torn or invalid."""
    if len(data) != RECORD_BYTES:
        return None
    (checksum,) = _SUM.unpack_from(data, _RECORD.size)
    if checksum != crc32(data[: _RECORD.size]):
        return None
    magic, *fields = _RECORD.unpack_from(data)
    return Freshness(*fields) if magic == _MAGIC else None
