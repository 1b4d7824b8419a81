"""Tells whether a deletion has so many rows to free that it needs ``leftovers.py``.

A leader asks before it logs the first entry of that version, which ends downgrades.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

from django_keyspace.operations import BLOCKS, DELETIONS, Call, named_keys, unwrap_once
from django_keyspace.store.pieces import size_of
from django_keyspace.store.records.record import FLAGS_AT, Flag
from django_keyspace.store.retention.leftovers import ROW_BYTES

if TYPE_CHECKING:
    from django_keyspace.store.environment import Environment

LARGE_BYTES = 4 * 2**20
"""Freeing this much from a cold file takes a few tenths of a second."""
_PAGED: Final = int(Flag.PAGED)


def deletions_in(calls: Any) -> list[Call]:
    """Return the deletions among some operations, including those inside blocks."""
    deletions = []
    for call in map(unwrap_once, calls):
        if call[0] in DELETIONS:
            deletions.append(call)
        elif call[0] in BLOCKS:
            deletions += deletions_in(call[-1])
    return deletions


def are_large(deletions: list[Call], txn: Any, store: Environment) -> bool:
    """Return whether deletions may free :data:`LARGE_BYTES` of rows together. Reads no more records than it takes to tell."""
    if store.table_bytes(txn, store.pages) < LARGE_BYTES:
        return False
    total_bytes = 0
    for deletion in deletions:
        for size_bytes in _row_sizes(deletion, txn, store):
            total_bytes += size_bytes
            if total_bytes >= LARGE_BYTES:
                return True
    return False


def _row_sizes(deletion: Call, txn: Any, store: Environment) -> Iterator[int]:
    """Yield the size of the rows that a deletion could leave for later, record by record.

    Those are the pieces or pages of records with the flag ``PAGED``. ``prune`` and ``clear`` can also leave the entries
    of the deadline index.
    """
    name, database = deletion[:2]
    table = store.databases[database]
    if name in ("prune", "clear"):
        prefix = deletion[2] if name == "prune" else b""
        cursor = txn.cursor(table)
        for key, record in cursor if cursor.set_range(prefix or b"\0") else ():
            if not key.startswith(prefix):
                return
            # Each record counts as if it had a deadline, which also bounds this walk.
            yield size_of(record) if record[FLAGS_AT] & _PAGED else ROW_BYTES
    else:
        for key in named_keys(deletion) or ():
            record = txn.get(key, None, table)
            if record is not None and record[FLAGS_AT] & _PAGED:
                yield size_of(record)
