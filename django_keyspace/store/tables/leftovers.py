"""Frees the rows of deleted records later, in small steps, so that a large deletion holds up no other write.

Records are cheap to delete. Their rows in the shared table are not, because LMDB reads each piece or page that it frees, and
deadline entries are scattered. So a write deletes all its records, but frees only :data:`STEP_BYTES` of their rows. The other
rows are *leftovers*, which *notes* lead to. The operation ``free_leftovers`` works the notes off.

Notes look like owner rows (``tables/pages.py``) of the database ``ff ff``, which cannot exist. So earlier releases copy
them and skip them. After those eight bytes, a note's key continues with:

=======================================  ================================================================================
``00``                                   the summary: the bytes that the notes of single values and buckets stand for
``01``, database, id                     the pieces or pages of one value
``01``, database                         those of all values, after a ``clear``
``02``, database, bucket, prefix         the deadline entries of a prefix in one bucket
``02``, database                         all deadline entries, after a ``clear``
=======================================  ================================================================================

A note's value is the row to continue at, or empty. A note only says where to look: a row is freed if no record names it. So a
deleted key can be written again at once, and an earlier release may free the same rows by itself.

All of this is replicated state. In a store with a log, it depends only on the rows and their sizes, never on pages or time.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from django_keyspace.store.records.record import Flag, flags_and_bucket
from django_keyspace.store.tables import pages
from django_keyspace.store.tables.expiry import ENTRY_BYTES
from django_keyspace.store.tables.pieces import size_of

if TYPE_CHECKING:
    from django_keyspace.store.environment.environment import Environment
    from django_keyspace.store.tables.write_transaction import WriteContext

# The sizes in this module are part of the entry version. The first is not Final, which the compiler would inline: tests lower it.
STEP_BYTES = 256 * 1024
"""How much a log entry or a transaction frees at once. From a cold file, that takes some tens of milliseconds."""
ROW_BYTES: Final = 1024
"""The least that a row counts as, since a short one may have a page to itself."""
PAUSE_FACTOR: Final = 3
"""The upkeep pauses this many times as long as a step took. Without pauses, followers with cold files fall behind."""

NOTES: Final = pages.OWNERS + b"\xff\xff"
_SUMMARY: Final = NOTES + b"\0"
# Values come first, because they free the most room.
_VALUES: Final = NOTES + b"\1"
_DEADLINES: Final = NOTES + b"\2"
_PREFIX_BYTES_MAX: Final = 256
"""A longer prefix is cut, so that its note fits into a key on every system."""
_DATABASE: Final = struct.Struct(">H")
_BUCKET: Final = struct.Struct(">I")
_BYTES: Final = struct.Struct(">Q")
_NOTE_BYTES: Final = 256
"""What a note itself counts as, so that a step also ends among notes whose rows are gone."""
_ENTRY_OVERHEAD_BYTES: Final = 20
"""About what a deadline entry takes besides the record's key."""
_EVICTABLE: Final = int(Flag.EVICTABLE)
_PAGED: Final = int(Flag.PAGED)


class Note(NamedTuple):
    """A note: its key, the parts of that key, and the row to continue at."""

    row: bytes
    database: int
    subject: bytes
    position: bytes


# ------------------------------------------------------------------------------------------------------- leaving


def release_value(context: WriteContext, database: int, key: bytes, record: bytes, new_bytes: int = 0) -> None:
    """Free the pieces or pages of a record that is being deleted or overwritten, or leave them for later.

    The transaction's *allowance* is how many bytes its deletions may still free at once. None means no limit. A value
    that exceeds it gets a note instead.

    Arguments:
        new_bytes: the size of the value that replaces it. A write may free that much besides its allowance.
    """
    allowance_bytes = context.allowance_bytes
    if allowance_bytes is not None:
        cost_bytes = max(size_of(record) - new_bytes, 0)
        context.allowance_bytes = max(allowance_bytes - cost_bytes, 0)
        if cost_bytes > allowance_bytes:
            _add_notes(context, [_note_of_value(database, record)], size_of(record))
            return
    pages.free_record(context, database, key, record)


class RangeDeletion:
    """Accounts for the records that one operation deletes under a prefix. :meth:`finish` must follow the last one.

    Their rows are freed at once while the transaction's *allowance* lasts (None means no limit), and get notes
    afterwards.
    """

    def __init__(self, context: WriteContext, database: int, prefix: bytes) -> None:
        self._context = context
        self._database = database
        self._prefix = prefix[:_PREFIX_BYTES_MAX]
        self._value_notes: list[bytes] = []
        self._buckets: set[int] = set()
        self._leftover_bytes = 0

    def add(self, key: bytes, record: bytes) -> None:
        """Account for a record that is being deleted, and free its rows while the allowance lasts."""
        context = self._context
        flags, bucket = flags_and_bucket(record)
        if context.allowance_bytes != 0:
            context.account_drop(self._database, key, record)
            if bucket and context.allowance_bytes is not None:
                context.allowance_bytes = max(context.allowance_bytes - ROW_BYTES, 0)
            return
        # The allowance is spent. Do the accounting of account_drop(), but collect notes instead of freeing the rows.
        context.changed = True
        context.touched += 1
        if not flags & _EVICTABLE:
            context.count_non_evictable(self._database, -1)
        # PAGED is the highest flag: the record has pieces or pages.
        if flags >= _PAGED:
            self._value_notes.append(_note_of_value(self._database, record))
            self._leftover_bytes += size_of(record)
        if bucket:
            self._buckets.add(bucket)
            self._leftover_bytes += len(key) + _ENTRY_OVERHEAD_BYTES

    def finish(self) -> None:
        """Write the notes for the rows that are left."""
        start = _DEADLINES + _DATABASE.pack(self._database)
        deadline_notes = [start + _BUCKET.pack(bucket) + self._prefix for bucket in self._buckets]
        if self._value_notes or deadline_notes:
            _add_notes(self._context, sorted(self._value_notes + deadline_notes), self._leftover_bytes)


def release_database(context: WriteContext, database: int, allowance_bytes: int) -> None:
    """Leave all rows of a database whose records have been dropped, and spend the rest of the allowance on freeing."""
    _add_notes(context, _notes_of_database(database), 0)
    context.allowance_bytes = 0
    free(context, allowance_bytes)


def _note_of_value(database: int, record: bytes) -> bytes:
    return _VALUES + _DATABASE.pack(database) + pages.id_of(record)


def _notes_of_database(database: int) -> list[bytes]:
    return [kind + _DATABASE.pack(database) for kind in (_VALUES, _DEADLINES)]


def _add_notes(context: WriteContext, rows: Iterable[bytes], size_bytes: int) -> None:
    """Write notes. One that exists already starts over, because it may have passed rows that were still in use."""
    cursor = context.txn.cursor(context.environment.pages)
    cursor.putmulti([(row, b"") for row in rows])
    cursor.close()
    _change_summary(context, size_bytes)


def _change_summary(context: WriteContext, change_bytes: int) -> None:
    size_bytes = noted_bytes(context.txn, context.environment) + change_bytes
    size_bytes = min(max(size_bytes, 0), 2**63)  # a client can store a record that claims any size
    context.txn.put(_SUMMARY, _BYTES.pack(size_bytes), db=context.environment.pages)
    context.changed = True


# ------------------------------------------------------------------------------------------------------- looking


def first_note(txn: Any, store: Environment) -> Note | None:
    """Return the note to work on next. Those of databases that this process has not opened are left to other processes."""
    cursor = txn.cursor(store.pages)
    has_row = cursor.set_range(_VALUES)
    while has_row and (row := cursor.key()).startswith(NOTES):
        (database,) = _DATABASE.unpack_from(row, len(_VALUES))
        if database in store.databases:
            return Note(row, database, row[len(_VALUES) + _DATABASE.size :], cursor.value())
        # Skip this database's other notes of the same kind.
        kind = row[: len(_VALUES)]
        has_row = cursor.set_range(kind + _DATABASE.pack(database + 1))
    return None


def exist(txn: Any, store: Environment) -> bool:
    """Return whether this process has leftovers to free."""
    # The summary answers first, because a search that finds no note would read the first piece of the table.
    return txn.get(_SUMMARY, None, store.pages) is not None and first_note(txn, store) is not None


def noted_bytes(txn: Any, store: Environment) -> int:
    """Return about how large the leftovers are, apart from those of a ``clear``, which does not look at its records."""
    summary = txn.get(_SUMMARY, None, store.pages)
    return 0 if summary is None else int(_BYTES.unpack(summary)[0])


def has_cleared_database(txn: Any, store: Environment) -> bool:
    """Return whether the rows of a ``clear`` are still being freed."""
    rows = (row for database in store.databases for row in _notes_of_database(database))
    return any(txn.get(row, None, store.pages) is not None for row in rows)


def progress(txn: Any, store: Environment) -> Sequence[object] | None:
    """Return a value that changes with each step, or None if there is nothing to free."""
    return (first_note(txn, store), noted_bytes(txn, store)) if exist(txn, store) else None


# ------------------------------------------------------------------------------------------------------- freeing


def free(context: WriteContext, size_bytes: int) -> tuple[int, bool]:
    """Apply the operation ``free_leftovers``: work the notes off until rows of this size have been visited.

    Returns:
        ``(freed, more)``: the bytes of the rows that were deleted, and whether notes are left.
    """
    txn = context.txn
    store = context.environment
    if not exist(txn, store):
        return 0, False
    step = _Step(context, size_bytes)
    while (note := first_note(txn, store)) is not None and step.left_bytes > 0:
        step.spend(_NOTE_BYTES)
        position = step.free_values(note) if note.row.startswith(_VALUES) else step.free_deadlines(note)
        # Delete a finished note. Otherwise, save in it where the next step continues.
        if position is None:
            txn.delete(note.row, db=store.pages)
        else:
            txn.put(note.row, position, db=store.pages)
    _change_summary(context, -step.freed_bytes)
    # The summary goes with the last note. first_note() cannot tell, since it skips databases that are not open here.
    cursor = txn.cursor(store.pages)
    if not (cursor.set_range(_VALUES) and cursor.key().startswith(NOTES)):
        txn.delete(_SUMMARY, db=store.pages)
    return step.freed_bytes, note is not None


class _Step:
    """One step of freeing. Its methods take a note, and return the row to continue at, or None if the note is done.

    They visit at least one row, so that any step makes progress.
    """

    def __init__(self, context: WriteContext, size_bytes: int) -> None:
        self._context = context
        self._txn = context.txn
        self._table = context.environment.pages
        self.left_bytes = size_bytes
        self.freed_bytes = 0

    def spend(self, size_bytes: int) -> None:
        """Count a visited row against the size of the step. A step that is out of time has nothing left."""
        self.left_bytes -= size_bytes
        if self._context.is_out_of_time():
            self.left_bytes = 0

    def free_values(self, note: Note) -> bytes | None:
        """Free the pieces or pages that a note leads to, unless a record still uses them.

        Each such value has an *owner row*, whose key ends with the value's id, and which holds its record's key.
        """
        prefix = pages.OWNERS + pages.address_of(note.database, note.subject)
        owner_row = self._first_row_from(note.position or prefix)
        while owner_row.startswith(prefix):
            self.spend(ROW_BYTES)
            key = self._txn.get(owner_row, None, self._table)
            value_id = owner_row[-pages.ID_BYTES :]
            if pages.is_lost(self._txn, self._context.environment, note.database, key, value_id):
                if not self._free_rows(pages.PAGES + pages.address_of(note.database, value_id)):
                    return owner_row
                # The owner row goes last. While it exists, no new value gets the same id.
                self._delete(owner_row, len(key))
            owner_row = self._first_row_from(owner_row + b"\0")
            if self.left_bytes <= 0:
                break
        return owner_row if owner_row.startswith(prefix) else None

    def _free_rows(self, prefix: bytes) -> bool:
        """Delete the pieces or pages of one value. Return False if the step has ended before the last one."""
        cursor = self._txn.cursor(self._table)
        cursor.set_range(prefix)
        while (row := cursor.key()).startswith(prefix):
            size_bytes = len(row) + len(cursor.value())
            cursor.delete()
            self.spend(max(size_bytes, ROW_BYTES))
            self.freed_bytes += size_bytes
            self._context.touched += 1
            if self.left_bytes <= 0:
                break
        return not cursor.key().startswith(prefix)

    def free_deadlines(self, note: Note) -> bytes | None:
        """Free the deadline entries that a note leads to, unless a record still uses them.

        An entry is ``bucket, database, key``. The note's subject is a bucket and a key prefix. After a ``clear`` it is
        empty, and all buckets are searched.
        """
        packed_database = _DATABASE.pack(note.database)
        bucket, key_prefix = note.subject[: _BUCKET.size], note.subject[_BUCKET.size :]
        prefix = bucket + packed_database + key_prefix if note.subject else b""
        entry = self._first_row_from(note.position or prefix or b"\0")
        while _is_entry(entry, prefix):
            self.spend(ROW_BYTES)
            if entry[_BUCKET.size : ENTRY_BYTES] == packed_database:
                self._free_entry(note.database, entry)
                entry = self._first_row_from(entry + b"\0")
            else:
                # Skip the entries of other databases.
                entry = self._first_row_from(_next_possible_entry(note.database, entry))
            if self.left_bytes <= 0:
                break
        return entry if _is_entry(entry, prefix) else None

    def _free_entry(self, database: int, entry: bytes) -> None:
        """Delete a deadline entry, unless its key has a record whose header names that bucket."""
        record = self._txn.get(entry[ENTRY_BYTES:], None, self._context.databases[database])
        if record is not None:
            self.spend(len(record))
            _, bucket = flags_and_bucket(record)
            if entry.startswith(_BUCKET.pack(bucket)):
                return  # the key has been written again
        self._delete(entry, _ENTRY_OVERHEAD_BYTES - ENTRY_BYTES)

    def _delete(self, row: bytes, other_bytes: int) -> None:
        self._txn.delete(row, db=self._table)
        self.freed_bytes += len(row) + other_bytes
        self._context.touched += 1

    def _first_row_from(self, start: bytes) -> bytes:
        """Return the key of the first row from ``start`` on; empty at the end of the table."""
        cursor = self._txn.cursor(self._table)
        return bytes(cursor.key()) if cursor.set_range(start) else b""


def _is_entry(row: bytes, prefix: bytes) -> bool:
    """Return whether a row is a deadline entry with a prefix."""
    return b"" < row < pages.OWNERS and row.startswith(prefix)


def _next_possible_entry(database: int, entry: bytes) -> bytes:
    """Return where a database's deadline entries may continue, after an entry of another database."""
    (bucket,) = _BUCKET.unpack_from(entry)
    (other,) = _DATABASE.unpack_from(entry, _BUCKET.size)
    if other < database:
        return _BUCKET.pack(bucket) + _DATABASE.pack(database)
    if bucket == 2**32 - 1:  # the last bucket, which the owner rows follow
        return pages.OWNERS
    return _BUCKET.pack(bucket + 1) + _DATABASE.pack(database)
