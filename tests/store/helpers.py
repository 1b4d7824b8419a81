"""Helpers for the tests of the store."""

from contextlib import AbstractContextManager
from typing import Any
from unittest import mock

from django_keyspace.store import BaseStore, Store, StoreOptions
from django_keyspace.store.records.record import HEADER_BYTES, Flag, ValueType, flags_and_bucket
from django_keyspace.store.tables import leftovers, pieces
from django_keyspace.store.tables.pages import OWNERS, address_of, id_of

EVICTABLE = int(Flag.EVICTABLE)
MIB = 2**20


def val(payload: bytes, *, kept: bool = False) -> tuple[int, int, bytes]:
    """A value; ``kept`` ones must not be evicted."""
    return (int(ValueType.BYTES), 0 if kept else EVICTABLE, payload)


def put(store: Store, key: bytes, payload: bytes = b"v", expire: Any = None, *, kept: bool = False) -> None:
    """Store a value in database 0."""
    assert store.write("set", 0, key, val(payload, kept=kept), expire, "always") is True


def got(store: Store, key: bytes) -> bytes | None:
    """The payload under a key of database 0."""
    record = store.read("get", 0, key)
    return None if record is None else record[HEADER_BYTES:]


def counted(store: Store, prefix: bytes = b"") -> int:
    """How many records of database 0 have the prefix, slice by slice."""
    number, last = store.read("count", 0, prefix, b"", False, True, 0)
    while last is not None:
        more, last = store.read("count", 0, prefix, last, "after", True, 0)
        number += more
    return int(number)


def page_rows(store: Store) -> list[bytes]:
    """The keys of all pieces, pages and owners."""
    return store.read_transaction(
        "test", lambda txn, found: [row for row, _ in txn.cursor(found.pages) if row >= OWNERS]
    )


def tiny_pieces() -> AbstractContextManager[Any]:
    """Store nearly every evictable value in pieces."""
    return mock.patch.multiple(pieces, WHOLE_BYTES_MAX=1, PIECE_BYTES=29)


def tiny_steps() -> AbstractContextManager[Any]:
    """Make nearly every deletion leave rows for later."""
    return mock.patch.object(leftovers, "STEP_BYTES", 1)


def shared_rows(store: BaseStore) -> list[tuple[bytes, bytes]]:
    """All deadline entries, owners, notes, pieces and pages."""
    return store.read_transaction("test", lambda txn, found: list(txn.cursor(found.pages)))


def spare_rows(store: BaseStore) -> list[bytes]:
    """The keys of those rows that no record needs."""

    def find(txn: Any, environment: Any) -> list[bytes]:
        entries = set()
        addresses = set()
        for database, table in environment.databases.items():
            for key, record in txn.cursor(table):
                flags, bucket = flags_and_bucket(record)
                entries.add(bucket.to_bytes(4) + database.to_bytes(2) + key)
                if flags & Flag.PAGED:
                    addresses.add(address_of(database, id_of(record)))
        rows = txn.cursor(environment.pages).iternext(values=False)
        return [row for row in rows if row not in entries and (row < OWNERS or row[6:16] not in addresses)]

    return store.read_transaction("test", find)


def small_options(**options: Any) -> StoreOptions:
    """Options of a small store that need not outlive a power cut."""
    return StoreOptions(**{"durability": "none", "databases": 2, "map_bytes": 64 * MIB, **options})
