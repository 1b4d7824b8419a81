"""Stores large evictable values in pieces, so that an aged file can reuse its free pages.

LMDB needs adjacent pages for a value. Small values break up the runs that large ones have freed, so a large value would search
the whole free list, and then extend the file.

The key holds a *stub*, and the pieces are rows of ``tables/pages.py``, which releases since 0.3.0 delete and rename with
their record. A stub has the flag ``PAGED`` and the form of a tagged value without tags, which every client treats as a miss. That
is what earlier releases see, and what remains if pieces are lost. Its payload:

======  =====  ==========================================================================
field   bytes  meaning
======  =====  ==========================================================================
id      8      of the pieces; the first byte is 1, the format of tagged values
format  1      1
size    8      of the value's payload, little-endian
zeros   4      the length of a tagged value's keys
start   42     the value's header without revision and deadline, and its first 16 bytes
======  =====  ==========================================================================
"""

from __future__ import annotations

import struct
from itertools import count, islice
from typing import TYPE_CHECKING, Any, Final

from django_keyspace._utils.checksum import crc32
from django_keyspace.operations import Value
from django_keyspace.store.concurrency.switch_interval import with_short_interval
from django_keyspace.store.records.collection_head import size_of as size_with_pages
from django_keyspace.store.records.record import (
    COLLECTION_TYPES,
    FLAGS_AT,
    HEADER_BYTES,
    SIGNATURE_BYTES,
    TYPE_AT,
    Flag,
    pack_header,
    revision_of,
)
from django_keyspace.store.records.tag_records import RESERVED_PREFIX, TAGGED, Current
from django_keyspace.store.tables import pages

if TYPE_CHECKING:
    from django_keyspace.store.environment.environment import Environment
    from django_keyspace.store.tables.write_transaction import WriteContext

# Both sizes are part of the format, and of the entry version. They are not Final, which the compiler would inline: tests
# lower them.
WHOLE_BYTES_MAX = 2 * 4096 - 24 - HEADER_BYTES
"""The largest payload that stays whole. It takes two pages, and an aged file has enough such pairs."""
PIECE_BYTES = 4096 - 24
"""One page, less LMDB's header, so that any free page will do."""
PIECES_SINCE: Final = 4
"""The first version of log entries that writes and reads pieces."""
FORMAT: Final = 1

_PAYLOAD: Final = struct.Struct(f"<8sBQ4xBBI20x{SIGNATURE_BYTES}s")
_STUB: Final = struct.Struct(f"<xB4xQQI8sxQ4xBBI20x{SIGNATURE_BYTES}s")
_SIZE: Final = struct.Struct(f"<{HEADER_BYTES}x9xQ")
_FORMAT_AT: Final = HEADER_BYTES + pages.ID_BYTES
_pack_number = struct.Struct(">Q").pack
ID_START: Final = b"\1"
_EVICTABLE: Final = int(Flag.EVICTABLE)
_OVERLAID: Final = int(Flag.OVERLAID)
_PAGED: Final = int(Flag.PAGED)
_KINDS: Final = int(Flag.EVICTABLE | Flag.LEASE | Flag.PAGED)


def is_stub(record: bytes) -> bool:
    """Return whether a record stands for a value in pieces."""
    return (
        record[FLAGS_AT] >= _PAGED
        and record[TYPE_AT] == TAGGED
        and len(record) == _STUB.size
        and record[_FORMAT_AT] == FORMAT
    )


def size_of(record: bytes) -> int:
    """Return the bytes of any stored record, including its pieces or the pages of a collection. Reads neither."""
    if not is_stub(record):
        return size_with_pages(record)
    payload_bytes: int = _SIZE.unpack_from(record)[0]
    return HEADER_BYTES + payload_bytes


def fingerprint_of(stub: bytes) -> bytes:
    """Return the first ``FINGERPRINT_BYTES`` of the record that a stub stands for."""
    own_flags, revision, deadline_ms, bucket, _, _, value_type, flags, checksum, start = _STUB.unpack(stub)
    header = pack_header(value_type, flags | own_flags & _OVERLAID, checksum, revision, deadline_ms, bucket)
    return header + bytes(start)


def whole(txn: Any, store: Environment, database: int, record: bytes) -> bytes:
    """Return the record that a stub stands for. Any other record is returned as it is, and so is a stub that lacks pieces."""
    if not is_stub(record):
        return record
    prefix = pages.PAGES + pages.address_of(database, pages.id_of(record))
    header = fingerprint_of(record)[:HEADER_BYTES]
    (size_bytes,) = _SIZE.unpack_from(record)
    return with_short_interval(read_rows, txn, store.pages, prefix, size_bytes, header) or record


def cached_whole(txn: Any, store: Environment, database: int, key: bytes, stub: bytes) -> bytes:
    """Like :func:`whole`. Fast path: with a read cache, a popular value is joined only once.

    The stub identifies the value by its revision, size, checksum and signature. A tagged value is returned as ``Current``,
    which saves a copy in each read: the caller must still check its tags.
    """
    cache = store.read_cache
    # PAGED is the highest flag, so a record with lower flags is no stub.
    if cache is None or stub[FLAGS_AT] < _PAGED:
        return whole(txn, store, database, stub)
    address = store.databases[database], key
    record: bytes | None = cache.payload(address, stub)
    if record is None:
        record = whole(txn, store, database, stub)
        # whole() returns the stub itself if pieces are missing, and that must remain a miss.
        if record[TYPE_AT] == TAGGED and record is not stub:
            record = Current(record)
        if revision_of(stub)[0]:  # 0 is a script's write, which may never be committed
            cache.offer(address, stub, record)
    return record


def split(context: WriteContext, database: int, key: bytes, value: Value) -> Value:
    """Write the pieces of a value, and return the stub to store under its key. A value that must stay whole is returned as it is.

    It also writes the owner row, which maps the id of the pieces back to the key.
    """
    # Earlier releases on the same folder must be able to read the log of invalidated tags.
    if not (context.uses_pieces and _needs_pieces(value)) or key.startswith(RESERVED_PREFIX):
        return value
    value_type, flags, payload = value
    cursor = context.txn.cursor(context.environment.pages)
    # Ids follow the revision, so that consecutive writes change the same pages of the table. The key's checksum
    # tells apart the values of one transaction. If an id is taken, the next one is tried.
    for number in count(context.revision << 24 | crc32(key) >> 8):
        pieces_id = ID_START + (number % 2**56).to_bytes(7)
        address = pages.address_of(database, pieces_id)
        if cursor.put(pages.OWNERS + address, key, overwrite=False):
            break
    write_rows(cursor, pages.PAGES + address, payload)
    context.written_bytes += len(payload)
    context.touched += 2  # the row of the owner, and the rows of the payload
    # OVERLAID describes the deadline in the header, so that flag moves from the value to the stub.
    stub = _PAYLOAD.pack(pieces_id, FORMAT, len(payload), value_type, flags & ~_OVERLAID, crc32(payload), payload)
    return TAGGED, _EVICTABLE | _PAGED | flags & _OVERLAID, stub


def _needs_pieces(value: Value) -> bool:
    value_type, flags, payload = value
    if len(payload) <= WHOLE_BYTES_MAX:
        return False
    # A collection's record stays whole: it holds the roots that each command reads, and its id already names its pages.
    return flags & _KINDS == _EVICTABLE and value_type not in COLLECTION_TYPES


def write_rows(cursor: Any, prefix: bytes, data: bytes) -> None:
    """Write data into numbered rows of a cursor's table."""
    for start in range(0, len(data), PIECE_BYTES):
        cursor.put(prefix + _pack_number(start // PIECE_BYTES), data[start : start + PIECE_BYTES])


def read_rows(txn: Any, table: Any, prefix: bytes, size_bytes: int, header: bytes = b"") -> bytes | None:
    """Return a header followed by the data of :func:`write_rows`, or None if the rows do not add up to its size."""
    cursor = txn.cursor(table)
    row_count = max(-(-size_bytes // PIECE_BYTES), 1)  # rounded up
    last_row_key = prefix + _pack_number(row_count - 1)
    # Check first that the last row exists, so that a wrong size cannot make this read the whole table.
    if not (cursor.set_range(last_row_key) and cursor.key() == last_row_key):
        return None
    cursor.set_range(prefix + _pack_number(0))
    data = b"".join([header, *islice(cursor.iternext(False, True), row_count)])
    # If rows are missing, the cursor has gone on into the rows of another value.
    if len(data) != len(header) + size_bytes or cursor.key() != last_row_key:
        return None
    return data


def delete_rows(txn: Any, table: Any, prefix: bytes) -> None:
    """Delete the rows of :func:`write_rows`."""
    for number in count():
        if not txn.delete(prefix + _pack_number(number), db=table):
            return
