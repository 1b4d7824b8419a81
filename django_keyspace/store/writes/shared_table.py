"""Removes a cleared database's rows from the table that all databases share: deadlines, pieces and pages of collections.

LMDB reads the page of each piece that it deletes, but drops a whole table without reading them. So if the other databases have
less in the table, it is dropped, and their rows are written again. Both ways leave the same rows, so the members
of a cluster need not choose alike.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

from django_keyspace._platform import free_disk_bytes
from django_keyspace.store import pieces
from django_keyspace.store.collections import pages
from django_keyspace.store.files.file_ownership import ignore_os_errors
from django_keyspace.store.reads.queries import end_of_prefix
from django_keyspace.store.retention import expiry

if TYPE_CHECKING:
    from django_keyspace.store.writes.write_transaction import WriteContext

REWRITE_BYTES_MAX: Final = 128 * 2**20
"""The rows to write again are held in memory."""
_ROW_BYTES: Final = 100
"""About the memory that a row takes besides its key and value."""


def forget_database(context: WriteContext, database: int) -> None:
    """Delete the rows of a database whose records are about to be dropped."""
    txn = context.txn
    store = context.environment
    own_sizes = _sizes_of_own_rows(context, database)
    own_bytes = 0
    # The dropped pages cannot be reused in this transaction, so the rows may extend the file.
    max_bytes = store.options.max_bytes
    # They may fill it up to the limit, or take an eighth of the limit, but at most half of the free disk space.
    growth_bytes = max(max_bytes - store.data_bytes(txn), max_bytes // 8)
    room_bytes = min(REWRITE_BYTES_MAX, growth_bytes, _free_bytes(store.folder.path) // 2)
    others = []
    others_bytes = 0
    for key, value in _rows_of_others(txn.cursor(store.pages), database):
        others.append((key, value))
        others_bytes += len(key) + len(value) + _ROW_BYTES
        while own_bytes < others_bytes and (size_bytes := next(own_sizes, 0)):
            own_bytes += size_bytes
        if others_bytes > min(own_bytes, room_bytes):
            others.clear()
            store.read_ahead(own_bytes + sum(own_sizes))
            pages.free(context, database)
            expiry.forget_database(context, database)
            return
    store.read_ahead_drop(txn, None)
    txn.drop(store.pages, delete=False)
    txn.cursor(store.pages).putmulti(others, append=True)
    context.touched += others_bytes // store.page_bytes


def _free_bytes(path: str) -> int:
    with ignore_os_errors():
        return free_disk_bytes(path)
    return 0


def _sizes_of_own_rows(context: WriteContext, database: int) -> Iterator[int]:
    """Yield the size of a database's deadlines, and then that of each value in pieces or pages, without reading those."""
    txn = context.txn
    handle = context.databases[database]
    yield txn.stat(handle)["entries"] * _ROW_BYTES
    cursor = txn.cursor(context.environment.pages)
    prefix = pages.OWNERS + pages.address_of(database, b"")
    found = cursor.set_range(prefix)
    while found and cursor.key().startswith(prefix):
        if record := txn.get(cursor.value(), None, handle):
            yield pieces.size_of(record)
        found = cursor.next()


def _rows_of_others(cursor: Any, database: int) -> Iterator[tuple[bytes, bytes]]:
    """Yield the rows of all other databases. Each key begins with a bucket or a kind of row, followed by its database."""
    number = pages.address_of(database, b"")
    found = cursor.first()
    while found:
        key = cursor.key()
        prefix = key[: expiry.ENTRY_BYTES if key < pages.OWNERS else len(pages.OWNERS) + len(number)]
        if prefix.endswith(number):
            found = cursor.set_range(end_of_prefix(prefix))
        else:
            yield key, cursor.value()
            found = cursor.next()
