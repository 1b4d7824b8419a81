"""The expiry overlay: expiries that are set on a key itself, whether or not it has a record.

It implements Keyspace's ``set_expiry``, ``remove_expiry`` and ``clear_expiries``; see docs/internals/clocks.md. A key's
expiry survives writes, deletes and evictions of its record. It stays with the old key when the record is renamed, and
is removed once it has fired.

Reads never consult the overlay. A write puts the earlier of the two deadlines into the record's header, sets
:attr:`~django_keyspace.store.records.record.Flag.OVERLAID`, and saves the record's own deadline in the key's entry. Writes
consult the overlay only while the meta record says that it may have entries, so it costs nothing when unused.

One sub-database with two entries for each key::

    "n", database (2 bytes), key                           ->  the key's deadline, the record's own (8 bytes each)
    "t", deadline (8 bytes, big-endian), database, key     ->  nothing: the order in which they fire

An entry whose deadline has passed has *fired*. It counts as absent, and the next write that finds it deletes it.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

from django_keyspace.store.records.record import HEADER_BYTES, Flag, unpack_header

if TYPE_CHECKING:
    from django_keyspace.operations import Expire
    from django_keyspace.store.environment.environment import Environment
    from django_keyspace.store.tables.write_transaction import WriteContext

_OVERLAID = int(Flag.OVERLAID)
_NAME = struct.Struct(">cH")
_TIME = struct.Struct(">cQH")
_ENTRY = struct.Struct("<QQ")
_NAMES: Final = b"n"
_TIMES: Final = b"t"


def fold(context: WriteContext, database: int, key: bytes, flags: int, own_ms: int) -> tuple[int, int]:
    """Combine the deadline of a record that is about to be written with its key's expiry.

    Arguments:
        context: the write transaction.
        database: number of the record's database.
        key: the record's key.
        flags: the record's flags.
        own_ms: its own deadline, 0 for none.
    Returns:
        ``(flags, deadline_ms)`` for its header.
    """
    entry = _read_entry(context, database, key)
    if entry is None:
        return flags & ~_OVERLAID, own_ms
    deadline_ms, old_own_ms = entry
    if deadline_ms <= context.log_time_ms:
        _delete_entries(context, database, key, deadline_ms)
        return flags & ~_OVERLAID, own_ms
    # Save the record's own deadline, which applies again if the key's expiry is removed.
    if own_ms != old_own_ms:
        context.txn.put(
            _NAME.pack(_NAMES, database) + key, _ENTRY.pack(deadline_ms, own_ms), db=context.environment.overlay
        )
    return flags | _OVERLAID, min(own_ms, deadline_ms) if own_ms else deadline_ms


def own_deadline(context: WriteContext, database: int, key: bytes, record: bytes) -> int:
    """Return a live record's own deadline, ignoring its key's expiry; 0 for none."""
    _, flags, _, _, deadline_ms, _ = unpack_header(record)
    entry = _read_entry(context, database, key) if flags & _OVERLAID else None
    return entry[1] if entry is not None else deadline_ms


def set_expiry(context: WriteContext, database: int, key: bytes, expiry: Expire) -> bool:
    """Set an expiry on a key, replacing any earlier one. One in the past deletes the record at once. Returns True."""
    stored, live = context.find(database, key)
    # Read this first, because the old entry may be the only place that has the record's own deadline.
    own_ms = own_deadline(context, database, key, live) if live is not None else 0
    deadline_ms = context.deadline(expiry)
    remove_entry(context, database, key)
    if stored is not None and (live is None or deadline_ms <= context.log_time_ms):
        context.drop(database, key, stored)
    if deadline_ms > context.log_time_ms:
        context.has_overlay = context.changed = True
        context.written_bytes += 2 * len(key) + _TIME.size + _NAME.size + _ENTRY.size
        txn = context.txn
        handle = context.environment.overlay
        txn.put(_NAME.pack(_NAMES, database) + key, _ENTRY.pack(deadline_ms, own_ms), db=handle)
        txn.put(_TIME.pack(_TIMES, deadline_ms, database) + key, b"", db=handle)
        _rewrite_header(context, database, key, live, own_ms)
    return True


def remove_expiry(context: WriteContext, database: int, key: bytes) -> int:
    """Remove a key's expiry, so that the record's own deadline applies. Returns 1, or 0 if it is missing or fired."""
    stored, live = context.find(database, key)
    own_ms = own_deadline(context, database, key, live) if live is not None else 0
    deadline_ms = remove_entry(context, database, key)
    if deadline_ms is None:
        return 0
    if deadline_ms > context.log_time_ms:
        _rewrite_header(context, database, key, live, own_ms)
        return 1
    if stored is not None and live is None:
        context.drop(database, key, stored)  # the expiry has fired, so delete the record too
    return 0


def clear_expiries(context: WriteContext, database: int) -> int:
    """Remove the expiries of all keys in a database."""
    removed = 0
    for key in _keys_with_expiry(context, database):
        if context.partial_commits is not None:
            context.partial_commits.between_operations(context)
        removed += remove_expiry(context, database, key)
    return removed


def forget_cleared(context: WriteContext, database: int) -> None:
    """After a database was cleared, remove the expiries of the keys that no longer have a record."""
    handle = context.databases[database]
    for key in _keys_with_expiry(context, database):
        if context.txn.get(key, None, handle) is None:
            remove_entry(context, database, key)


def remove_entry(context: WriteContext, database: int, key: bytes) -> int | None:
    """Delete a key's overlay entry, and return its deadline, or None if it had none. The record is not changed."""
    entry = _read_entry(context, database, key)
    if entry is None:
        return None
    _delete_entries(context, database, key, entry[0])
    return entry[0]


def entries(txn: Any, store: Environment, database: int, first: bytes = b"") -> Iterator[tuple[bytes, int, int]]:
    """Yield ``(key, deadline_ms, own_ms)`` for each key of a database that has an expiry, in order from ``first``.

    ``own_ms`` is the record's own deadline, 0 for none.
    """
    row_prefix = _NAME.pack(_NAMES, database)
    cursor = txn.cursor(db=store.overlay)
    has_row = cursor.set_range(row_prefix + first)
    while has_row and cursor.key().startswith(row_prefix):
        deadline_ms, own_ms = _ENTRY.unpack(cursor.value())
        yield bytes(cursor.key()[len(row_prefix) :]), deadline_ms, own_ms
        has_row = cursor.next()


def fired(context: WriteContext) -> Iterator[tuple[int, int, bytes]]:
    """Yield ``(deadline_ms, database, key)`` for each expiry that has fired, earliest first.

    The caller may delete the entries of the last yielded key. Entries of databases that this process has not opened are
    left to other processes.
    """
    open_databases = context.environment.databases
    cursor = context.txn.cursor(db=context.environment.overlay)
    has_row = cursor.set_range(_TIMES)
    while has_row:
        entry = bytes(cursor.key())
        _, deadline_ms, database = _TIME.unpack_from(entry)
        if deadline_ms > context.log_time_ms:
            return
        if database in open_databases:
            yield deadline_ms, database, entry[_TIME.size :]
        # Seek again, since the caller may have changed the overlay. If it deleted the entry, this finds the next one.
        has_row = cursor.set_range(entry) and (cursor.key() != entry or cursor.next())


def sweep(context: WriteContext, keys_max: int) -> tuple[int, int, bool]:
    """Delete the expiries that have fired, and the records that expired with them.

    Arguments:
        context: the write transaction.
        keys_max: how many keys to visit at most.
    Returns:
        ``(visited, deleted, more)``: the numbers of visited keys and deleted records, and whether more are due.
    """
    visited = deleted = 0
    for deadline_ms, database, key in fired(context):
        # However little time is left, a sweep visits one key, so that it makes progress.
        if visited >= keys_max or (visited and context.is_out_of_time()):
            return visited, deleted, True
        visited += 1
        stored, live = context.find(database, key)
        if stored is not None and live is None:
            context.drop(database, key, stored)
            deleted += 1
        _delete_entries(context, database, key, deadline_ms)
    return visited, deleted, False


def _read_entry(context: WriteContext, database: int, key: bytes) -> tuple[int, int] | None:
    """Return ``(deadline_ms, own_ms)`` of a key's overlay entry, or None."""
    if not context.has_overlay:
        return None
    entry: Any = context.txn.get(_NAME.pack(_NAMES, database) + key, None, context.environment.overlay)
    return None if entry is None else _ENTRY.unpack(entry)


def _delete_entries(context: WriteContext, database: int, key: bytes, deadline_ms: int) -> None:
    txn = context.txn
    handle = context.environment.overlay
    txn.delete(_NAME.pack(_NAMES, database) + key, db=handle)
    txn.delete(_TIME.pack(_TIMES, deadline_ms, database) + key, db=handle)
    context.changed = True
    context.has_overlay = bool(txn.stat(handle)["entries"])


def _rewrite_header(context: WriteContext, database: int, key: bytes, live: bytes | None, own_ms: int) -> None:
    """Rewrite a record so that its header reflects its key's current expiry."""
    if live is not None:
        value_type, flags, _, _, _, _ = unpack_header(live)
        context.put(database, key, value_type, flags & ~_OVERLAID, live[HEADER_BYTES:], own_ms, live)


def _keys_with_expiry(context: WriteContext, database: int) -> list[bytes]:
    """Return the keys of a database that have an expiry."""
    if not context.has_overlay:
        return []
    return [key for key, _, _ in entries(context.txn, context.environment, database)]
