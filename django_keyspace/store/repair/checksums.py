"""Verifies the checksums of all values, and of the pages of all collections, in a data file."""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Iterator

import lmdb

from django_keyspace._utils.checksum import crc32
from django_keyspace.exceptions import DamagedStore
from django_keyspace.store import pieces
from django_keyspace.store.collections import pages
from django_keyspace.store.collections.collection import checked_page, size_of
from django_keyspace.store.records.record import FLAGS_AT, HEADER_BYTES, META_KEY, Flag, content_of
from django_keyspace.store.repair.damaged_file import (
    DamagedFile,
    KeyRange,
    Row,
    entries_of,
    kept_counts,
    pages_tree,
    record_trees,
)

_DAMAGED = "Pages of the store are missing or overwritten."
# Arithmetic on an IntFlag takes longer than a checksum.
_PAGED = int(Flag.PAGED)
_EVICTABLE = int(Flag.EVICTABLE)


def damaged_keys(file: DamagedFile) -> tuple[list[tuple[int, bytes]], bool]:
    """Return the database and key of each damaged value or collection, and whether all of them are evictable.

    Raises:
        DamagedStore: a tree is damaged.
    """
    try:
        catalogue = dict(file.main_records())
        if META_KEY not in catalogue:
            raise DamagedStore(_DAMAGED)
        owners, sizes, checksums = _pages_and_pieces(_all_rows(file, pages_tree(catalogue)))
        damaged = []
        kept = 0
        for database, tree in record_trees(catalogue).items():
            for key, record in _all_rows(file, tree):
                if record is None or not _matches_checksum(record):
                    damaged.append((database, key))
                    continue
                if record[FLAGS_AT] & _PAGED:
                    address = pages.address_of(database, pages.id_of(record))
                    if pieces.is_stub(record):
                        _, _, checksum = content_of(pieces.fingerprint_of(record))
                        is_intact = checksums[address] == checksum
                    else:
                        is_intact = len(record) + sizes[address] == size_of(record)
                    # Pages that another key owns, or none, are no damage: an earlier release has copied the record alone.
                    if owners.get(address) == key and not is_intact:
                        damaged.append((database, key))
                        continue
                kept += not record[FLAGS_AT] & _EVICTABLE
    except (lmdb.CorruptedError, struct.error) as error:
        raise DamagedStore(_DAMAGED) from error
    return damaged, kept == kept_counts(catalogue).total()  # a damaged record's own flags prove nothing


def _matches_checksum(record: bytes) -> bool:
    if len(record) < HEADER_BYTES:
        return False
    checksum: int = content_of(record)[2]
    return checksum == crc32(record[HEADER_BYTES:])


def _all_rows(file: DamagedFile, tree: bytes) -> Iterator[Row]:
    gaps: list[KeyRange] = []
    missing = entries_of(tree)
    for row in file.rows(tree, gaps) if missing else ():
        missing -= 1
        yield row
    if gaps or missing:
        raise DamagedStore(_DAMAGED)


def _pages_and_pieces(rows: Iterator[Row]) -> tuple[dict[bytes, bytes | None], Counter[bytes], Counter[bytes]]:
    """Return the key that owns each address, the size of the intact pages there, and the checksum of all its rows."""
    owners = {}
    sizes = Counter[bytes]()
    checksums = Counter[bytes]()
    for row, data in rows:
        if not row.startswith((pages.OWNERS, pages.PAGES)):  # the same table holds a row for each deadline
            continue
        address = row[len(pages.PAGES) :][: pages.ADDRESS_BYTES]
        if row.startswith(pages.OWNERS):
            owners[address] = data
        else:
            sizes[address] += len(checked_page(data) or b"")
            checksums[address] = crc32(data or b"", checksums[address])
    return owners, sizes, checksums
