"""Streams a store's changes to a continuous backup, at no cost to its writers.

The stream is a series of ranges in MessagePack: see ``reads/lasting_rows.py``. Changes are found by transaction ids, which
can be compared only within one *opening* of one file: a compaction, a snapshot or a power cut starts them anew.
"""

import secrets
from collections.abc import Iterator
from typing import Any, TypedDict
from weakref import WeakKeyDictionary

import msgpack

from django_keyspace._platform.features import require_page_stamps
from django_keyspace.exceptions import StorageError
from django_keyspace.store.environment.environment import Environment
from django_keyspace.store.reads import lasting_rows
from django_keyspace.store.reads.lasting_rows import Range
from django_keyspace.store.stores.backup import StoreCopy
from django_keyspace.store.stores.writable import WritableStore

_openings: WeakKeyDictionary[Environment, bytes] = WeakKeyDictionary()


class StoreState(TypedDict):
    """Describes the state that a stream was read from.

    Attributes:
        opening: the random name of this opening of the file.
        transaction: the id of the last commit.
        revision, log_ms: those of the last write.
        kept_records: the number of non-evictable records, those of models included.
    """

    opening: bytes
    transaction: int
    revision: int
    log_ms: int
    kept_records: int
    databases: int
    store_id: str


class StoreChanges(StoreCopy):
    """A copy that holds only some lasting rows. Its attribute ``facts`` is a :class:`StoreState`.

    Arguments:
        opening, after: asks for the changes since that transaction of that opening. If the file has been opened again,
            the stream is empty.
        start: with an empty ``opening``, asks for one slice of all rows, from this row key on.
    Raises:
        NotSupported: this system's LMDB does not stamp its pages.
    """

    def __init__(self, store: WritableStore, opening: bytes, after: int, start: bytes) -> None:
        require_page_stamps()
        super().__init__(store, self._read_state)
        self._opening = opening
        self._after = after
        self._start = start

    def _read_state(self, txn: Any) -> StoreState:
        environment = self._store._opened()
        meta = environment.read_meta(txn)
        return {
            "opening": _opening_of(environment),
            "transaction": txn.id(),
            "revision": meta.revision,
            "log_ms": meta.log_ms,
            "kept_records": lasting_rows.kept_count(txn, environment),
            "databases": environment.options.databases,
            "store_id": self._store.folder.state.store_id,
        }

    def _write(self, environment: Environment, transaction: Any) -> None:
        packer = msgpack.Packer()
        try:
            with open(self._channel.descriptor, "wb", buffering=2**16, closefd=False) as stream:
                for row_range in self._ranges(environment, transaction):
                    if self._cancelled:
                        return
                    stream.write(packer.pack(row_range))
        except OSError as error:
            if not self._cancelled:
                raise StorageError(f"The changes of {self._store.path} cannot be read: {error.strerror}.") from error

    def _ranges(self, environment: Environment, txn: Any) -> Iterator[Range]:
        if not self._opening:
            yield from lasting_rows.slice_from(txn, environment, self._start)
        elif self._opening == _opening_of(environment):
            yield from lasting_rows.changed_ranges(txn, environment, self._after)


def _opening_of(environment: Environment) -> bytes:
    return _openings.setdefault(environment, secrets.token_bytes(16))
