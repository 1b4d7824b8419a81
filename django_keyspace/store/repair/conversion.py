"""Rewrites a data file for this system's version of LMDB, so that backups and folders move between Windows and other systems.

Windows uses LMDB 0.9, and the others use 1.0; ``engine`` is the major version. The records are the same in both, but the pages
are not, and 0.9 allows only shorter keys. LMDB's unnamed *main* database lists the named ones, and also holds the store's own
records, whose keys begin with a zero byte.
"""

import contextlib
import logging
import os
from collections.abc import Iterable, Iterator
from typing import Any, Final

import lmdb

from django_keyspace._platform import LMDB_ENGINE, SYSTEM, open_file, remove_file, replace_file, sync_file, sync_folder
from django_keyspace.exceptions import StorageError
from django_keyspace.operations import MODELS_BASE
from django_keyspace.store.environment.checkpoints import STAMP_KEY
from django_keyspace.store.files.file_ownership import give_to_owner
from django_keyspace.store.files.folder import CHECKPOINT_FILE, DATA_FILE, NEW_SUFFIX, READERS_FILE, Folder
from django_keyspace.store.files.page_check import LmdbFile, preset_page_size
from django_keyspace.store.records.record import META_KEY, Flag
from django_keyspace.store.tables.expiry import ENTRY_BYTES
from django_keyspace.store.writes.key_limit import STORED_KEY_BYTES_MAX, describe_long_key

logger = logging.getLogger("django_keyspace.store")

_COMMIT_BYTES: Final = 16 * 2**20
_ROW_BYTES: Final = 16
_NAME_BYTES: Final = 3
"""What precedes a key in the first of its two entries in the expiry overlay."""

type Row = tuple[bytes, bytes]


def convert_if_foreign(folder: Folder) -> None:
    """Convert a store's data file if the other version of LMDB has written it. The caller holds the writer lock.

    Evictable records whose keys are too long for this system are left out.

    Raises:
        StorageError: another key is too long for this system.
        lmdb.Error, OSError: the file is damaged, or the disk is full. The data file is unchanged.
    """
    path = folder.file(DATA_FILE)
    new_path = folder.file(DATA_FILE + NEW_SUFFIX)
    with LmdbFile(path) as file:
        if file.engine == LMDB_ENGINE or folder.is_in_use():
            return
        main = dict(file.main_records())
        if META_KEY not in main:
            return  # not one of our stores; opening it reports that
        file.check_length()
        engine = file.engine
        size_bytes = file.size_bytes
        file.sync()
    _remove_if_exists(new_path)
    try:
        preset_page_size(new_path)
        # Keys that begin with a zero byte are the store's own records. The others name its databases.
        _copy_databases(folder.path, engine, new_path, [name.rstrip(b"\0") for name in main if name[0]], size_bytes)
        give_to_owner(new_path)
        if not folder.is_recovering:
            folder.mark_clean()  # both files are synced, and the checkpoint does not apply to the new one
        # The reader table belongs to the old file.
        _remove_if_exists(folder.file(READERS_FILE))
        replace_file(new_path, path)
        _remove_if_exists(folder.file(CHECKPOINT_FILE))
        sync_folder(folder.path)
    finally:
        _remove_if_exists(new_path)
    logger.info("The data file of %s came from another system and was converted for %s.", folder.path, SYSTEM)


def _remove_if_exists(path: str) -> None:
    with contextlib.suppress(FileNotFoundError):
        remove_file(path)


def _copy_databases(folder: str, engine: int, path: str, names: list[bytes], size_bytes: int) -> None:
    """Copy the data file in ``folder``, which LMDB ``engine`` has written, into a new, synced file at ``path``.

    ``names`` are its named databases, and ``size_bytes`` is the initial size of the map.
    """
    options: dict[str, Any] = {"subdir": False, "lock": False, "max_dbs": len(names), "map_size": size_bytes}
    with (
        lmdb.open(os.path.join(folder, DATA_FILE), readonly=True, lib_version=engine, **options) as source,
        lmdb.open(path, sync=False, mode=0o600, lib_version=LMDB_ENGINE, **options) as target,
    ):
        handles = {name: source.open_db(name, create=False) for name in names}
        with source.begin() as txn:
            # The store's own records, except the stamp, which refers to the commits of the old file.
            rows = [(key, value) for key, value in txn.cursor() if key.startswith(b"\0") and key != STAMP_KEY]
            _append_rows(target, None, rows)
            for name, handle in handles.items():
                for rows in _batches(_rows_within_key_limit(folder, name, txn.cursor(handle))):
                    _append_rows(target, name, rows)
        size_bytes = (target.info()["last_pgno"] + 1) * target.stat()["psize"]
    # Keep only the allocated pages. On Windows, the file is as long as its map.
    os.truncate(path, size_bytes)
    descriptor = open_file(path, os.O_RDWR)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)


def _rows_within_key_limit(folder: str, name: bytes, rows: Iterable[Row]) -> Iterator[Row]:
    """Yield the rows of the database ``name``, without the evictable records whose keys are too long for this system.

    Their entries in the deadline index are left out too. Raises StorageError for a long key that must not be dropped.
    """
    # Records are in "database0", "models0" and so on. The other databases are indexes.
    holds_records = name[-1:].isdigit()
    for key, value in rows:
        if holds_records and len(key) > STORED_KEY_BYTES_MAX:
            # The second byte of a record has its flags.
            if value[1] & Flag.EVICTABLE:
                continue
            # The database number only tells the message whether the key is a model's or a cache's.
            raise _long_key_error(folder, MODELS_BASE if name.startswith(b"models") else 0, key)
        # A key of the deadline index is a prefix of ENTRY_BYTES, followed by the record's key.
        if name == b"deadlines" and len(key) - ENTRY_BYTES > STORED_KEY_BYTES_MAX:
            continue
        # The overlay holds expiries that are set on a key's name, apart from its record. Each has a row whose key is
        # "n", the database number and that name. Such an expiry is never dropped.
        if name == b"overlay" and key.startswith(b"n"):
            named_key = key[_NAME_BYTES:]
            if len(named_key) > STORED_KEY_BYTES_MAX:
                raise _long_key_error(folder, 0, named_key)
        yield key, value


def _long_key_error(folder: str, database: int, key: bytes) -> StorageError:
    return StorageError(
        f"The data of {folder} cannot be used on {SYSTEM}. {describe_long_key(database, key)} Nothing was changed. "
        "Delete that record on Linux and copy the data again, or use a node on Linux."
    )


def _batches(rows: Iterator[Row]) -> Iterator[list[Row]]:
    """Yield at least one list of rows, each small enough for a transaction."""
    batch: list[Row] = []
    size_bytes = 0
    for row in rows:
        batch.append(row)
        size_bytes += len(row[0]) + len(row[1]) + _ROW_BYTES
        if size_bytes > _COMMIT_BYTES:
            yield batch
            batch = []
            size_bytes = 0
    yield batch


def _append_rows(target: lmdb.Environment, name: bytes | None, rows: list[Row]) -> None:
    """Append sorted rows to a database, and grow the map as needed."""
    while True:
        try:
            with target.begin(write=True) as txn:
                txn.cursor(target.open_db(name, txn=txn)).putmulti(rows, append=True)
            return
        except lmdb.MapFullError:
            target.set_mapsize(2 * target.info()["map_size"])
