"""Estimates the space of the *leftovers*: the rows that deletions have left to be freed later. That space does not count as used.

They lie in the *shared table*, ``environment.pages``, which holds the deadline index of all databases, the pages of large
collections, and the *pieces* of large values. The record of a value in pieces is a *stub* with an id, and an *owner row* maps
that id to the key. A deletion also stores *notes* in that table, which lead to its leftovers.
"""

from __future__ import annotations

from itertools import islice, takewhile
from typing import TYPE_CHECKING, Any, Final

from django_keyspace.store.records.record import deadline_of
from django_keyspace.store.space.sampling import DEADLINE_BYTES, large_collections, sample_of
from django_keyspace.store.tables import leftovers, pages, pieces

if TYPE_CHECKING:
    from django_keyspace.store.environment.environment import Environment

_SPREAD: Final = 1.5
"""Short rows share pages that are about two thirds full."""
_SPREAD_MAX: Final = 4
"""LMDB merges a page with its neighbour only once it is less than a quarter full."""
_OWNERS_MAX = 20_000
"""Counting this many values in pieces takes a few milliseconds. Not Final, because tests lower it."""
_OWNERS_SAMPLED: Final = 512


def live_bytes(txn: Any, environment: Environment) -> int:
    """Return a store's used bytes without the leftovers. Writes free those when they need the room."""
    return environment.used_bytes(txn) - leftover_bytes(txn, environment)


def leftover_bytes(txn: Any, environment: Environment) -> int:
    """Return about how many bytes of pages the leftovers take."""
    if not leftovers.exist(txn, environment):
        return 0
    shared_bytes = environment.table_bytes(txn, environment.pages)
    if not leftovers.has_cleared_database(txn, environment):
        return min(leftovers.noted_bytes(txn, environment), shared_bytes)
    # A clear does not measure what it leaves. That is the part of the shared table which the remaining records do not need.
    needed_bytes = sum(_live_rows_bytes(txn, environment, database) for database in environment.databases)
    return max(shared_bytes - round(needed_bytes), 0)


def leftover_bytes_max(txn: Any, environment: Environment) -> int:
    """Like :func:`leftover_bytes`, but assume that the noted rows fill their pages poorly, as those of a list do."""
    shared_bytes = environment.table_bytes(txn, environment.pages)
    spread_bytes = leftovers.noted_bytes(txn, environment) * _SPREAD_MAX
    return max(leftover_bytes(txn, environment), min(spread_bytes, shared_bytes))


def _live_rows_bytes(txn: Any, environment: Environment, database: int) -> float:
    """Estimate the space that a database's remaining records need in the shared table.

    That is their deadline entries, by a sample of the records, their pieces, and the pages of their collections.
    """
    table = environment.databases[database]
    record_count: int = txn.stat(table)["entries"]
    if not record_count:
        return 0
    sample = dict(sample_of(txn, environment, table))
    weight = record_count / (len(sample) or 1)
    entries_bytes = weight * sum(_deadline_entry_bytes(key, record) for key, record in sample.items())
    pieces_bytes = _pieces_bytes_by_owners(txn, environment, database)
    if pieces_bytes is None:
        # There are too many values in pieces to count, so the sample must do.
        stubs = filter(pieces.is_stub, sample.values())
        pieces_bytes = weight * sum(map(pieces.size_of, stubs))
    collections = large_collections(txn, environment, database)
    collections_bytes = sum(pieces.size_of(record) * multiplier for record, multiplier in collections)
    return pieces_bytes + (entries_bytes + collections_bytes) * _SPREAD


def _deadline_entry_bytes(key: bytes, record: bytes) -> int:
    """Return the size of a record's deadline entry."""
    (deadline_ms,) = deadline_of(record)
    return len(key) + DEADLINE_BYTES if deadline_ms else 0


def _pieces_bytes_by_owners(txn: Any, environment: Environment, database: int) -> float | None:
    """Estimate the size of a database's values in pieces from their owner rows. Return None if they are too many to count.

    A sample of keys is a poor guide: a prefix with a few cached pages can get as much of it as one with all the sessions.
    """
    prefix = pages.OWNERS + pages.address_of(database, pieces.ID_START)
    cursor = txn.cursor(environment.pages)
    # Seek past the last such owner row. This is called only while there are leftovers, so at least their notes follow.
    cursor.set_range(prefix + b"\xff" * pages.ID_BYTES)
    if not cursor.prev():
        return 0  # no row comes before, and iterprev() would start again at the end of the table
    # Ids follow the revision, so the values that were written after a clear come before those that it has deleted.
    newest_first = takewhile(prefix.__lt__, cursor.iterprev(values=False))
    owner_rows = list(islice(newest_first, _OWNERS_MAX))
    stride = len(owner_rows) // _OWNERS_SAMPLED + 1
    sizes = [_live_value_bytes(txn, environment, database, row) for row in owner_rows[::stride]]
    # If even the oldest row that was read is live, more live ones may precede it.
    may_have_more = len(owner_rows) == _OWNERS_MAX and sizes[-1] > 0
    return None if may_have_more else stride * sum(sizes)


def _live_value_bytes(txn: Any, environment: Environment, database: int, owner_row: bytes) -> int:
    """Return the size of the value in pieces that has this owner row; 0 if it has been deleted."""
    key = txn.get(owner_row, None, environment.pages)
    record = txn.get(key, None, environment.databases[database])
    if record is None or not pieces.is_stub(record):
        return 0
    if not owner_row.endswith(pages.id_of(record)):  # the key has a newer value
        return 0
    return pieces.size_of(record)
