"""Estimates the space of the rows that deletions have left for later. That space does not count as used."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from django_keyspace.store import pieces
from django_keyspace.store.records.record import deadline_of
from django_keyspace.store.retention import leftovers
from django_keyspace.store.stats.headroom import DEADLINE_BYTES, large_collections, sample_of

if TYPE_CHECKING:
    from django_keyspace.store.environment import Environment

_SPREAD: Final = 1.5
"""Short rows share pages that are about two thirds full."""


def leftover_bytes(txn: Any, environment: Environment) -> int:
    """Return about how many bytes of pages the leftovers take."""
    if not leftovers.exist(txn, environment):
        return 0
    shared_bytes = environment.table_bytes(txn, environment.pages)
    if not leftovers.has_cleared_database(txn, environment):
        return min(leftovers.noted_bytes(txn, environment), shared_bytes)
    # A clear does not measure what it leaves. That is the part of the shared table which the remaining records do not need.
    needed_bytes = sum(_rows_bytes(txn, environment, database) for database in environment.databases)
    return max(shared_bytes - round(needed_bytes), 0)


def _rows_bytes(txn: Any, environment: Environment, database: int) -> float:
    """Estimate the space that a database's records need in the shared table."""
    table = environment.databases[database]
    records: int = txn.stat(table)["entries"]
    if not records:
        return 0
    sizes = {key: _record_rows_bytes(key, record) for key, record in sample_of(txn, environment, table)}
    mean_bytes = sum(sizes.values()) / (len(sizes) or 1)
    collections = large_collections(txn, environment, database)
    collections_bytes = sum(pieces.size_of(record) * weight for record, weight in collections)
    return records * mean_bytes + collections_bytes * _SPREAD


def _record_rows_bytes(key: bytes, record: bytes) -> float:
    """Return the space of a record's deadline entry and pieces."""
    (deadline_ms,) = deadline_of(record)
    entry_bytes = (len(key) + DEADLINE_BYTES) * _SPREAD if deadline_ms else 0
    return entry_bytes + (pieces.size_of(record) if pieces.is_stub(record) else 0)
