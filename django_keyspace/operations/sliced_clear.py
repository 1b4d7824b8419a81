"""Clears a database on a node in many requests, so that each one is answered within the caller's timeout.

A ``clear`` that has to keep non-evictable records visits every key. So the client first sends ``clear_slice`` until the
node has reached the last key. The ``clear`` that follows finds little to do.
"""

import struct
from typing import Final

from django_keyspace.operations import ops
from django_keyspace.operations.partial_writes import PartialWrite
from django_keyspace.operations.steps import Steps

_DELETED_COUNT: Final = struct.Struct(">Q")


def pack_slice(deleted: int, next_key: bytes | None) -> bytes:
    """Return the result of ``clear_slice``. It is bytes, as a script's is, so that the node can save it for retries."""
    return _DELETED_COUNT.pack(deleted) + (next_key or b"")


def clear_in_slices(database: int) -> Steps[int]:
    """Delete the evictable records of a database, and return their number. An error says how many are gone."""
    with PartialWrite("Keys deleted") as progress:
        start_key = b""
        while True:
            # The result is the number of deleted records, followed by the key to continue at. That key is empty at
            # the end.
            packed_result = yield from ops.clear_slice(database, start_key)
            (deleted,) = _DELETED_COUNT.unpack_from(packed_result)
            progress.done += int(deleted)
            start_key = packed_result[_DELETED_COUNT.size :]
            if not start_key:
                break
        # False keeps the non-evictable records.
        progress.done += yield from ops.clear(database, False)
    return progress.done
