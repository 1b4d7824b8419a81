"""Finds the faults of a model's records and index entries, and writes nothing. ``upkeep/index_repair.py`` repairs them.

Reads go page by page while other processes write. So each suspected fault is checked again, reading the record and its
entries in one consistent view.

An *entry* is the key of an index entry in the store. The payload stored under it is the key of its object, the *owner*,
and its deadline is that of the owner's record. A :class:`Drift` describes one fault: its kind, the index's name, the
object's key and the entry. For a fault of the record itself, the name and the entry are empty.
"""

from typing import Final, NamedTuple

from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace.exceptions import DamagedStore, InvalidArgument, KeyTooLong
from django_keyspace.kv.committed import CommittedRecords
from django_keyspace.kv.errors import ModelChanged
from django_keyspace.kv.key_layout import Index
from django_keyspace.kv.records import Data
from django_keyspace.operations import ops
from django_keyspace.operations.steps import Steps
from django_keyspace.store.records.record import deadline_of, payload_of, unchanged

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


def inspect_records(
    committed: CommittedRecords, last: bytes | None, indexes: frozenset[str] | None = None
) -> Steps[Page]:
    """Check a page of records, and that each has its index entries.

    Arguments:
        last: where the previous page ended; None for the first one.
        indexes: the names of those to check; all if None.
    """
    prefix = committed.meta.record_prefix
    rows, last = yield from committed.page(prefix, last)
    drifts: list[Drift] = []
    # Each entry that should exist, with its object's key and record.
    expected_entries: list[tuple[bytes, bytes, bytes]] = []
    for full_key, record in rows:
        key = full_key[len(prefix) :]
        faults, entries = _check_record(committed, key, record)
        drifts += faults
        expected_entries += [
            (entry, key, record) for entry, index in entries.items() if indexes is None or index.name in indexes
        ]
    entry_records = yield from committed.read_keys([entry for entry, _, _ in expected_entries])
    suspect_keys = [
        key
        for (_, key, record), entry_record in zip(expected_entries, entry_records, strict=True)
        if _entry_fault(record, key, entry_record)
    ]
    # A write between the two reads looks like a fault, so check these objects again.
    for key in dict.fromkeys(suspect_keys):
        _, confirmed, _ = yield from inspect_record(committed, key)
        drifts += confirmed
    return Page(len(rows), list(dict.fromkeys(drifts)), last)


def _check_record(committed: CommittedRecords, key: bytes, record: bytes) -> tuple[list[Drift], dict[bytes, Index]]:
    """Return the faults of a record itself, and the entries that it should have, each with its index.

    A record that is unreadable, or stored under another key than its values give, gets no entries.
    """
    meta = committed.meta
    try:
        data = committed.codec.current_data(record)
        if not _has_key(committed, data, key):
            return [Drift(MISPLACED, "", key, b"")], {}
        # This raises an error if a field cannot load its value.
        committed.codec.instance(record)
        # The object is older than a field with a computed default, such as uuid4, and has no value for it yet.
        if committed.codec.unfilled(record):
            return [Drift(UNFILLED, "", key, b"")], committed.codec.entries(data, key)
        # A unique index has no entry for None, but queries expect every object in it if its fields are not nullable.
        for plan in (plan for index in meta.indexes.values() if index.unique for plan in index.plans):
            if data[plan.name] is None:
                plan.stored(None)  # raises unless the field allows None
        violations = [Drift(VIOLATION, check.name, key, b"") for check in meta.checks if check.is_violated_by(data)]
        return violations, committed.codec.entries(data, key)
    except UNUSABLE as error:
        reraise_interrupt(error)
        return [Drift(UNREADABLE, "", key, b"", str(error))], {}


def _has_key(committed: CommittedRecords, data: Data, key: bytes) -> bool:
    try:
        return committed.meta.key_of(data) == key
    except UNUSABLE as error:
        reraise_interrupt(error)
        return False


def inspect_record(
    committed: CommittedRecords, key: bytes
) -> Steps[tuple[bytes | None, list[Drift], dict[bytes, bytes | None]]]:
    """Return an object's record, its faults, and what is stored under each entry that it should have.

    All come from one consistent view: the entries are read together with the record, until that is unchanged. The
    record is None if the object is gone.
    """
    database = committed.database
    while True:
        record = yield from ops.get(database, committed.meta.record_key(key))
        drifts, expected_entries = _check_record(committed, key, record) if record else ([], {})
        if record is None or not expected_entries:
            return record, drifts, {}
        reread_record, *entry_records = yield from ops.get_many(
            database, [committed.meta.record_key(key), *expected_entries]
        )
        if reread_record == record:
            break
    for (entry, index), entry_record in zip(expected_entries.items(), entry_records, strict=True):
        fault = _entry_fault(record, key, entry_record)
        if fault == WRONG and index.unique and entry_record:
            # The entry names another object. If that one has the same values, no repair can give both an entry.
            other_has_same_values = yield from _has_entry(committed, payload_of(entry_record), entry)
            if other_has_same_values:
                fault = DUPLICATE
        if fault:
            drifts.append(Drift(fault, index.name, key, entry))
    return record, drifts, dict(zip(expected_entries, entry_records, strict=True))


def _entry_fault(record: bytes, key_bytes: bytes, entry_record: bytes | None) -> str:
    """Return the fault of a record's index entry; empty if there is none."""
    if entry_record is None:
        return MISSING
    if payload_of(entry_record) != key_bytes:
        return WRONG
    return DEADLINE if deadline_of(entry_record) != deadline_of(record) else ""


def _has_entry(committed: CommittedRecords, key_bytes: bytes, entry: bytes) -> Steps[bool]:
    """Return True if an object has the values of this entry."""
    record = yield from ops.get(committed.database, committed.meta.record_prefix + key_bytes)
    return _may_own_entry(committed, record, key_bytes, entry)


def _may_own_entry(committed: CommittedRecords, record: bytes | None, key_bytes: bytes, entry: bytes) -> bool:
    """Return True if an entry belongs to a record, or might: that of a misplaced or unreadable record is no orphan."""
    try:
        if record is None:
            return False
        data = committed.codec.current_data(record)
        return entry in committed.codec.entries(data, key_bytes) or not _has_key(committed, data, key_bytes)
    except UNUSABLE as error:
        reraise_interrupt(error)
        return True  # unknown; the record itself is reported


# ------------------------------------------------------------------------------------------- entries


def entry_prefixes(committed: CommittedRecords) -> tuple[bytes, bytes]:
    """Return the key prefixes of all index entries, those of former indexes included."""
    tail = f"{committed.meta.prefix}\0".encode()
    return b"i" + tail, b"u" + tail


def inspect_entries(committed: CommittedRecords, prefix: bytes, last: bytes | None) -> Steps[Page]:
    """Find the entries on a page that belong to no object.

    Arguments:
        prefix: one of :func:`entry_prefixes`, or that of an index.
        last: where the page before ended, None for the first one.
    """
    rows, last = yield from committed.page(prefix, last)
    owners = [payload_of(entry_record) for _, entry_record in rows]
    records = yield from committed.read_many(owners)
    orphans = []
    for (entry, _), owner, record in zip(rows, owners, records, strict=True):
        if _may_own_entry(committed, record, owner, entry):
            continue
        # A write between the two reads looks like an orphan, so check again.
        is_confirmed = yield from _is_orphan(committed, entry)
        if is_confirmed:
            # An entry is the model's prefix, the index's name and the values, separated by zero bytes.
            name = entry.split(b"\0", 2)[1].decode("utf-8", "replace")
            orphans.append(Drift(ORPHAN, name, owner, entry))
    return Page(len(rows), orphans, last)


def _is_orphan(committed: CommittedRecords, entry: bytes) -> Steps[bool]:
    """Return True if an entry exists and belongs to no object, in one state of the store."""
    while conditions := (yield from orphan_conditions(committed, entry)):
        are_unchanged, _ = yield from ops.atomic(conditions, [])
        if are_unchanged:
            return True
    return False


def orphan_conditions(committed: CommittedRecords, entry: bytes) -> Steps[list[tuple[int, tuple[object, ...]]]]:
    """Return the conditions under which an entry belongs to no object; none if it has an object, or is gone.

    They require that the entry and the record that it names are still as they were read.
    """
    entry_record = yield from ops.get(committed.database, entry)
    if entry_record is None:
        return []
    owner = payload_of(entry_record)
    record_key = committed.meta.record_key(owner)
    record = yield from ops.get(committed.database, record_key)
    if _may_own_entry(committed, record, owner, entry):
        return []
    return [(committed.database, unchanged(entry, entry_record)), (committed.database, unchanged(record_key, record))]


def former_prefixes(committed: CommittedRecords) -> Steps[list[bytes]]:
    """Return the key prefixes of entries whose indexes the model no longer has.

    The entries of an index begin with its name and a zero byte. So this reads the first entry of each index, and jumps
    on.
    """
    current_prefixes = {index.prefix for index in committed.meta.indexes.values()}
    obsolete_prefixes = []
    for prefix in entry_prefixes(committed):
        start = b""
        while True:
            # List one key without its value, going forward from `start`.
            keys, _ = yield from ops.list_page(committed.database, prefix, start, False, True, 1, False)
            if not keys:
                break
            name = keys[0][len(prefix) :].partition(b"\0")[0]
            if prefix + name + b"\0" not in current_prefixes:
                obsolete_prefixes.append(prefix + name + b"\0")
            start = prefix + name + b"\1"  # skips the other entries of this index
    return obsolete_prefixes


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


def survey(committed: CommittedRecords, indexes: frozenset[str], rows_max: int = SAMPLE_ROWS) -> Steps[Sample]:
    """Check about the first ``rows_max`` objects, and as many entries of each given index, without writing.

    This tells which indexes can be trusted if no stored definition does. An unreadable object makes all of them
    doubtful.
    """
    meta = committed.meta
    fault_kinds: set[str] = set()
    is_whole = True
    # An index is not sound if entries remain from before a change of ``unique``. Their prefix differs only in its first
    # byte.
    prefixes = yield from former_prefixes(committed)
    former_prefix_tails = {prefix[1:] for prefix in prefixes}
    sound_indexes = frozenset(name for name in indexes if meta.indexes[name].prefix[1:] not in former_prefix_tails)
    for name in (None, *sound_indexes):  # None stands for the records themselves
        last: bytes | None = b""
        row_count = 0
        while last is not None and row_count < rows_max:
            if name is None:
                page = yield from inspect_records(committed, last, sound_indexes)
            elif name in sound_indexes:
                page = yield from inspect_entries(committed, meta.indexes[name].prefix, last)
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


def has_misplaced(committed: CommittedRecords) -> Steps[bool]:
    """Return True if a readable object on the first page is stored under another key than saving would give it."""
    meta = committed.meta
    rows, _ = yield from committed.page(meta.record_prefix, None)
    for key, record in rows:
        try:
            if key != committed.meta.record_key(meta.key_of(committed.codec.with_current_key(record))):
                return True
        except UNUSABLE as error:
            reraise_interrupt(error)
    return False


def is_empty(committed: CommittedRecords) -> Steps[bool]:
    """Return True if there are no objects, and no entries in the model's indexes."""
    for prefix in (committed.meta.record_prefix, *(index.prefix for index in committed.meta.indexes.values())):
        keys, _ = yield from ops.list_page(committed.database, prefix, b"", False, True, 1, False)
        if keys:
            return False
    return True
