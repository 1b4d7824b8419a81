"""Reads ahead what a large ``prune`` will delete, before other writes have to wait for it.

LMDB reads each piece that it frees, and a ``prune`` is atomic. From a cold file, hundreds of megabytes take seconds.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Any, Final

from django_keyspace.exceptions import StorageError
from django_keyspace.store.collections import pages
from django_keyspace.store.pieces import size_of
from django_keyspace.store.records.record import FLAGS_AT, Flag
from django_keyspace.store.retention.clearing import SLICE_RECORDS

if TYPE_CHECKING:
    from django_keyspace.store.base import BaseStore
    from django_keyspace.store.environment import Environment

_LARGE_BYTES: Final = 4 * 2**20


def is_large_prune(database: int, prefix: bytes, txn: Any, environment: Environment) -> bool:
    """Return whether the first records with a prefix have megabytes of pieces or pages."""
    paged, _ = _paged_records(database, prefix, prefix, txn, environment)
    return sum(map(size_of, paged)) >= _LARGE_BYTES


def read_ahead_prune(store: BaseStore, database: int, prefix: bytes, until_s: float) -> None:
    """Read the pieces and pages of the records with a prefix from the disk, in short transactions, until a deadline."""

    def read_slice(start: bytes, txn: Any, environment: Environment) -> bytes | None:
        paged, next_key = _paged_records(database, prefix, start, txn, environment)
        pages.read_ahead(environment, database, paged)
        return next_key

    key: bytes | None = prefix
    with suppress(StorageError):  # the prune itself will report it
        while key is not None and monotonic() < until_s:
            key = store.read_transaction("read ahead", partial(read_slice, key))


def _paged_records(
    database: int, prefix: bytes, start: bytes, txn: Any, environment: Environment
) -> tuple[list[bytes], bytes | None]:
    """Return the records of one slice that have pieces or pages, and the key to continue at or None at the end."""
    cursor = txn.cursor(db=environment.databases[database])
    paged: list[bytes] = []
    found = cursor.set_range(start) if start else cursor.first()
    for _ in range(SLICE_RECORDS):
        if not found or not cursor.key().startswith(prefix):
            return paged, None
        if (record := cursor.value())[FLAGS_AT] & Flag.PAGED:
            paged.append(record)
        found = cursor.next()
    return paged, cursor.key() if found else None
