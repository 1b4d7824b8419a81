"""Builds, checks and repairs the index entries of a model.

Reads go page by page while other processes write. So each suspected fault is checked again, reading the record and its
entries in one consistent view. It is repaired in one atomic block, on the condition that their revisions are unchanged.
Such a block also has the conditions of ``schema.for_writing()``. If one of those may have failed, ``schema.forget()``
makes the next attempt read the schema again.

An *entry* is the key of an index entry in the store. The payload stored under it is the key of its object, the *owner*,
and its deadline is that of the owner's record. A :class:`Drift` describes one fault: its kind, the index's name, the
object's key and the entry. For a fault of the record itself, the name and the entry are empty.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace.exceptions import DamagedStore, InvalidArgument, KeyTooLong
from django_keyspace.kv.errors import ModelChanged
from django_keyspace.kv.key_layout import Index
from django_keyspace.kv.records import Data
from django_keyspace.kv.writes.indexed_writes import ENTRY_TAG, UNSET, Writer
from django_keyspace.operations import Call, ops
from django_keyspace.operations.steps import Steps
from django_keyspace.store.records.record import deadline_of, payload_of, unchanged

if TYPE_CHECKING:
    from django_keyspace.kv.access.storage import Storage

SAMPLE_ROWS: Final = 2_000
# The kinds of a Drift.
MISSING: Final = "missing"
WRONG: Final = "wrong"
DEADLINE: Final = "other deadline"
ORPHAN: Final = "orphan"
UNREADABLE: Final = "unreadable"
DUPLICATE: Final = "duplicate"
UNFILLED: Final = "unfilled"
MISPLACED: Final = "misplaced"
VIOLATION: Final = "violation"

UNUSABLE: Final = (DamagedStore, ModelChanged, InvalidArgument, KeyTooLong, KeyError, TypeError, ValueError)
"""The errors that reading a foreign record may raise: its map may have any values."""


class Drift(NamedTuple):
    """One inconsistency between the objects and their indexes.

    Attributes:
        kind: ``missing``, ``wrong`` or ``other deadline``: an entry of a record; ``orphan``: an entry that belongs to
            no record; ``unreadable``: a record that is not a valid object; ``duplicate``: two objects with the values
            of a unique index; ``unfilled``: an object that lacks a default; ``misplaced``: an object under a former
            key; ``violation``: an object that fails a check constraint.
        index_name: name of the index; empty for a record.
        key: the object's key values in their ordered form.
        entry: the entry's key in the store; empty for a record.
        reason: why a record is unreadable.
    """

    kind: str
    index_name: str
    key: bytes
    entry: bytes
    reason: str = ""


class Page(NamedTuple):
    """The findings of one page.

    Attributes:
        examined: how many rows it had.
        drifts: the inconsistencies.
        last: the store key of the last row, after which the next page begins; None at the end.
    """

    examined: int
    drifts: list[Drift]
    last: bytes | None


# ------------------------------------------------------------------------------------------- records


def inspect_records(storage: Storage, last: bytes | None, indexes: frozenset[str] | None = None) -> Steps[Page]:
    """Check a page of records, and that each has its index entries.

    Arguments:
        last: where the previous page ended; None for the first one.
        indexes: the names of those to check; all if None.
    """
    prefix = storage.meta.record_prefix
    rows, last = yield from storage.page(prefix, last)
    drifts: list[Drift] = []
    # Each entry that should exist, with its object's key and record.
    expected_entries: list[tuple[bytes, bytes, bytes]] = []
    for full_key, record in rows:
        key = full_key[len(prefix) :]
        faults, entries = _check_record(storage, key, record)
        drifts += faults
        expected_entries += [
            (entry, key, record) for entry, index in entries.items() if indexes is None or index.name in indexes
        ]
    entry_records = yield from storage.read_keys([entry for entry, _, _ in expected_entries])
    suspect_keys = [
        key
        for (_, key, record), entry_record in zip(expected_entries, entry_records, strict=True)
        if _entry_fault(record, key, entry_record)
    ]
    # A write between the two reads looks like a fault, so check these objects again.
    for key in dict.fromkeys(suspect_keys):
        _, confirmed, _ = yield from _inspect_record(storage, key)
        drifts += confirmed
    return Page(len(rows), list(dict.fromkeys(drifts)), last)


def _check_record(storage: Storage, key: bytes, record: bytes) -> tuple[list[Drift], dict[bytes, Index]]:
    """Return the faults of a record itself, and the entries that it should have, each with its index.

    A record that is unreadable, or stored under another key than its values give, gets no entries.
    """
    meta = storage.meta
    try:
        data = storage.current_data(record)
        if not _has_key(storage, data, key):
            return [Drift(MISPLACED, "", key, b"")], {}
        # This raises an error if a field cannot load its value.
        storage.instance(record)
        # The object is older than a field with a computed default, such as uuid4, and has no value for it yet.
        if storage.unfilled(record):
            return [Drift(UNFILLED, "", key, b"")], storage.entries(data, key)
        # A unique index has no entry for None, but queries expect every object in it if its fields are not nullable.
        for plan in (plan for index in meta.indexes.values() if index.unique for plan in index.plans):
            if data[plan.name] is None:
                plan.stored(None)  # raises unless the field allows None
        violations = [Drift(VIOLATION, check.name, key, b"") for check in meta.checks if check.is_violated_by(data)]
        return violations, storage.entries(data, key)
    except UNUSABLE as error:
        reraise_interrupt(error)
        return [Drift(UNREADABLE, "", key, b"", str(error))], {}


def _has_key(storage: Storage, data: Data, key: bytes) -> bool:
    try:
        return storage.meta.key_of(data) == key
    except UNUSABLE as error:
        reraise_interrupt(error)
        return False


def _inspect_record(storage: Storage, key: bytes) -> Steps[tuple[bytes | None, list[Drift], dict[bytes, bytes | None]]]:
    """Return an object's record, its faults, and what is stored under each entry that it should have.

    All come from one consistent view: the entries are read together with the record, until that is unchanged. The
    record is None if the object is gone.
    """
    database = storage.database
    while True:
        record = yield from ops.get(database, storage.record_key(key))
        drifts, expected_entries = _check_record(storage, key, record) if record else ([], {})
        if record is None or not expected_entries:
            return record, drifts, {}
        reread_record, *entry_records = yield from ops.get_many(database, [storage.record_key(key), *expected_entries])
        if reread_record == record:
            break
    for (entry, index), entry_record in zip(expected_entries.items(), entry_records, strict=True):
        fault = _entry_fault(record, key, entry_record)
        if fault == WRONG and index.unique and entry_record:
            # The entry names another object. If that one has the same values, no repair can give both an entry.
            other_has_same_values = yield from _has_entry(storage, payload_of(entry_record), entry)
            if other_has_same_values:
                fault = DUPLICATE
        if fault:
            drifts.append(Drift(fault, index.name, key, entry))
    return record, drifts, dict(zip(expected_entries, entry_records, strict=True))


def mend_object(storage: Storage, key: bytes) -> Steps[list[Drift]]:
    """Write the defaults and the entries that an object should have. Returns the faults that this cannot repair.

    If the object, one of its entries or the schema changes before the write, the object is inspected again.
    """
    database = storage.database
    while True:
        record, drifts, entries = yield from _inspect_record(storage, key)
        unrepairable = [drift for drift in drifts if drift.kind in (DUPLICATE, UNREADABLE, MISPLACED, VIOLATION)]
        if record is None or not drifts or unrepairable:
            return unrepairable
        data = storage.data_of(record)
        # A fault of the record comes before those of its entries. Data that is up to date is returned as the same dict.
        if drifts[0].kind == UNFILLED or storage.up_to_date_data(data) is not data:
            # The record itself is outdated. The writer completes its data, and stores it with its entries.
            writer = Writer(storage, lambda key, old, data: data, tolerates_duplicates=True)
            yield from writer.run([(key, record)])
            continue
        state = yield from storage.schema.for_writing()
        inspected_records = {**entries, storage.record_key(key): record}
        conditions = [(database, unchanged(*key_and_record)) for key_and_record in inspected_records.items()]
        # Write all entries again, with the record's deadline. A value is (type, flags, payload).
        pairs = [(entry, (ENTRY_TAG, 0, key)) for entry in entries]
        calls = [("set_many", database, pairs, storage.expire_of(UNSET, record))]
        done, _ = yield from ops.atomic([*state.conditions, *conditions], calls)
        if done:
            return []
        storage.schema.forget()


def _entry_fault(record: bytes, key_bytes: bytes, entry_record: bytes | None) -> str:
    """Return the fault of a record's index entry; empty if there is none."""
    if entry_record is None:
        return MISSING
    if payload_of(entry_record) != key_bytes:
        return WRONG
    return DEADLINE if deadline_of(entry_record) != deadline_of(record) else ""


def _has_entry(storage: Storage, key_bytes: bytes, entry: bytes) -> Steps[bool]:
    """Return True if an object has the values of this entry."""
    record = yield from ops.get(storage.database, storage.meta.record_prefix + key_bytes)
    return _may_own_entry(storage, record, key_bytes, entry)


def _may_own_entry(storage: Storage, record: bytes | None, key_bytes: bytes, entry: bytes) -> bool:
    """Return True if an entry belongs to a record, or might: that of a misplaced or unreadable record is no orphan."""
    try:
        if record is None:
            return False
        data = storage.current_data(record)
        return entry in storage.entries(data, key_bytes) or not _has_key(storage, data, key_bytes)
    except UNUSABLE as error:
        reraise_interrupt(error)
        return True  # unknown; the record itself is reported


# ------------------------------------------------------------------------------------------- entries


def entry_prefixes(storage: Storage) -> tuple[bytes, bytes]:
    """Return the key prefixes of all index entries, those of former indexes included."""
    tail = f"{storage.meta.prefix}\0".encode()
    return b"i" + tail, b"u" + tail


def inspect_entries(storage: Storage, prefix: bytes, last: bytes | None) -> Steps[Page]:
    """Find the entries on a page that belong to no object.

    Arguments:
        prefix: one of :func:`entry_prefixes`, or that of an index.
        last: where the page before ended, None for the first one.
    """
    rows, last = yield from storage.page(prefix, last)
    owners = [payload_of(entry_record) for _, entry_record in rows]
    records = yield from storage.read_many(owners)
    orphans = []
    for (entry, _), owner, record in zip(rows, owners, records, strict=True):
        if _may_own_entry(storage, record, owner, entry):
            continue
        # A write between the two reads looks like an orphan, so check again. Without calls, nothing is changed.
        is_confirmed = yield from _run_if_orphan(storage, entry, [])
        if is_confirmed:
            # An entry is the model's prefix, the index's name and the values, separated by zero bytes.
            name = entry.split(b"\0", 2)[1].decode("utf-8", "replace")
            orphans.append(Drift(ORPHAN, name, owner, entry))
    return Page(len(rows), orphans, last)


def drop_orphan(storage: Storage, entry: bytes) -> Steps[bool]:
    """Delete an entry that belongs to no object. Returns False if it has an object by now, or is gone."""
    return (yield from _run_if_orphan(storage, entry, [("delete_many", storage.database, [entry])]))


def _run_if_orphan(storage: Storage, entry: bytes, calls: list[Call]) -> Steps[bool]:
    """Run calls atomically if an entry belongs to no object. Returns False if it has an object, or is gone.

    The block requires that the entry and the record that it names are still as they were read, and is retried
    otherwise. Without calls, it only confirms the orphan.
    """
    while True:
        entry_record = yield from ops.get(storage.database, entry)
        if entry_record is None:
            return False
        record_key = storage.meta.record_prefix + payload_of(entry_record)
        record = yield from ops.get(storage.database, record_key)
        if _may_own_entry(storage, record, payload_of(entry_record), entry):
            return False
        conditions = [
            (storage.database, unchanged(entry, entry_record)),
            (storage.database, unchanged(record_key, record)),
        ]
        if calls:
            state = yield from storage.schema.for_writing()
            conditions += state.conditions
        done, failed_position = yield from ops.atomic(conditions, calls)
        if done:
            return True
        if failed_position >= 2:  # the position of the condition that failed: the third and later ones are the schema's
            storage.schema.forget()


def former_prefixes(storage: Storage) -> Steps[list[bytes]]:
    """Return the key prefixes of entries whose indexes the model no longer has.

    The entries of an index begin with its name and a zero byte. So this reads the first entry of each index, and jumps
    on.
    """
    current_prefixes = {index.prefix for index in storage.meta.indexes.values()}
    obsolete_prefixes = []
    for prefix in entry_prefixes(storage):
        start = b""
        while True:
            # List one key without its value, going forward from `start`.
            keys, _ = yield from ops.list_page(storage.database, prefix, start, False, True, 1, False)
            if not keys:
                break
            name = keys[0][len(prefix) :].partition(b"\0")[0]
            if prefix + name + b"\0" not in current_prefixes:
                obsolete_prefixes.append(prefix + name + b"\0")
            start = prefix + name + b"\1"  # skips the other entries of this index
    return obsolete_prefixes


def drop_former(storage: Storage, prefix: bytes) -> Steps[int]:
    """Delete a page of entries of an index that the model no longer has.

    Arguments:
        prefix: one of :func:`former_prefixes`.
    Returns:
        The number of deleted entries; 0 at the end.
    """
    while True:
        rows, _ = yield from storage.page(prefix, None)
        if not rows:
            return 0
        # While the index is not in the schema, no process writes or trusts its entries.
        state = yield from storage.schema.for_writing()
        done, _ = yield from ops.atomic(
            state.conditions, [("delete_many", storage.database, [entry for entry, _ in rows])]
        )
        if done:
            return len(rows)
        storage.schema.forget()


# ------------------------------------------------------------------------------------------- samples


class Sample(NamedTuple):
    """The result of checking a sample of a model whose layout is unknown.

    Attributes:
        sound: the indexes without faults.
        kinds: the kinds of faults that were found.
        is_whole: whether the sample covered all objects.
    """

    sound: frozenset[str]
    kinds: set[str]
    is_whole: bool


def survey(storage: Storage, indexes: frozenset[str], rows_max: int = SAMPLE_ROWS) -> Steps[Sample]:
    """Check about the first ``rows_max`` objects, and as many entries of each given index, without writing.

    This tells which indexes can be trusted if no stored definition does. An unreadable object makes all of them
    doubtful.
    """
    meta = storage.meta
    fault_kinds: set[str] = set()
    is_whole = True
    # An index is not sound if entries remain from before a change of ``unique``. Their prefix differs only in its first
    # byte.
    prefixes = yield from former_prefixes(storage)
    former_prefix_tails = {prefix[1:] for prefix in prefixes}
    sound_indexes = frozenset(name for name in indexes if meta.indexes[name].prefix[1:] not in former_prefix_tails)
    for name in (None, *sound_indexes):  # None stands for the records themselves
        last: bytes | None = b""
        row_count = 0
        while last is not None and row_count < rows_max:
            if name is None:
                page = yield from inspect_records(storage, last, sound_indexes)
            elif name in sound_indexes:
                page = yield from inspect_entries(storage, meta.indexes[name].prefix, last)
            else:
                break  # this index has a fault, so its further entries do not matter
            row_count += page.examined
            last = page.last
            fault_kinds |= {drift.kind for drift in page.drifts}
            sound_indexes -= {drift.index_name for drift in page.drifts}
        # The sample covers everything only if each listing has reached its end.
        is_whole &= last is None
    if UNREADABLE in fault_kinds:
        return Sample(frozenset(), fault_kinds, is_whole=False)
    return Sample(sound_indexes, fault_kinds, is_whole)


def has_misplaced(storage: Storage) -> Steps[bool]:
    """Return True if a readable object on the first page is stored under another key than saving would give it."""
    meta = storage.meta
    rows, _ = yield from storage.page(meta.record_prefix, None)
    for key, record in rows:
        try:
            if key != storage.record_key(meta.key_of(storage.schema.fields.with_current_key(record))):
                return True
        except UNUSABLE as error:
            reraise_interrupt(error)
    return False


def is_empty(storage: Storage) -> Steps[bool]:
    """Return True if there are no objects, and no entries in the model's indexes."""
    for prefix in (storage.meta.record_prefix, *(index.prefix for index in storage.meta.indexes.values())):
        keys, _ = yield from ops.list_page(storage.database, prefix, b"", False, True, 1, False)
        if keys:
            return False
    return True
