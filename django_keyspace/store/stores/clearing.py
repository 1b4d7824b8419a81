"""Clears a large database, or its expiries, in slices, so that other writers need not wait until all of it is done."""

from __future__ import annotations

from contextlib import suppress
from time import monotonic, sleep
from typing import TYPE_CHECKING, Any, Final, cast

from django_keyspace.exceptions import KeyspaceError, NoSpace
from django_keyspace.operations import Call, WriteId, is_retry, unwrap_once, wrap_once, write_id_of
from django_keyspace.operations.partial_writes import PartialWrite
from django_keyspace.operations.range_scans import shorter_slice
from django_keyspace.operations.sliced_clear import pack_slice
from django_keyspace.store.records.record import Flag, flags_and_bucket
from django_keyspace.store.tables import expiry_by_name
from django_keyspace.store.tables.pieces import size_of

if TYPE_CHECKING:
    from django_keyspace.store.environment.environment import Environment
    from django_keyspace.store.stores.exclusive_writes import Orderer
    from django_keyspace.store.stores.standalone import Store
    from django_keyspace.store.stores.writable import WritableStore

SLICE_RECORDS: Final = 1000
"""Deleting this many records takes a few milliseconds, during which other writers wait."""
_SCAN_RECORDS: Final = 20_000
"""The most records that one read transaction visits.

While it is open, the map cannot grow and the process cannot fork.
"""
FREEING_S: Final = 1.0
"""The longest time for which the caller of a ``clear`` in a folder frees rows."""
_SLICE_BYTES: Final = 4 * 2**20
_EVICTABLE: Final = int(Flag.EVICTABLE)


def clear_in_folder(store: Store, database: int, everything: bool, wait_s: float) -> int:
    """Run the operation ``clear`` on an embedded store, and return the number of records deleted.

    A large clear leaves rows to be freed later (see ``tables/leftovers.py``), and this frees them for up to ``FREEING_S``.
    Workers of earlier releases evict or refuse writes until those rows are freed, and the caller may exit before its
    upkeep runs.

    Arguments:
        everything: delete non-evictable records too.
        wait_s: how long each write may wait for the writer lock, in seconds.
    """
    read_ahead_clear(store, database)
    # Freeing cannot tell whose rows it finds. If an earlier deletion has left some, each clear would wait for those again.
    should_free = not store.is_writing and store.leftovers_progress() is None
    if everything:
        deleted: int = store.write("clear", database, True, wait_s=wait_s)
    else:
        deleted = clear_evictable(store, database, wait_s)
    ends_s = monotonic() + FREEING_S

    def may_continue(pause_s: float) -> bool:
        if monotonic() + pause_s >= ends_s:
            return False
        sleep(pause_s)
        return True

    if should_free:
        with suppress(KeyspaceError):  # the clear has succeeded, and the upkeep continues
            store.free_leftovers(may_continue)
    return deleted


def read_ahead_clear(store: WritableStore, database: int) -> None:
    """Read the pages that a ``clear`` needs from a cold file, before other writers have to wait for it."""
    store.read_transaction("clear", lambda txn, environment: environment.read_ahead_drop(txn, database))


def clear_evictable(store: Store, database: int, wait_s: float) -> int:
    """Run the operation ``clear`` on the evictable records of a database.

    A database that is small, or has only evictable records, is cleared atomically. Otherwise, records that are written
    meanwhile may or may not be deleted.

    Arguments:
        store: an embedded store.
        database: its number.
        wait_s: how long each slice may wait for the writer lock, in seconds.
    Returns:
        The number of records deleted.
    """
    # A reentrant call uses no slices, because each of its commits makes the outer write of this thread start over.
    is_nested_write = store.is_writing
    deleted = None if is_nested_write else delete_evictable(store, store, database, wait_s)
    # None means that no slices ran. After slices, a final clear is needed only to remove the expiries that are set on
    # keys rather than on records, which the table ``overlay`` holds.
    if deleted is not None and not store.read_transaction(
        "clear", lambda txn, environment: txn.stat(environment.overlay)["entries"]
    ):
        return deleted
    with PartialWrite("Keys deleted") as progress:
        progress.done = deleted or 0
        try:
            deleted_by_clear: int = store.write("clear", database, False, wait_s=wait_s)
        except NoSpace:
            if is_nested_write:
                raise
            # On a full disk, slices can succeed where one clear fails, because each reuses the pages of earlier ones.
            deleted_by_clear = delete_evictable(store, store, database, wait_s, always=True) or 0
    return progress.done + deleted_by_clear


def delete_evictable(
    store: WritableStore, orderer: Orderer, database: int, wait_s: float, *, always: bool = False
) -> int | None:
    """Delete a database's evictable records in slices, if it has many of them and also non-evictable ones.

    On a completely full disk, slices succeed where a single ``clear`` fails, because each reuses the pages that earlier
    ones freed.

    Arguments:
        store: the store to read.
        orderer: the object that orders the store's writes: the store itself if it is embedded, otherwise the log.
        database: its number.
        wait_s: how long each slice may wait for other writers, in seconds.
        always: use slices whatever the database holds.
    Returns:
        The number of records deleted. None if one ``clear`` would do as well.
    """
    if not always and not _needs_slices(store, database):
        return None
    store.read_ahead(database)
    start_key = b""
    keys_max = SLICE_RECORDS
    with PartialWrite("Keys deleted") as progress:
        while True:
            # Search for the next evictable record without the writer lock. The slice begins at that record.
            keys, next_key = _read_evictable_keys(store, database, start_key, 1, _SCAN_RECORDS)
            if keys:
                try:
                    deleted, next_key = _delete_slice(store, orderer, database, keys[0], wait_s, keys_max)
                except NoSpace as error:
                    keys_max = shorter_slice(keys_max, error)
                    continue
                progress.done += deleted
            if next_key is None:
                return progress.done
            start_key = next_key


def run_clear_slice(store: WritableStore, orderer: Orderer, call: Call, wait_s: float) -> bytes:
    """Run the operation ``clear_slice``, by which a client clears a node's database one slice per request.

    Arguments:
        call: that operation, alone or wrapped in ``once``. With ``once``, its result is saved for retries.
    Returns:
        The number of deleted records and the key to continue at, packed. That key is None if no slice is left, or if
        the database needs no slices.
    """
    _, database, start_key = unwrap_once(call)
    if not is_retry(call):  # the result of a retry may be saved already, and only a write finds that out
        if not start_key and not _needs_slices(store, database):
            return pack_slice(0, None)
        # Read the slice first, so that other writers do not wait for a cold file.
        keys, next_key = _read_evictable_keys(store, database, start_key, SLICE_RECORDS, SLICE_RECORDS)
        if not keys:
            return pack_slice(0, next_key)
    write_id = write_id_of(call)
    keys_max = SLICE_RECORDS
    while True:
        try:
            if write_id is None:
                return pack_slice(*_delete_slice(store, orderer, database, start_key, wait_s, keys_max))
            with orderer.exclusive(wait_s) as write_many:
                (result,) = write_many([_slice_write(store, write_id, database, start_key, keys_max)])
            if isinstance(result, KeyspaceError):
                raise result
            return cast("bytes", result)
        except NoSpace as error:
            # The disk is full, so retry with fewer keys. This raises the error if even one key was too much.
            keys_max = shorter_slice(keys_max, error)


def _slice_write(store: WritableStore, write_id: WriteId, database: int, start_key: bytes, keys_max: int) -> Call:
    """Return the write that deletes a slice, and saves the result of ``clear_slice`` for retries."""
    keys: list[bytes] = []
    next_key = None
    if start_key or _needs_slices(store, database):
        keys, next_key = _read_evictable_keys(store, database, start_key, keys_max, SLICE_RECORDS)
    block = ("atomic", (), (("delete_many", database, keys),))
    return wrap_once(write_id, block, pack_slice(len(keys), next_key))


def remove_expiries(store: WritableStore, orderer: Orderer, database: int) -> int:
    """Remove the expiries of a database's keys in slices, each of which rewrites few values. Returns their number."""
    start_key = b""

    def next_keys(txn: Any, environment: Environment) -> list[bytes]:
        keys = []
        size_bytes = 0
        for key, _, _ in expiry_by_name.entries(txn, environment, database, start_key):
            keys.append(key)
            if record := txn.get(key, None, environment.databases[database]):
                size_bytes += size_of(record)
            if len(keys) == SLICE_RECORDS or size_bytes >= _SLICE_BYTES:
                break
        return keys

    with PartialWrite("Expiries removed") as progress:
        while keys := store.read_transaction("clear expiries", next_keys):
            for result in orderer.write_many([("remove_expiry", database, key) for key in keys]):
                if isinstance(result, KeyspaceError):
                    raise result
                progress.done += result
            # The smallest key after the last one.
            start_key = keys[-1] + b"\0"
    return progress.done


def _needs_slices(store: WritableStore, database: int) -> bool:
    """Return whether a database is large, and has both evictable and non-evictable records."""

    def check(txn: Any, environment: Environment) -> bool:
        records: int = txn.stat(environment.databases[database])["entries"]
        return records > SLICE_RECORDS and 0 < environment.kept_records(txn, database) < records

    return store.read_transaction("clear", check)


def _delete_slice(
    store: WritableStore, orderer: Orderer, database: int, start_key: bytes, wait_s: float, keys_max: int
) -> tuple[int, bytes | None]:
    """Delete the next evictable records, at most ``keys_max``. No other writer runs between reading and deleting them.

    Returns:
        Their number, and the key to continue at or None at the end.
    """
    with orderer.exclusive(wait_s) as write_many:
        keys, next_key = _read_evictable_keys(store, database, start_key, keys_max, SLICE_RECORDS)
        if cast("object", orderer) is store:  # a folder, which orders its writes by its own lock
            lock = store.handle.lock
            if lock is None or lock.overtaken:
                return 0, start_key  # a signal handler has written, so read the slice again
        if keys:
            (result,) = write_many([("delete_many", database, keys)])
            if isinstance(result, KeyspaceError):
                raise result
    return len(keys), next_key


def _read_evictable_keys(
    store: WritableStore, database: int, start_key: bytes, keys_max: int, records_max: int
) -> tuple[list[bytes], bytes | None]:
    """Return the keys of evictable records, including expired ones, and the key to continue at or None at the end.

    The walk begins at ``start_key``. It stops after finding ``keys_max`` keys, or visiting ``records_max`` records.
    """

    def read_keys(txn: Any, environment: Environment) -> tuple[list[bytes], bytes | None]:
        keys: list[bytes] = []
        cursor = txn.cursor(db=environment.databases[database])
        has_row = cursor.set_range(start_key) if start_key else cursor.first()
        for _ in range(records_max):
            if not has_row or len(keys) == keys_max:
                break
            if flags_and_bucket(cursor.value())[0] & _EVICTABLE:
                keys.append(bytes(cursor.key()))
            has_row = cursor.next()
        return keys, bytes(cursor.key()) if has_row else None

    return store.read_transaction("clear", read_keys)
