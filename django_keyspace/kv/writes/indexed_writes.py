"""Writes objects with their index entries, in atomic blocks. Every save, update and delete goes through here.

A block has these conditions: the schema is as known, each record is as it was read, and each unique entry has the expected
owner. If one fails, nothing was written, and the objects are read again. A write of several objects then takes a turn
(``turns.py``), so that busy writers cannot starve it. If it may go in parts, it is retried in halves instead. A write of one
object that keeps losing pauses for a random time. Inside ``kv.atomic()``, the same block is applied to the transaction's
pending writes instead.

An *entry* is the key of an index entry in the store. Its value is the key of its object, the *owner*, and it has that
object's deadline. *Data* is a dict of an object's stored values by field name. An ``IndexState`` says which indexes are
*ready*, that is complete, and has the conditions on the schema. A :class:`Write` is the planned change of one object.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Final

from django_keyspace._platform import steady_s
from django_keyspace.backend.sync_async.effects import Sleep
from django_keyspace.exceptions import InvalidArgument
from django_keyspace.kv.access.base import Access
from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.access.transaction import Transaction
from django_keyspace.kv.access.transaction_access import TransactionAccess
from django_keyspace.kv.attempts import pause_after_loss_s
from django_keyspace.kv.codec.codec import ENTRY_TAG, RECORD_TAG, UNSET, make_record
from django_keyspace.kv.errors import CheckViolation, ConstraintViolation, ModelChanged
from django_keyspace.kv.key_layout import Index
from django_keyspace.kv.records import Data
from django_keyspace.kv.schema.index_status import IndexState
from django_keyspace.kv.writes import commit_size
from django_keyspace.kv.writes.conflicts import duplicate_error
from django_keyspace.kv.writes.invalidation import Change, invalidation_of, is_watched, with_invalidation
from django_keyspace.kv.writes.turns import FEW_OBJECTS, TURN_S_MAX, Turns, turns_to_respect, turns_to_take
from django_keyspace.operations import Call, Expire, Value
from django_keyspace.operations.partial_writes import PartialWrite
from django_keyspace.operations.steps import Steps
from django_keyspace.store.concurrency.switch_interval import with_short_interval
from django_keyspace.store.records.record import payload_of, unchanged

DELETE: Final[Data] = {}
"""The result of an edit that deletes the object."""

Edit = Callable[[bytes, bytes | None, Data | None], Data | None]
"""From an object's key, record and data (None if it does not exist) to its new data, :data:`DELETE`, or None to skip it."""


_written: Final = ContextVar[set[type] | None]("written_models", default=None)


@contextlib.contextmanager
def written_models() -> Iterator[set[type]]:
    """Collect the models that a block writes to, also through receivers. Such a block must not be repeated."""
    outer = _written.get()
    written: set[type] = set()
    _written.set(written)
    try:
        yield written
    finally:
        _written.set(outer)
        if outer is not None:
            outer |= written


def note_write(access: Access) -> None:
    """Note that the site's code has written objects."""
    if (written := _written.get()) is not None:
        written.add(access.storage.model)
    access.note_write()


def partial_write(storage: Storage) -> PartialWrite:
    """Return the counter for a call that writes objects in several blocks."""
    return PartialWrite(f"Objects of {storage.meta.label} written or deleted")


@dataclass(slots=True)
class Write:
    """The change of one object.

    Attributes:
        old: its record as it was read.
        payload: the payload of its new record; None deletes the object.
        old_entries, new_entries: its entries before and after the change, in the indexes that the change concerns.
        owners: for the unique ones of these, the key of the object that has the entry just before the change.
    """

    key: bytes
    old: bytes | None
    payload: bytes | None
    expire: Expire
    old_entries: dict[bytes, Index]
    new_entries: dict[bytes, Index]
    owners: dict[bytes, bytes | None]


@dataclass(slots=True)
class Writer:
    """Applies one edit to some objects.

    Attributes:
        access: where the writes go. Maintenance takes no part in a transaction, so it passes a ``StoreAccess``.
        edit: is called again for an object that another process changes meanwhile.
        timeout_of: gives the timeout by the object's key, or :data:`UNSET`. None for maintenance, which keeps deadlines.
        on_stored: is called with each write and its new record, which is None if it has expired already.
        tolerates_duplicates: leave a unique entry to the object that has it, and skip the checks. Objects may be older than
            a constraint.
        turns: those that the caller has taken for this write.
    """

    access: Access
    edit: Edit
    timeout_of: Callable[[bytes], object] | None = None
    on_stored: Callable[[Write, bytes | None], None] | None = None
    tolerates_duplicates: bool = False
    turns: Turns | None = None
    storage: Storage = field(init=False)

    def __post_init__(self) -> None:
        self.storage = self.access.storage

    def run(self, records: Iterable[tuple[bytes, bytes | None]], part_size: int | None = None) -> Steps[int]:
        """Edit objects, given by key and the record that they are believed to have. Returns how many were written.

        Arguments:
            part_size: commit at most so many objects at a time. All are checked before the first part is written.
        Raises:
            InvalidArgument: there is no ``part_size``, and the objects are too large for one commit.
        """
        is_maintenance = self.timeout_of is None
        if not is_maintenance:
            self.access.require_writable()
        if isinstance(self.access, TransactionAccess):
            return (yield from self._run_in(self.access.transaction, [key for key, _ in records]))
        state = yield from self.storage.schema.for_writing()
        writes = yield from self._plan_writes(state, list(records))
        if part_size is not None:
            return (yield from self._run_in_parts(state, writes, part_size))
        if not writes:
            return 0
        # Nothing needs to be read first: the conditions of a block check the assumed owners.
        self._assign_owners(state, writes, {})
        turns = self.turns or Turns(self.storage.database)
        steps = self._write_block(state, writes, turns)
        if len(writes) == 1:  # a single object may have any size, and takes no turn
            return (yield from steps)
        # The caller has chosen the size of a deletion, which is never refused.
        if any(write.payload for write in writes):
            key_count = sum(1 + len(write.old_entries | write.new_entries) for write in writes)
            size_bytes = sum(len(write.payload or b"") for write in writes)
            commit_size.refuse_oversized(self.storage.meta.label, len(writes), key_count, size_bytes)
        return (yield from turns.released_after(steps))

    def _run_in_parts(self, state: IndexState, writes: list[Write], size: int) -> Steps[int]:
        parts = list(_split_into_parts(writes, size))
        if len(parts) > 1:
            # A taken key or unique value must be found before the first part is written.
            writes = yield from self._refresh_writes(state, writes, only_new=True)
            parts = list(_split_into_parts(writes, size))
        else:
            self._assign_owners(state, writes, {})
        return (yield from self._write_parts(state, parts))

    def _plan_writes(self, state: IndexState, records: list[tuple[bytes, bytes | None]]) -> Steps[list[Write]]:
        """Plan the writes by the believed records. A refusal counts only if the current records cause it too."""
        try:
            return [write for key, old in records if (write := self._plan_write(state, key, old))]
        except (CheckViolation, ConstraintViolation):  # F("left") - 1 may have been computed from an outdated value
            if not any(old for _, old in records):
                raise
        keys = [key for key, _ in records]
        current_records = zip(keys, (yield from self.storage.committed.read_many(keys)), strict=True)
        return [write for key, old in current_records if (write := self._plan_write(state, key, old))]

    def _run_in(self, transaction: Transaction, keys: list[bytes]) -> Steps[int]:
        """Edit objects as a transaction sees them, and add all the writes to it, or none."""
        storage = self.storage
        state = yield from storage.schema.for_writing()
        # The indexes may be incomplete by the time of the commit, so a deletion must not assume that it owns its entries.
        state = state._replace(is_verified=False)
        samples = None
        while samples is None:  # another task of the block may write one of the objects while this one waits for a read
            records = yield from transaction.read(list(map(storage.meta.record_key, keys)), is_for_write=True)
            keys_and_records = zip(keys, records, strict=True)
            writes = [write for key, old in keys_and_records if (write := self._plan_write(state, key, old))]
            if not writes:
                return 0
            for write in writes:
                write.expire = transaction.view.original_expiry(storage.meta.record_key(write.key), write.expire)
            yield from self._read_owners(state, writes, transaction)
            samples = transaction.apply(storage, state, self._atomic_call(state, writes))
        note_write(self.access)
        if is_watched(storage) and (invalidation := invalidation_of(storage, _changes_of(writes))):
            transaction.append(transaction.announcements, invalidation)
        self._call_on_stored(writes, samples)
        return len(writes)

    def _write_parts(self, state: IndexState, parts: list[list[Write]]) -> Steps[int]:
        with partial_write(self.storage) as progress:
            for part in parts:
                progress.done += yield from self._write_block(state, part, Turns(self.storage.database), may_split=True)
        return progress.done

    def _plan_write(self, state: IndexState, key: bytes, old: bytes | None) -> Write | None:
        """Apply the edit to one object, and work out its new record and entries. Returns None if the edit skips it.

        ``old`` is the object's record, or None if it has none.
        """
        storage = self.storage
        stored_data = None if old is None else storage.codec.data_of(old)
        # With upgrades, renames and the defaults of new fields. This is the same dict if the data is up to date.
        current_data = None if stored_data is None else storage.codec.up_to_date_data(stored_data)
        new_data = self.edit(key, old, current_data)
        if new_data is None:
            return None
        if storage.meta.checks and new_data is not DELETE:
            self._enforce_checks(new_data)
        timeout = UNSET if self.timeout_of is None else self.timeout_of(key)
        # Meta.renew_timeout applies to the site's own writes, and not to maintenance.
        if timeout is UNSET and self.timeout_of is not None and storage.meta.renew_timeout:
            timeout = storage.meta.timeout
        indexes: Iterable[Index] = storage.meta.indexes.values()
        old_entries = {}
        if current_data is not None and stored_data is not None:
            # With the same deadline, only the entries of changed values and of incomplete indexes need a write.
            if new_data is not DELETE and current_data is stored_data and timeout is UNSET:
                indexes = [
                    index
                    for index in indexes
                    if index.values_of(new_data) != index.values_of(stored_data) or index.name not in state.ready
                ]
            old_entries = stored_entries(indexes, stored_data, key)
            if current_data is not stored_data:  # an object of an earlier definition may have entries for either form
                old_entries |= stored_entries(indexes, current_data, key)
        if new_data is DELETE:
            return Write(key, old, None, None, old_entries, {}, {})
        new_entries = {entry: index for index in indexes if (entry := index.entry(new_data, key))}
        return Write(
            key, old, storage.codec.pack(new_data), storage.codec.expire_of(timeout, old), old_entries, new_entries, {}
        )

    def _enforce_checks(self, data: Data) -> None:
        # Maintenance keeps older objects that violate a check. keyspace_reindex lists them.
        if self.timeout_of is not None and not self.tolerates_duplicates:
            enforce_checks(self.storage, data)

    def _assign_owners(self, state: IndexState, writes: list[Write], owners: dict[bytes, bytes | None]) -> None:
        """Fill in ``write.owners``: which object must hold each unique entry just before that write.

        The writes are followed in order, so an object may take a value that an earlier one gave up.

        Arguments:
            owners: the owners as read from the store, which this updates. Other entries are assumed to be correct; the
                block's conditions check that.
        Raises:
            DuplicateValue: another object has a value.
        """
        unique = {name for name, index in self.storage.meta.indexes.items() if index.unique}
        if not unique:
            return
        # Fast path: in a complete index, an object that is deleted owns its entry.
        are_complete = unique <= state.ready and state.is_verified
        # A write without a payload is a deletion.
        if are_complete and not any(write.payload for write in writes):
            return
        for write in writes:
            for entry, index in (write.old_entries | write.new_entries).items():
                if not index.unique:
                    continue
                assumed_owner = write.key if entry in write.old_entries else None
                owner = write.owners[entry] = owners.get(entry, assumed_owner)
                if owner is None or owner == write.key:
                    # The entry is free or this object's own. Later writes see it as this write leaves it.
                    owners[entry] = write.key if entry in write.new_entries else None
                # Another object holds the entry. That is an error only if this write needs it.
                elif write.payload and entry in write.new_entries and not self.tolerates_duplicates:
                    raise duplicate_error(self.storage, self.storage.codec.data_of_payload(write.payload), index)

    def _refresh_writes(
        self, state: IndexState, writes: list[Write], only_new: bool = False, replan: bool = False
    ) -> Steps[list[Write]]:
        """Read the records and the unique entries of some writes, and return the writes as they must be now.

        A write whose record has changed is planned again, and dropped if the edit now skips its object.

        Arguments:
            only_new: read only the records of the objects that are believed not to exist.
            replan: plan all writes again, because the schema has changed.
        """
        keys = [write.key for write in writes if write.old is None or not only_new]
        stored_records = yield from self.storage.committed.read_many(keys)
        records = dict(zip(keys, stored_records, strict=True))
        refreshed = []
        for write in writes:
            record = records.get(write.key, write.old)
            if record == write.old and not replan:
                refreshed.append(write)
            elif replanned := self._plan_write(state, write.key, record):
                refreshed.append(replanned)
        yield from self._read_owners(state, refreshed)
        return refreshed

    def _read_owners(
        self, state: IndexState, writes: list[Write], transaction: Transaction | None = None
    ) -> Steps[None]:
        """Read the unique entries of some writes, and fill in ``write.owners``. Raises DuplicateValue."""
        entries = [
            entry
            for write in writes
            for entry, index in (write.old_entries | write.new_entries).items()
            if index.unique
        ]
        while True:
            # A transaction guards the entries only once they are clean, since deleting one would break its guard.
            rows = (yield from transaction.view.fetch(entries)) if transaction else []
            records = (
                [row.visible for row in rows] if transaction else (yield from self.storage.committed.read_keys(entries))
            )
            owners = {entry: record and payload_of(record) for entry, record in zip(entries, records, strict=True)}
            if not (yield from self._drop_blocking_orphans(writes, owners)):
                break
        if transaction:
            with transaction.lock:
                transaction.view.guard(rows, is_for_write=True)
        self._assign_owners(state, writes, owners)

    def _drop_blocking_orphans(self, writes: list[Write], owners: dict[bytes, bytes | None]) -> Steps[bool]:
        """Delete the needed entries whose objects no longer have those values. Returns whether there were any.

        A class without the index leaves them behind, as when it cancels an order during a deploy.
        """
        unhindering_owners = {None, *(write.key for write in writes)}
        needed_entries = (entry for write in writes for entry in write.new_entries)
        has_dropped = False
        for entry in needed_entries:
            if owners.get(entry) in unhindering_owners:
                continue
            if not (yield from self.storage.schema.drop_if_orphan(entry)):
                break  # a real duplicate decides the outcome
            has_dropped = True
        return has_dropped

    def _write_block(self, state: IndexState, writes: list[Write], turns: Turns, may_split: bool = False) -> Steps[int]:
        """Write one block, and retry until its conditions hold. Returns the number of objects that were written.

        Arguments:
            may_split: go on in halves if another writer has changed one of the objects.
        """
        storage = self.storage
        is_maintenance = self.timeout_of is None
        losses = 0
        attempt_began_s = 0.0
        for _ in storage.attempts():
            call = self._atomic_call(state, writes)
            _, conditions, calls = call
            first_turn_position = len(conditions)
            if not is_maintenance:  # which may be part of a read, and a read does not wait
                record_keys = [storage.meta.record_prefix + write.key for write in writes]
                conditions += turns.conditions(turns_to_respect(record_keys))
                if turns.held:
                    calls[:0] = turns.release_calls()
                if is_watched(storage):
                    call = with_invalidation(storage, call, _changes_of(writes))
            is_applied, result = yield call
            if is_applied:
                turns.note_released()
                if not is_maintenance:
                    note_write(self.access)
                # With on_stored, the block's last call has read back the new revision and deadlines.
                with_short_interval(self._call_on_stored, writes, result[-1])
                break
            # The result is now the position of the condition that failed. Those of the schema come first.
            has_schema_changed = result < len(state.conditions)
            has_lost = not has_schema_changed and result < first_turn_position
            # New objects cannot be starved: a rival that is faster makes them duplicates.
            has_lost_batch = has_lost and len(writes) > 1 and any(write.old for write in writes)
            if has_schema_changed:
                storage.schema.forget()
                state = yield from storage.schema.for_writing()
            elif not has_lost:
                _, (_, turn_key) = conditions[result]
                yield from turns.wait_for(turn_key)
            elif len(writes) == 1:
                losses += 1
                if pause_s := pause_after_loss_s(losses, attempt_s=steady_s() - attempt_began_s):
                    yield Sleep(pause_s)
            elif has_lost_batch and not may_split:
                attempt_s = 0.0 if len(writes) <= FEW_OBJECTS else TURN_S_MAX
                yield from turns.take(turns_to_take(record_keys), attempt_s)
            attempt_began_s = steady_s()
            writes = yield from self._refresh_writes(state, writes, replan=has_schema_changed)
            if not writes:
                break
            if has_lost_batch and may_split and len(writes) > 1:  # a busy object must not hold up the others
                half = len(writes) // 2
                return (yield from self._write_parts(state, [writes[:half], writes[half:]]))
        return len(writes)

    def _atomic_call(self, state: IndexState, writes: list[Write]) -> Call:
        """Return the ``atomic`` call that applies some writes.

        Its conditions are those of the schema, then that each record is unchanged, then that each unique entry has its
        expected owner. Its calls delete the obsolete keys, and then store records and entries, with one call for each
        expiry.
        """
        database = self.storage.database
        prefix = self.storage.meta.record_prefix
        conditions = list(state.conditions)
        conditions += [(database, unchanged(prefix + write.key, write.old)) for write in writes]
        expected_owners: dict[bytes, bytes | None] = {}  # the owner of each unique entry before the block
        deleted_keys: list[bytes] = []
        pairs_by_expiry: dict[Expire, list[tuple[bytes, Value]]] = {}
        for write in writes:
            key = write.key
            old_entries, new_entries = write.old_entries, write.new_entries
            for entry, owner in write.owners.items():
                # Conditions are checked before the block, so only the first write of an entry counts.
                expected_owners.setdefault(entry, owner)
                if owner not in (None, key):  # a tolerated duplicate: the entry stays with its owner
                    old_entries, new_entries = old_entries.copy(), new_entries.copy()
                    old_entries.pop(entry, None)
                    new_entries.pop(entry, None)
            # Delete the old entries that the object no longer has.
            deleted_keys += old_entries.keys() - new_entries if new_entries else old_entries
            if write.payload is None:
                deleted_keys.append(prefix + key)
            else:
                pairs = pairs_by_expiry.setdefault(write.expire, [])
                # A value is (type, flags, payload).
                pairs.append((prefix + key, (RECORD_TAG, 0, write.payload)))
                pairs += [(entry, (ENTRY_TAG, 0, key)) for entry in new_entries]
        for entry, owner in expected_owners.items():
            conditions.append((database, ("absent", entry) if owner is None else ("value", entry, None, owner)))
        # Sorted writes fill the store's pages best.
        calls: list[Call] = [("delete_many", database, sorted(deleted_keys))] if deleted_keys else []
        calls += [("set_many", database, sorted(pairs), expire) for expire, pairs in pairs_by_expiry.items()]
        # on_stored needs the new revision and deadline, which all keys with one expiry share. So read back the last key
        # of each expiry. If its object has entries, that is one of them, which is smaller than the record.
        if self.on_stored is not None:
            last_pairs = [pairs[-1] for pairs in pairs_by_expiry.values()]
            calls.append(("get_many", database, [key for key, _ in last_pairs]))
        return "atomic", conditions, calls

    def _call_on_stored(self, writes: list[Write], samples: list[bytes | None]) -> None:
        """Call ``on_stored`` for each write with its new record, which is built from its payload instead of being read.

        The keys of a block that have one expiry share their revision and deadline. ``samples`` has the record of one
        such key for each expiry, or None if it has expired already.
        """
        if self.on_stored is None:
            return
        expiries = dict.fromkeys(write.expire for write in writes)  # _atomic_call() has read one sample for each
        by_expiry = dict(zip(expiries, samples, strict=True))
        for write in writes:
            record = None
            if (sample := by_expiry[write.expire]) and write.payload:
                record = make_record(write.payload, sample)
            self.on_stored(write, record)


def enforce_checks(storage: Storage, data: Data) -> None:
    """Raise CheckViolation if an object's data fails one of its model's checks."""
    for check in storage.meta.checks:
        if check.is_violated_by(data):
            raise check.violation(storage.meta.label, data)


def _changes_of(writes: list[Write]) -> list[Change]:
    return [(write.old, write.payload) for write in writes]


def stored_entries(indexes: Iterable[Index], data: Data, key: bytes) -> dict[bytes, Index]:
    """Return the entries that an object with this stored data has in some indexes."""
    entries = {}
    for index in indexes:
        try:
            if entry := index.entry(data, key):
                entries[entry] = index
        except (KeyError, InvalidArgument, ModelChanged):
            pass  # written by another definition of the model, so it has no such entry
    return entries


def _split_into_parts(writes: list[Write], size: int) -> Iterator[list[Write]]:
    """Split writes into parts of at most ``size`` objects. A part also ends once it has many bytes or keys."""
    start = total_bytes = key_count = 0
    for end, write in enumerate(writes, 1):
        total_bytes += len(write.payload or b"")
        key_count += 1 + len(write.old_entries) + len(write.new_entries)
        is_large = total_bytes >= commit_size.PART_BYTES or key_count >= commit_size.KEYS_MAX
        if is_large or end - start >= size or end == len(writes):
            yield writes[start:end]
            start = end
            total_bytes = key_count = 0
