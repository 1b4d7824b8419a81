"""Refills the pages of a store after an eviction."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from django_keyspace.store.writes.write_transaction import WriteContext

_NEIGHBOURS_MAX: Final = 16
"""Evicted records with more than this many others between them do not count as neighbours."""


def repack_pages(context: WriteContext, database: int, keys: Sequence[bytes]) -> None:
    """Rewrite the records between evicted ones, to pack them into fewer pages.

    LMDB merges pages only when they are nearly empty, but records that are written in order fill their pages. The
    content does not change.
    """
    txn = context.txn
    handle = context.databases[database]
    large = context.environment.page_bytes >> 1
    rows: list[tuple[bytes, bytes]] = []
    cursor = txn.cursor(db=handle)
    place = 0
    last = len(keys) - 1
    while place < last and cursor.set_range(keys[place]):
        place += 1
        between: list[tuple[bytes, bytes]] = []
        for row in cursor:
            while place <= last and row[0] > keys[place]:
                rows += between
                between = []
                place += 1
            if place > last or len(between) == _NEIGHBOURS_MAX:
                break
            if len(row[1]) < large:  # larger records have pages of their own
                between.append(row)
    delete = txn.delete
    for key, _ in rows:
        delete(key, b"", handle)
    if rows:
        cursor.putmulti(rows)
    cursor.close()
