"""Samples a store's records and large collections, for estimates of their size.

Each value in pieces and each large collection has an id, and an *owner row* in the *shared table*, ``environment.pages``, that
maps it to the key.
"""

from collections.abc import Iterator
from itertools import islice
from random import Random
from typing import Any, Final

from django_keyspace.store.environment.environment import Environment
from django_keyspace.store.records.collection_head import length_of
from django_keyspace.store.space.eviction import seek_at_random
from django_keyspace.store.tables.pages import OWNERS, address_of, id_of
from django_keyspace.store.tables.pieces import ID_START, is_stub

_SAMPLE_POSITIONS: Final = 64
_RECORDS_PER_POSITION: Final = 8
SAMPLE_BYTES_MAX: Final = 16 * 2**20
DEADLINE_BYTES: Final = 20
"""The approximate size of an entry in the deadline index, without its key."""
_BYTES: Final = [bytes([number]) for number in range(256)]
_ID_GROUPS: Final = [first for first in _BYTES if first != ID_START] + [ID_START + second for second in _BYTES]
"""The beginnings of ids. Those of pieces begin alike, and would hide the collections in their group, so it is divided further."""
_OWNERS_PER_GROUP: Final = 8


def sample_of(txn: Any, environment: Environment, table: Any) -> Iterator[tuple[bytes, bytes]]:
    """Yield the keys and records of a small table, or a sample of a large one, which may have duplicates.

    The sample has a few consecutive records from each of several random positions, and stops at about ``SAMPLE_BYTES_MAX``.
    """
    cursor = txn.cursor(db=table)
    has_few = txn.stat(table)["entries"] <= _SAMPLE_POSITIONS * _RECORDS_PER_POSITION
    if has_few and environment.table_bytes(txn, table) <= SAMPLE_BYTES_MAX:
        yield from cursor
        return
    generator = Random(0)  # an unchanged store gives the same estimate
    read_bytes = 0
    for _ in range(_SAMPLE_POSITIONS):
        if read_bytes > SAMPLE_BYTES_MAX or not seek_at_random(cursor, generator):
            return
        for key, record in islice(cursor, _RECORDS_PER_POSITION):
            yield key, record
            read_bytes += len(record)
            # After a large record, move on, so that one position does not use up the budget.
            if len(record) > SAMPLE_BYTES_MAX // (_SAMPLE_POSITIONS * _RECORDS_PER_POSITION):
                break


def large_collections(txn: Any, environment: Environment, database: int) -> Iterator[tuple[bytes, float]]:
    """Yield the records of a database's large collections, each with the number of collections that it stands for.

    One queue can fill a store, so a sample of keys would not do. This reads the owner rows instead, in groups by the beginning
    of their id, and at most ``_OWNERS_PER_GROUP`` of each. The id of a collection is a hash, so the first ones of a group are
    a fair sample. Values in pieces, whose records are *stubs*, have owner rows too, which crowd into a few groups.
    """
    cursor = txn.cursor(db=environment.pages)
    for id_start in _ID_GROUPS:
        prefix = OWNERS + address_of(database, id_start)
        group = _records_in_group(txn, environment.databases[database], cursor, prefix)
        sample = list(islice(group, _OWNERS_PER_GROUP))
        first_left_out = next(group, None)
        weight = 1.0
        if first_left_out is not None and not is_stub(first_left_out):
            # Hashes are spread evenly, so the rest of this id tells which share of the group the sample is.
            rest_of_id = id_of(first_left_out)[len(id_start) :]
            weight = 256 ** len(rest_of_id) / int.from_bytes(rest_of_id)
        # A stub has no members, so this leaves out the values in pieces.
        yield from ((record, weight) for record in sample if length_of(record))


def _records_in_group(txn: Any, table: Any, cursor: Any, prefix: bytes) -> Iterator[bytes]:
    """Yield the records in ``table`` whose owner rows begin with ``prefix``. ``cursor`` is on the shared table.

    This stops at the first row whose record was deleted or replaced, since a large deletion can leave very many of those.
    """
    for owner_row, key in cursor if cursor.set_range(prefix) else ():
        if not owner_row.startswith(prefix):
            return
        record = txn.get(key, None, table)
        if record is None or not owner_row.endswith(id_of(record)):
            return
        yield record
