"""Stores the pages of large collections, and tracks which key owns them.

They share the table of the deadline index, after all its entries. Every store has that table, and earlier releases copy
it, count it towards ``max_bytes`` and skip these rows, so no store needs a migration. A collection has one *owner row*, and
one row for each page. Its database and id together are its *address*::

    ff ff ff ff ff fe, database (2 bytes), id (8 bytes)                    ->  the key that owns the pages
    ff ff ff ff ff ff, database (2 bytes), id (8 bytes), number (8 bytes)  ->  CRC-32, and a node of ``collections/tree.py``

A record with :attr:`Flag.PAGED` names the id in its payload. It is valid only under the key in the owner row, because
an earlier release may have copied it without its pages. Such a release may also delete the record alone. The pages are
then *lost*, and :class:`LostPages` finds them.

``store/tables/pieces.py`` keeps large values in such rows too, and ``store/tables/leftovers.py`` its notes.
"""

from __future__ import annotations

import struct
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final

from django_keyspace.operations import Call
from django_keyspace.operations.collections import collection_call
from django_keyspace.store.records.collection_head import ID_BYTES as ID_BYTES
from django_keyspace.store.records.record import FLAGS_AT, HEADER_BYTES, TYPE_AT, Flag

if TYPE_CHECKING:
    from django_keyspace.store.environment.environment import Environment
    from django_keyspace.store.tables.write_transaction import WriteContext

OWNERS: Final = b"\xff\xff\xff\xff\xff\xfe"
"""Sorts after every entry of the deadline index, whose database numbers are small."""
PAGES: Final = b"\xff\xff\xff\xff\xff\xff"
ADDRESS_BYTES: Final = 2 + ID_BYTES
_PAGE_ROW_BYTES: Final = len(PAGES) + ADDRESS_BYTES + 8
_PAGED: Final = int(Flag.PAGED)
_DATABASE: Final = struct.Struct(">H")


def address_of(database: int, collection_id: bytes) -> bytes:
    """Return what follows :data:`OWNERS` and :data:`PAGES` in the keys of a collection's rows."""
    return _DATABASE.pack(database) + collection_id


def row_of(address: bytes, number: int) -> bytes:
    """Return the key of a page's row."""
    return PAGES + address + number.to_bytes(8)


def is_page_row(key: bytes) -> bool:
    """Return whether a key has the form of :func:`row_of`."""
    return key.startswith(PAGES) and len(key) == _PAGE_ROW_BYTES


def id_of(record: bytes) -> bytes:
    """Return the id in a collection's record."""
    return record[HEADER_BYTES : HEADER_BYTES + ID_BYTES]


def owns(txn: Any, store: Environment, database: int, key: bytes, record: bytes) -> bool:
    """Return whether the pages that a record names exist, and belong to its key."""
    owner_row = OWNERS + _DATABASE.pack(database) + id_of(record)
    owner: bytes | None = txn.get(owner_row, None, store.pages)
    return owner == key


def unused_id(context: WriteContext, database: int, key: bytes) -> bytes:
    """Return an id for new pages. It is a hash, so that a record from another store cannot refer to them."""
    candidate = b"%d %d " % (context.revision, context.log_time_ms) + key
    while True:
        candidate = blake2b(candidate, digest_size=ID_BYTES).digest()
        if context.txn.get(OWNERS + address_of(database, candidate), None, context.environment.pages) is None:
            return candidate


def set_owner(context: WriteContext, database: int, collection_id: bytes, key: bytes) -> None:
    """Record a key as the owner of an id's pages."""
    context.txn.put(OWNERS + address_of(database, collection_id), key, db=context.environment.pages)


def without_pages(record: bytes) -> bytes:
    """Return a record's header without :attr:`Flag.PAGED`, so that replacing or dropping it frees nothing."""
    flags = record[FLAGS_AT] & ~_PAGED
    return bytes((record[TYPE_AT], flags)) + record[2:HEADER_BYTES]


def free_record(context: WriteContext, database: int, key: bytes, record: bytes) -> None:
    """Delete the pages of a record that is being deleted or overwritten."""
    if owns(context.txn, context.environment, database, key, record):
        free(context, database, id_of(record))


def free(context: WriteContext, database: int, collection_id: bytes = b"") -> None:
    """Delete the owner row and the pages of a collection. Without an id, delete all such rows of the database."""
    cursor = context.txn.cursor(context.environment.pages)
    for kind in (OWNERS, PAGES):
        prefix = kind + address_of(database, collection_id)
        has_row = cursor.set_range(prefix)
        while has_row and cursor.key().startswith(prefix):
            has_row = cursor.delete()
            context.touched += 1
            context.changed = True
    cursor.close()


def is_lost(txn: Any, store: Environment, database: int, key: bytes, collection_id: bytes) -> bool:
    """Return whether a key owns the pages of an id, although its record does not name them."""
    if txn.get(OWNERS + address_of(database, collection_id), None, store.pages) != key:
        return False
    record = txn.get(key, None, store.databases[database])
    if record is None or not record[FLAGS_AT] & _PAGED:
        return True
    return id_of(record) != collection_id


class LostPages:
    """Finds orphaned pages, checking a batch of the store's collections at a time."""

    _OWNERS_PER_SCAN: Final = 16
    """Few, since every process scans each second, and no page is reused meanwhile."""

    def __init__(self) -> None:
        self._next_row_key = OWNERS

    def find(self, txn: Any, store: Environment) -> list[Call]:
        """Check the next few owner rows, and return a ``reclaim`` call for each whose pages are lost.

        Each call continues where the previous one stopped. After the last owner row, the next call starts over.
        """
        reclaim_calls: list[Call] = []
        cursor = txn.cursor(store.pages)
        rows = cursor if cursor.set_range(self._next_row_key) else ()
        self._next_row_key = OWNERS
        for checked_count, (row_key, owner_key) in enumerate(rows):
            if not row_key.startswith(OWNERS):
                break
            if checked_count == self._OWNERS_PER_SCAN:
                self._next_row_key = row_key
                break
            (database,) = _DATABASE.unpack_from(row_key, len(OWNERS))
            collection_id = row_key[-ID_BYTES:]
            if database in store.databases and is_lost(txn, store, database, owner_key, collection_id):
                reclaim_calls.append(collection_call(database, "reclaim", (owner_key, collection_id)))
        return reclaim_calls
