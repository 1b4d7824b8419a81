"""Counts a store's records and bytes by key prefix, and finds the largest records.

The scan uses short transactions with pauses between them, so that it does not slow the site down. Records that are added or
deleted meanwhile may or may not be counted.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from django_keyspace.operations import MODELS_BASE
from django_keyspace.store.pieces import size_of
from django_keyspace.store.records.tag_records import RESERVED_PREFIX

if TYPE_CHECKING:
    from django_keyspace.store.base import BaseStore
    from django_keyspace.store.environment import Environment

SLICE_RECORDS: Final = 200
GROUPS_MAX: Final = 1_000
OTHERS: Final = b"..."
"""Stands for all prefixes beyond :data:`GROUPS_MAX`."""
_SEPARATOR: Final = b":"
_DJANGO: Final = (
    b"django.contrib.sessions.cache",
    b"django.contrib.sessions.cached_db",
    b"views.decorators.cache.cache_page.",
    b"views.decorators.cache.cache_header.",
    b"template.cache.",
)
"""Prefixes of the keys that Django generates. The rest of such a key is random."""


def prefix_of(key: bytes) -> bytes:
    """Return the prefix under which a key is counted: the site's key prefix, the version, and one more part.

    >>> prefix_of(b"shop:1:news:17"), prefix_of(b":1:visits"), prefix_of(b"user:17"), prefix_of(b"greeting")
    (b'shop:1:news:', b':1:', b'user:', b'')
    """
    if key.startswith(RESERVED_PREFIX):
        return RESERVED_PREFIX
    parts = key.split(_SEPARATOR, 3)
    if len(parts) > 2:
        for head in _DJANGO:
            if parts[2].startswith(head):
                return _SEPARATOR.join((*parts[:2], head))
    if len(parts) == 1:
        return b""
    return _SEPARATOR.join(parts[:-1]) + _SEPARATOR


def model_of(key: bytes) -> bytes:
    """Return the prefix under which a key-value model's key is counted: the word ``model`` and the model's name."""
    return b"model " + key[1:].partition(b"\0")[0]


def group_of(database: int, key: bytes) -> tuple[int, bytes]:
    """Return the database number and the prefix under which any key is counted."""
    return database % MODELS_BASE, model_of(key) if database >= MODELS_BASE else prefix_of(key)


class Contents:
    """Counts by database and prefix.

    Attributes:
        groups: by database and prefix: number of keys, bytes, bytes of the largest record, and its key.
    """

    def __init__(self) -> None:
        self.groups: dict[tuple[int, bytes], list[Any]] = {}

    def add(self, database: int, key: bytes, size_bytes: int) -> None:
        """Count a record."""
        where = group_of(database, key)
        group = self.groups.get(where)
        if group is None:
            if len(self.groups) >= GROUPS_MAX:
                where = where[0], OTHERS
            group = self.groups.setdefault(where, [0, 0, -1, b""])
        group[0] += 1
        group[1] += size_bytes
        if size_bytes > group[2]:
            group[2:] = size_bytes, key

    def rows(self) -> list[dict[str, Any]]:
        """Return all groups as dicts, largest first."""
        names = ("database", "prefix", "keys", "bytes", "largest_bytes", "largest_key")
        found = [dict(zip(names, (*where, *group), strict=True)) for where, group in self.groups.items()]
        return sorted(found, key=lambda row: -int(row["bytes"]))


def survey(store: BaseStore, pause: Callable[[], None]) -> Contents:
    """Count the records in all databases of a store, including the objects of models.

    Arguments:
        store: an open store.
        pause: called between two transactions.
    Raises:
        StorageError: the store cannot be read.
    """
    store.read_ahead()
    contents = Contents()
    numbers = range(store.options.databases)
    for database in (*numbers, *(MODELS_BASE + number for number in numbers)):
        after = b""
        while True:
            rows = store.read_transaction("survey", partial(_slice, database, after))
            for key, size_bytes in rows:
                contents.add(database, key, size_bytes)
            if len(rows) < SLICE_RECORDS:
                break
            after, _ = rows[-1]
            pause()
    return contents


def _slice(database: int, after: bytes, txn: Any, environment: Environment) -> list[tuple[bytes, int]]:
    """Return the keys and sizes of the next records after a key."""
    rows: list[tuple[bytes, int]] = []
    cursor = txn.cursor(db=environment.databases[database])
    found = cursor.set_range(after) if after else cursor.first()
    if found and after and cursor.key() == after:
        found = cursor.next()
    while found and len(rows) < SLICE_RECORDS:
        key = bytes(cursor.key())
        rows.append((key, len(key) + size_of(cursor.value())))
        found = cursor.next()
    return rows
