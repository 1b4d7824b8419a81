"""The record of the times that a cluster has emptied its cache with the operation ``forget``.

It is one row of the unnamed database, which a store lacks until the first time.
"""

import struct
from typing import Any, Final, NamedTuple

FORGOTTEN_KEY: Final = b"\0forgotten"
_FORMAT: Final = 1
_RECORD: Final = struct.Struct("<BQQQ")


class Forgotten(NamedTuple):
    """How often ``forget`` was applied, and the log index and log time of the latest one. All are 0 if it never was."""

    times: int = 0
    last_index: int = 0
    last_ms: int = 0


def read(txn: Any) -> Forgotten:
    """Return the record that a transaction sees."""
    record = txn.get(FORGOTTEN_KEY)
    if record is None:
        return Forgotten()
    _, *fields = _RECORD.unpack_from(record)
    return Forgotten(*fields)


def note(txn: Any, index: int, log_ms: int) -> None:
    """Record that the entry with this index and log time has emptied the cache."""
    txn.put(FORGOTTEN_KEY, _RECORD.pack(_FORMAT, read(txn).times + 1, index, log_ms))
