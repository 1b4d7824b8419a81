"""Tells whether a database has so many rows that it pays to read them ahead, before all are freed at once."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from django_keyspace.store.records.record import FLAGS_AT, Flag
from django_keyspace.store.tables.leftovers import ROW_BYTES
from django_keyspace.store.tables.pieces import size_of

if TYPE_CHECKING:
    from django_keyspace.store.environment.environment import Environment

LARGE_BYTES = 4 * 2**20
"""Freeing this much from a cold file takes a few tenths of a second."""
_PAGED: Final = int(Flag.PAGED)


def has_many_rows(database: int, txn: Any, store: Environment) -> bool:
    """Return whether clearing a database may free :data:`LARGE_BYTES` of rows. Reads no more records than it takes to tell."""
    if store.table_bytes(txn, store.pages) < LARGE_BYTES:
        return False
    total_bytes = 0
    for _, record in txn.cursor(store.databases[database]):
        # Each record counts as if it had a deadline, which also bounds this walk.
        total_bytes += size_of(record) if record[FLAGS_AT] & _PAGED else ROW_BYTES
        if total_bytes >= LARGE_BYTES:
            return True
    return False
