"""Measures how close a store is to refusing writes, which it does when non-evictable data reaches its limit.

A store counts its non-evictable records, but not their bytes. If it also has evictable ones, a sample gives the sizes.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from random import Random
from statistics import fmean
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from django_keyspace.store.pieces import size_of
from django_keyspace.store.record import FLAGS_AT, Flag, deadline_of
from django_keyspace.store.retention.eviction import seek_at_random

if TYPE_CHECKING:
    from django_keyspace.store.environment import Environment
    from django_keyspace.store.store import Store

_PLACES: Final = 64
_RECORDS_PER_PLACE: Final = 8
_SAMPLE_BYTES_MAX: Final = 16 * 2**20
_DEADLINE_BYTES: Final = 20
"""The approximate size of an entry in the deadline index, without its key."""
_SPREAD_MAX: Final = 3
"""In partly empty pages, records take up to about this many times their size."""
_EVICTABLE: Final = int(Flag.EVICTABLE)


class _Size(NamedTuple):
    """Bytes in a database's own table, and in the shared table of deadlines, pieces and large collections."""

    own: float
    shared: float


def headroom(store: Store) -> dict[str, int]:
    """Return ``kept_bytes``, which eviction cannot free, and ``limit_bytes``, above which the store refuses writes."""
    return {"kept_bytes": store.read_transaction("headroom", _kept_bytes), "limit_bytes": store.capacity_bytes()}


def _kept_bytes(txn: Any, environment: Environment) -> int:
    counts = {}
    for number, table in environment.databases.items():
        if entries := txn.stat(table)["entries"]:
            kept_records = min(environment.kept_records(txn, number), entries)
            counts[number] = kept_records, entries - kept_records
    if not any(kept for kept, _ in counts.values()):
        return 0
    if not any(evictable for _, evictable in counts.values()):
        return environment.data_bytes(txn)
    pages = shared_evictable = shared = 0.0
    for number, pair in counts.items():
        table = environment.databases[number]
        kept, evictable = _sizes(txn, environment, table, pair)
        own = _pages(txn, table) * evictable.own / (kept.own + evictable.own or 1)
        # The sample may have missed a few large non-evictable records.
        pages += min(own, _SPREAD_MAX * evictable.own / environment.page_bytes) if pair[0] else own
        shared_evictable += evictable.shared
        shared += kept.shared + evictable.shared
    pages += _pages(txn, environment.pages) * (shared_evictable / shared if shared else 1)
    return environment.data_bytes(txn) - round(pages * environment.page_bytes)


def _pages(txn: Any, table: Any) -> int:
    stat = txn.stat(table)
    return int(stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"])


def _sizes(txn: Any, environment: Environment, table: Any, counts: tuple[int, int]) -> Iterator[_Size]:
    """Yield the estimated size of a database's non-evictable records, and then that of its evictable ones."""
    samples: tuple[dict[bytes, _Size], ...] = ({}, {})
    is_small = (
        sum(counts) <= _PLACES * _RECORDS_PER_PLACE and _pages(txn, table) * environment.page_bytes <= _SAMPLE_BYTES_MAX
    )
    cursor = txn.cursor(db=table)
    for key, record in cursor if is_small else _sample(cursor):
        shared = size_of(record) - len(record) + (len(key) + _DEADLINE_BYTES if deadline_of(record)[0] else 0)
        samples[bool(record[FLAGS_AT] & _EVICTABLE)][key] = _Size(environment.footprint(len(key) + len(record)), shared)
    for count, sample in zip(counts, samples, strict=True):
        sizes = (sample or samples[0] or samples[1]).values() or [_Size(0, 0)]
        yield _Size(count * fmean(size.own for size in sizes), count * fmean(size.shared for size in sizes))


def _sample(cursor: Any) -> Iterator[tuple[bytes, bytes]]:
    generator = Random(0)  # an unchanged store gives the same estimate
    read_bytes = 0
    for _ in range(_PLACES):
        if read_bytes > _SAMPLE_BYTES_MAX or not seek_at_random(cursor, generator):
            return
        for key, record in islice(cursor, _RECORDS_PER_PLACE):
            yield key, record
            read_bytes += len(record)
            if len(record) > _SAMPLE_BYTES_MAX // (_PLACES * _RECORDS_PER_PLACE):
                break
