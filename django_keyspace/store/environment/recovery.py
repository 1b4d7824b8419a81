"""Hides the evictable records of a store that was rolled back, until ``repair/dropped_records.py`` has deleted them.

The lost writes may have invalidated any evictable record. Recovery raises the store's revision, and saves it as the *cutoff* in a
*progress record*, along with the database and key at which the deletion continues. An evictable record with a revision below the
cutoff is *dropped*. While the progress record exists, transactions show dropped records as expired, so operations need no special
case. The meta record has format 2 meanwhile: earlier releases would serve those records, and refuse the store instead.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

from django_keyspace.store.records.record import HEADER_BYTES, Flag, flags_and_revision, pack_header, unpack_header

if TYPE_CHECKING:
    from django_keyspace.store.environment.environment import Environment

PROGRESS_KEY: Final = b"\0recovery"
PROGRESS: Final = struct.Struct("<QH")
"""The cutoff, and the database that the next slice begins in. The key that it begins at follows."""
_EVICTABLE: Final = int(Flag.EVICTABLE)
_LONG_AGO_MS: Final = 1


def evictable_counts(txn: Any, environment: Environment) -> dict[int, int]:
    """Return the number of evictable records in each database that has any."""
    counts = {
        number: txn.stat(handle)["entries"] - environment.kept_records(txn, number)
        for number, handle in environment.databases.items()
    }
    return {number: count for number, count in counts.items() if count > 0}


def is_dropped(record: bytes, cutoff: int) -> bool:
    """Return whether a recovery with this cutoff drops a record."""
    flags, revision = flags_and_revision(record)
    return bool(flags & _EVICTABLE and revision < cutoff)


class Recovery:
    """Hides the dropped records of an environment. A recovery never starts while an environment is open.

    Arguments:
        txn: a transaction from when the environment was opened.

    Attributes:
        is_pending: False once this process has seen that no dropped records are left.
    """

    def __init__(self, environment: Environment, txn: Any) -> None:
        progress = txn.get(PROGRESS_KEY)
        self.is_pending = progress is not None
        self.cutoff: int = PROGRESS.unpack_from(progress)[0] if self.is_pending else 0
        numbers = evictable_counts(txn, environment) if self.is_pending else {}
        self.handles = [environment.databases[number] for number in numbers]

    def mask(self, txn: Any) -> Any:
        """Wrap a read transaction so that it shows dropped records as expired."""
        if txn.get(PROGRESS_KEY) is None:
            self.is_pending = False
            return txn
        return MaskedTransaction(txn, self)


class _Mask:
    """Forwards the methods that return no records. Others raise AttributeError, so that none can leak a dropped record."""

    _FORWARDED: tuple[str, ...] = ()

    def __init__(self, raw: Any, recovery: Recovery) -> None:
        self.raw = raw
        self._recovery = recovery

    def __getattr__(self, name: str) -> Any:
        if name not in self._FORWARDED:
            raise AttributeError(name)
        return getattr(self.raw, name)

    def _expire_if_dropped(self, record: Any) -> Any:
        if not record or not is_dropped(record, self._recovery.cutoff):
            return record
        *start, _, bucket = unpack_header(record)
        return pack_header(*start, _LONG_AGO_MS, bucket) + record[HEADER_BYTES:]


class MaskedTransaction(_Mask):
    """An LMDB transaction in which dropped records have a deadline in the past."""

    _FORWARDED = ("abort", "commit", "delete", "drop", "id", "put", "stat")

    def get(self, key: bytes, default: Any = None, db: Any = None) -> Any:
        """Return the value of a key."""
        record = self.raw.get(key, default, db)
        return self._expire_if_dropped(record) if db in self._recovery.handles else record

    def cursor(self, db: Any = None) -> Any:
        """Return a cursor over a database."""
        cursor = self.raw.cursor(db)
        return _MaskedCursor(cursor, self._recovery) if db in self._recovery.handles else cursor


class _MaskedCursor(_Mask):
    _FORWARDED = ("close", "delete", "first", "key", "last", "next", "prev", "put", "putmulti", "set_key", "set_range")

    def value(self) -> Any:
        return self._expire_if_dropped(self.raw.value())

    def get(self, key: bytes, default: Any = None) -> Any:
        return self._expire_if_dropped(self.raw.get(key, default))

    def pop(self, key: bytes) -> Any:
        return self._expire_if_dropped(self.raw.pop(key))

    def iternext(self, keys: bool = True, values: bool = True) -> Iterator[Any]:
        return self._rows(self.raw.iternext(keys, values), keys, values)

    def iterprev(self, keys: bool = True, values: bool = True) -> Iterator[Any]:
        return self._rows(self.raw.iterprev(keys, values), keys, values)

    __iter__ = iternext

    def _rows(self, rows: Iterator[Any], keys: bool, values: bool) -> Iterator[Any]:
        if not values:
            return rows
        return (
            ((key, self._expire_if_dropped(record)) for key, record in rows)
            if keys
            else map(self._expire_if_dropped, rows)
        )
