"""A temporary file with the lasting rows of a store, as a continuous backup has archived them.

A follower compares the store's ranges with it, to find the rows that really differ. A restore replays an archive into
it, and then fills a store from it. ``reads/lasting_rows.py`` explains ranges and row keys.
"""

import contextlib
import os
import shutil
import tempfile
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, Self

import lmdb

from django_keyspace._platform import FILE_SPANS_MAP, LMDB_ENGINE
from django_keyspace._platform.temporary_files import folder_for_large_files
from django_keyspace.exceptions import StorageError
from django_keyspace.store.environment.environment import META_OVERLAY, Environment
from django_keyspace.store.errors import explain
from django_keyspace.store.reads.lasting_rows import OVERLAY_TABLE, PAGES_TABLE, TABLE_BYTES, Range
from django_keyspace.store.records.collection_head import size_of
from django_keyspace.store.records.record import FLAGS_AT, Flag, flags_and_bucket
from django_keyspace.store.stores.writable import WritableStore
from django_keyspace.store.tables import expiry, pages

BATCH_BYTES: Final = 2**18
"""The size of a batch of changes, unless one value is larger."""
_ROW_BYTES: Final = 64
"""About what a row takes in memory besides its bytes."""
_FILL_BYTES: Final = 4 * 2**20
_LARGE_MAP_BYTES: Final = 2**40
_SMALL_MAP_BYTES: Final = 16 * 2**20
_PAGE_CHECKSUM_BYTES: Final = 4
_PAGED: Final = int(Flag.PAGED)

type Change = tuple[bytes, bytes | None]
"""A row key with its new value, or with None if the row was deleted."""


class ScratchFailed(StorageError):
    """A temporary file could not be used, so its content is unknown."""

    @classmethod
    def of(cls, error: lmdb.Error | OSError) -> Self:
        # LMDB's message begins with the file's random name.
        reason = str(error).rpartition(": ")[2] if isinstance(error, lmdb.Error) else error.strerror
        return cls(
            f"A temporary file in {folder_for_large_files()} failed: {reason}. It needs up to twice the size of the "
            "store. Free some space there, or set TMPDIR to a folder on a larger disk."
        )


@contextlib.contextmanager
def scratch_errors() -> Iterator[None]:
    """Raise the errors of a temporary file as :class:`ScratchFailed`."""
    try:
        yield
    except (lmdb.Error, OSError) as error:
        raise ScratchFailed.of(error) from error


def _batches(changes: Iterable[Change], size_bytes: int) -> Iterator[list[Change]]:
    batch: list[Change] = []
    batch_bytes = 0
    for key, value in changes:
        batch.append((key, value))
        batch_bytes += len(key) + len(value or b"") + _ROW_BYTES
        if batch_bytes >= size_bytes:
            yield batch
            batch = []
            batch_bytes = 0
    if batch:
        yield batch


def _address_of(key: bytes, record: bytes | None) -> bytes | None:
    """Return the address of a record's pages, or None if it has none. ``key`` is its row key."""
    if record is None or not record[FLAGS_AT] & _PAGED:
        return None
    return key[:TABLE_BYTES] + pages.id_of(record)


def _rows_between(txn: Any, low: bytes, high: bytes) -> Iterator[tuple[bytes, bytes]]:
    cursor = txn.cursor()
    has_row = cursor.set_range(low) if low else cursor.first()
    while has_row and cursor.key() < high:
        yield cursor.item()
        has_row = cursor.next()


class Mirror:
    """The rows, in one LMDB table. All methods raise :class:`ScratchFailed`.

    Attributes:
        record_count: how many of the rows are records.
    """

    def __init__(self) -> None:
        self.record_count = 0
        self._new_collections: set[bytes] = set()
        with scratch_errors():
            self._folder = tempfile.mkdtemp(prefix="keyspace-mirror-", dir=folder_for_large_files())
            try:
                self._lmdb = self._open()
            finally:
                # Files without a name vanish with the process, even if it is killed. Windows keeps them until close().
                shutil.rmtree(self._folder, ignore_errors=True)

    def _open(self) -> lmdb.Environment:
        options: dict[str, Any] = {"subdir": False, "sync": False, "mode": 0o600, "lib_version": LMDB_ENGINE}
        path = os.path.join(self._folder, "rows")
        map_bytes = _SMALL_MAP_BYTES if FILE_SPANS_MAP else _LARGE_MAP_BYTES
        while map_bytes > _SMALL_MAP_BYTES:
            with contextlib.suppress(lmdb.MemoryError):
                return lmdb.open(path, map_size=map_bytes, **options)
            map_bytes //= 4
        return lmdb.open(path, map_size=map_bytes, **options)

    def close(self) -> None:
        """Delete the file."""
        self._lmdb.close()
        shutil.rmtree(self._folder, ignore_errors=True)

    @property
    def size_bytes(self) -> int:
        """The size of the file."""
        return int(self._lmdb.info()["last_pgno"] + 1) * int(self._lmdb.stat()["psize"])

    def apply(self, changes: list[Change]) -> None:
        """Write and delete rows."""
        with scratch_errors():
            while True:
                try:
                    self.record_count += self._write(changes)
                    return
                except lmdb.MapFullError:
                    if not FILE_SPANS_MAP:
                        raise
                    self._lmdb.set_mapsize(2 * self._lmdb.info()["map_size"])

    def _write(self, changes: list[Change]) -> int:
        """Commit changes, and return by how many records the mirror has grown."""
        growth = 0
        with self._lmdb.begin(write=True) as txn:
            for key, value in changes:
                old_value = txn.pop(key) if value is None else txn.replace(key, value)
                if key < PAGES_TABLE:
                    growth += (value is not None) - (old_value is not None)
        return growth

    def update(self, ranges: Iterable[Range], on_changes: Callable[[list[Change]], None]) -> None:
        """Make the rows equal to those of the ranges, and pass each batch of differences to ``on_changes``."""
        # An OSError from the iterator or the callback is not this file's.
        try:
            with self._lmdb.begin() as txn:
                differences = (change for row_range in ranges for change in self._differences(txn, row_range))
                for changes in _batches(differences, BATCH_BYTES):
                    self._note_new_collections(txn, changes)
                    self.apply(changes)
                    on_changes(changes)
        except lmdb.Error as error:
            raise ScratchFailed.of(error) from error

    @staticmethod
    def _differences(txn: Any, row_range: Range) -> Iterator[Change]:
        low, high, rows = row_range
        new_values = dict(rows)
        for key, value in _rows_between(txn, low, high):
            if key not in new_values:
                yield key, None
            elif new_values[key] == value:
                del new_values[key]
        # In a range, None stands for a value that has not changed.
        yield from ((key, value) for key, value in new_values.items() if value is not None)

    def _note_new_collections(self, txn: Any, changes: list[Change]) -> None:
        for key, record in changes:
            address = _address_of(key, record) if key < PAGES_TABLE else None
            if address is not None and address != _address_of(key, txn.get(key)):
                self._new_collections.add(key)

    def has_pages_of_new_collections(self) -> bool:
        """Return whether the collections that have appeared since the last call have all their pages.

        One that was evictable before lacks them, because only its record has changed.
        """
        keys, self._new_collections = self._new_collections, set()
        with scratch_errors(), self._lmdb.begin() as txn:
            return all(self._has_pages(txn, key) for key in keys)

    @staticmethod
    def _has_pages(txn: Any, key: bytes) -> bool:
        record = txn.get(key)
        address = _address_of(key, record)
        if address is None:
            return True
        if txn.get(PAGES_TABLE + pages.OWNERS + address) is None:
            return False
        prefix = PAGES_TABLE + pages.PAGES + address
        page_bytes = sum(len(page) - _PAGE_CHECKSUM_BYTES for _, page in _rows_between(txn, prefix, prefix + b"\xff"))
        return len(record) + page_bytes == size_of(record)

    @contextlib.contextmanager
    def all_rows(self) -> Iterator[Iterator[list[Change]]]:
        """Yield an iterator over the present rows, in batches. Later changes do not affect it."""

        def read(txn: Any) -> Iterator[list[Change]]:
            with scratch_errors():
                yield from _batches(txn.cursor(), BATCH_BYTES)

        with scratch_errors():
            txn = self._lmdb.begin()
        with txn:
            yield read(txn)

    def fill(self, store: WritableStore, revision: int, log_ms: int, advance: Callable[[int], None]) -> None:
        """Write all rows into an empty store that nothing else uses, and set its revision and its clock.

        ``advance`` is called with the size of each batch.
        """
        environment = store._opened()
        try:
            with self._lmdb.begin() as source:
                rows = (row for row in source.cursor() if self._is_in_use(source, row[0]))
                for batch in _batches(rows, _FILL_BYTES):
                    store.handle.resize(max(environment.lmdb.info()["map_size"], 4 * self.size_bytes))
                    with environment.guard_writes(), environment.begin(write=True) as txn:
                        _store_rows(txn, environment, batch)
                    advance(sum(len(key) + len(value or b"") for key, value in batch))
            with environment.guard_writes(), environment.begin(write=True) as txn:
                meta = environment.read_meta(txn)
                overlay_flag = META_OVERLAY if txn.stat(environment.overlay)["entries"] else 0
                meta = meta._replace(flags=meta.flags | overlay_flag, revision=revision, log_ms=log_ms)
                environment.write_meta(txn, meta)
        except lmdb.Error as error:
            raise explain(error, store.path) from error

    @staticmethod
    def _is_in_use(txn: Any, key: bytes) -> bool:
        """Return False for the pages of a deleted collection, which the store had not freed yet."""
        if not key.startswith(PAGES_TABLE):
            return True
        address = key[TABLE_BYTES + len(pages.OWNERS) :][: pages.ADDRESS_BYTES]
        owner_key = txn.get(PAGES_TABLE + pages.OWNERS + address)
        if owner_key is None:
            return False
        record_key = address[:TABLE_BYTES] + owner_key
        return _address_of(record_key, txn.get(record_key)) == address


def _store_rows(txn: Any, environment: Environment, rows: list[Change]) -> None:
    """Write rows into a store, with the entries of the deadline index and the counts of their records."""
    shared_tables = {PAGES_TABLE: environment.pages, OVERLAY_TABLE: environment.overlay}
    record_counts = Counter[int]()
    for row_key, value in rows:
        table, key = row_key[:TABLE_BYTES], row_key[TABLE_BYTES:]
        if table in shared_tables:
            txn.put(key, value, db=shared_tables[table])
            continue
        database = int.from_bytes(table)
        txn.put(key, value, append=True, db=environment.databases[database])
        record_counts[database] += 1
        _, bucket = flags_and_bucket(value or b"")
        if bucket:
            txn.put(expiry.entry_of(bucket, database, key), b"", db=environment.deadlines)
    environment.change_kept_records(txn, record_counts)
