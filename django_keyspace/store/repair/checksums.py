"""Verifies the checksums of all values, and of the pages of all collections, in a data file.

A record with the flag ``PAGED`` has its data in rows of a separate table: the pages of a large collection, or the pieces of a
large value, whose record is a *stub*. These rows lie under an *address*, and an owner row names the key that they belong to.
The *catalogue* is LMDB's unnamed database, which has an entry for the tree of each table.
"""

import struct
from collections import Counter
from collections.abc import Iterator

import lmdb

from django_keyspace._utils.checksum import crc32
from django_keyspace.exceptions import DamagedStore
from django_keyspace.store.collections.collection import checked_page
from django_keyspace.store.records.collection_head import size_of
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
from django_keyspace.store.tables import pages, pieces

_DAMAGED = "Pages of the store are missing or overwritten."
# Arithmetic on an IntFlag takes longer than a checksum.
_PAGED = int(Flag.PAGED)
_EVICTABLE = int(Flag.EVICTABLE)


def damaged_keys(file: DamagedFile) -> tuple[list[tuple[int, bytes]], bool]:
    """Return the database and key of each damaged value or collection, and whether all of them are evictable.

    The flags of a damaged record cannot be trusted. So the second result compares the number of intact non-evictable records
    with the number that the catalogue has recorded.

    Raises:
        DamagedStore: a tree is damaged.
    """
    try:
        catalogue = dict(file.main_records())
        if META_KEY not in catalogue:
            raise DamagedStore(_DAMAGED)
        owners, page_sizes, piece_checksums = _summarize_pages(_all_rows(file, pages_tree(catalogue)))
        damaged = []
        intact_non_evictable = 0
        for database, tree in record_trees(catalogue).items():
            for key, record in _all_rows(file, tree):
                if record is None or not _matches_checksum(record):
                    damaged.append((database, key))
                    continue
                if record[FLAGS_AT] & _PAGED:
                    address = pages.address_of(database, pages.id_of(record))
                    if pieces.is_stub(record):
                        _, _, checksum = content_of(pieces.fingerprint_of(record))
                        is_intact = piece_checksums[address] == checksum
                    else:
                        # Each page has its own checksum, and only the intact ones count towards the size.
                        is_intact = len(record) + page_sizes[address] == size_of(record)
                    # Pages that another key owns, or none, are no damage: an earlier release has copied the record alone.
                    if owners.get(address) == key and not is_intact:
                        damaged.append((database, key))
                        continue
                intact_non_evictable += not record[FLAGS_AT] & _EVICTABLE
    except (lmdb.CorruptedError, struct.error) as error:
        raise DamagedStore(_DAMAGED) from error
    return damaged, intact_non_evictable == kept_counts(catalogue).total()


def _matches_checksum(record: bytes) -> bool:
    if len(record) < HEADER_BYTES:
        return False
    checksum: int = content_of(record)[2]
    return checksum == crc32(record[HEADER_BYTES:])


def _all_rows(file: DamagedFile, tree: bytes) -> Iterator[Row]:
    """Yield the rows of a tree. Afterwards, raises DamagedStore if a page was unreadable or the number of rows is wrong."""
    gaps: list[KeyRange] = []
    rows_left = entries_of(tree)
    for row in file.rows(tree, gaps) if rows_left else ():
        rows_left -= 1
        yield row
    if gaps or rows_left:
        raise DamagedStore(_DAMAGED)


def _summarize_pages(rows: Iterator[Row]) -> tuple[dict[bytes, bytes | None], Counter[bytes], Counter[bytes]]:
    """Read the table of pages and pieces, and return three mappings by address.

    They have the key of the owner, the total size of the intact collection pages, and the running checksum of all rows. The
    size serves to verify a collection, and the checksum a value in pieces.
    """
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
