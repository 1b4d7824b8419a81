"""Keeps the automatic ids of models from being handed out twice after a power cut.

Ids come in blocks. A write that creates a sequence or moves it into another block takes a checkpoint before it returns. So all
ids that a power cut can lose lie in the block that the checkpoint has, and recovery skips the rest of that block.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

from django_keyspace.operations import INT64_MAX, MODELS_BASE
from django_keyspace.store.records.record import HEADER_BYTES, ValueType, unpack_header

if TYPE_CHECKING:
    from django_keyspace.store.tables.write_transaction import WriteContext

BLOCK_IDS: Final = 1000
RANGE_IDS: Final = 32
"""How many ids a cluster's leader may have reserved but not handed out: see ``node/server/id_ranges.py``."""
_PREFIX: Final = b"s"
"""How the key of a sequence begins in a database of models: see ``kv/key_layout.py``."""
_INTEGER: Final = int(ValueType.INTEGER)


def is_sequence(key: bytes) -> bool:
    """Return whether a key in a database of models is that of a sequence."""
    return key.startswith(_PREFIX)


def enters_block(key: bytes, value_type: int, payload: bytes, stored: bytes | None) -> bool:
    """Return whether a write to a database of models creates a sequence or moves it into another block."""
    if value_type != _INTEGER or not is_sequence(key):
        return False
    return stored is None or _block(payload) != _block(stored[HEADER_BYTES:])


def _block(payload: bytes) -> int:
    return int(payload[:20]) // BLOCK_IDS if payload.isdigit() else 0


def list_sequences(txn: Any, databases: Mapping[int, Any]) -> list[tuple[int, bytes, bytes]]:
    """Return the database, the key and the record of each sequence. ``databases`` has LMDB's handles by number."""
    sequences = []
    for database, handle in databases.items():
        cursor = txn.cursor(handle)
        if database < MODELS_BASE or not cursor.set_range(_PREFIX):
            continue
        for key, stored in cursor:
            if not is_sequence(key):
                break
            sequences.append((database, key, stored))
    return sequences


def skip_blocks(context: WriteContext, more: int = 0) -> None:
    """Move each sequence to the last id of its block, or of the block that lies ``more`` blocks further."""
    for database, key, stored in list_sequences(context.txn, context.databases):
        value_type, flags, _, _, deadline_ms, _ = unpack_header(stored)
        if value_type == _INTEGER:
            next_block = _block(stored[HEADER_BYTES:]) + more + 1
            last_id = min(next_block * BLOCK_IDS - 1, INT64_MAX)
            context.put(database, key, value_type, flags, b"%d" % last_id, deadline_ms, stored)
