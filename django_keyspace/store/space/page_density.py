"""Refills the pages of a store after an eviction."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from django_keyspace.store.tables.write_transaction import WriteContext

_NEIGHBOURS_MAX: Final = 16
"""Evicted records with more than this many others between them do not count as neighbours."""


def repack_pages(context: WriteContext, database: int, evicted_keys: Sequence[bytes]) -> None:
    """Rewrite the records between evicted ones, to pack them into fewer pages.

    LMDB merges pages only when they are nearly empty, but records that are written in order fill their pages. The
    content does not change.

    Arguments:
        evicted_keys: in ascending order. Their records are already deleted.
    """
    txn = context.txn
    handle = context.databases[database]
    large_bytes = context.environment.page_bytes >> 1
    rows_to_rewrite: list[tuple[bytes, bytes]] = []
    cursor = txn.cursor(db=handle)
    next_index = 0
    last_index = len(evicted_keys) - 1
    # Each pass starts at an evicted key, and collects the records that follow until a gap between two is too long.
    while next_index < last_index and cursor.set_range(evicted_keys[next_index]):
        next_index += 1
        rows_in_gap: list[tuple[bytes, bytes]] = []
        for row in cursor:
            # The cursor has passed the next evicted key, so the gap before that key was short enough.
            while next_index <= last_index and row[0] > evicted_keys[next_index]:
                rows_to_rewrite += rows_in_gap
                rows_in_gap = []
                next_index += 1
            if next_index > last_index or len(rows_in_gap) == _NEIGHBOURS_MAX:
                break
            if len(row[1]) < large_bytes:  # larger records have pages of their own
                rows_in_gap.append(row)
    # Delete them all first, so that they are then inserted in order.
    delete = txn.delete
    for key, _ in rows_to_rewrite:
        delete(key, b"", handle)
    if rows_to_rewrite:
        cursor.putmulti(rows_to_rewrite)
    cursor.close()
