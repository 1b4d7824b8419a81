"""Writes objects with their index entries. Every save, update and delete goes through here.

``write_plans.py`` turns an edit into one ``atomic`` call, whose conditions are that the schema is as known, each record is as
it was read, and each unique entry has the expected owner. :meth:`Writer.run` then takes one of two ways:

- Outside ``kv.atomic()``, it commits the call. If a condition fails, nothing was written, and the objects are read again. A
  write of several objects then takes a turn (``turns.py``), so that busy writers cannot starve it. If it may go in parts, it
  is retried in halves instead. A write of one object that keeps losing pauses for a random time. Objects that expire meanwhile
  are the subject of ``expiring.py``.
- Inside ``kv.atomic()``, it adds the call to the transaction's pending writes. ``transactions/commit.py`` sends those.
"""

import contextlib
from collections.abc import Iterable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final

from django_keyspace._platform import steady_s
from django_keyspace.backend.sync_async.effects import Sleep
from django_keyspace.kv.access.base import Access
from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.access.transaction import Transaction
from django_keyspace.kv.access.transaction_access import TransactionAccess
from django_keyspace.kv.attempts import pause_after_loss_s
from django_keyspace.kv.errors import CheckViolation, ConstraintViolation
from django_keyspace.kv.schema.index_status import IndexState
from django_keyspace.kv.writes import commit_size
from django_keyspace.kv.writes.commits import DataChanged, SchemaChanged, TurnHeld, send_commit
from django_keyspace.kv.writes.expiring import split_off_expiring
from django_keyspace.kv.writes.invalidation import Change, invalidation_of, is_watched
from django_keyspace.kv.writes.turns import FEW_OBJECTS, TURN_S_MAX, Turns, turns_to_respect, turns_to_take
from django_keyspace.kv.writes.write_plans import Write, WritePlanner
from django_keyspace.operations.partial_writes import PartialWrite
from django_keyspace.operations.steps import Steps
from django_keyspace.store.concurrency.switch_interval import with_short_interval
from django_keyspace.store.records.record import payload_of

_written: Final = ContextVar[set[type] | None]("written_models", default=None)


@contextlib.contextmanager
def written_models() -> Iterator[set[type]]:
    """Collect the models that the body writes to, also through receivers. Such code must not be repeated."""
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
    """Return the counter for a call that writes objects in several commits."""
    return PartialWrite(f"Objects of {storage.meta.label} written or deleted")


@dataclass(slots=True)
class Writer(WritePlanner):
    """Applies one edit to some objects. See :class:`WritePlanner` for the other attributes.

    Attributes:
        turns: those that the caller has taken for this write.
        can_retry: False if the edit raises Conflict once another writer has changed its object.
    """

    turns: Turns | None = None
    can_retry: bool = True

    def run(self, records: Iterable[tuple[bytes, bytes | None]], part_size: int | None = None) -> Steps[int]:
        """Edit objects, given by key and the record that they are believed to have. Returns how many were written.

        Arguments:
            part_size: commit at most so many objects at a time. All are checked before the first part is written.
        Raises:
            InvalidArgument: there is no ``part_size``, and the objects are too large for one commit.
        """
        if not self.is_maintenance:
            self.access.require_writable()
        if isinstance(self.access, TransactionAccess):
            return (yield from self._add_to_transaction(self.access.transaction, [key for key, _ in records]))
        state = yield from self.storage.schema.for_writing()
        if part_size is not None:
            parts = yield from self._plan_parts(state, list(records), part_size)
            return (yield from self._write_parts(state, parts))
        writes = yield from self._plan_writes(state, list(records))
        if not writes:
            return 0
        # Nothing needs to be read first: the conditions of the commit check the assumed owners.
        self._assign_owners(state, writes, {})
        turns = self.turns or Turns(self.storage.database)
        steps = self._commit(state, writes, turns)
        if len(writes) == 1:  # a single object may have any size, and takes no turn
            return (yield from steps)
        # The caller has chosen the size of a deletion, which is never refused.
        if any(write.payload for write in writes):
            key_count = sum(1 + len(write.old_entries | write.new_entries) for write in writes)
            size_bytes = sum(len(write.payload or b"") for write in writes)
            commit_size.refuse_oversized(self.storage.meta.label, len(writes), key_count, size_bytes)
        return (yield from turns.released_after(steps))

    # ------------------------------------------------------------------------------------------- outside kv.atomic()

    def _commit(self, state: IndexState, writes: list[Write], turns: Turns, may_split: bool = False) -> Steps[int]:
        """Commit some writes together, and retry until its conditions hold. Returns the number of objects that were written.

        Arguments:
            may_split: go on in halves if another writer has changed one of the objects.
        """
        storage = self.storage
        losses = 0
        attempt_began_s = 0.0
        expiring_writes: list[Write] = []
        for _ in storage.attempts():
            call = self._atomic_call(state, writes)
            record_keys = [storage.meta.record_prefix + write.key for write in writes]
            turn_keys = []
            invalidation = None
            if not self.is_maintenance:  # maintenance may be part of a read, which must not wait for a turn
                turn_keys = turns_to_respect(record_keys, self.can_retry)
                if is_watched(storage):
                    invalidation = invalidation_of(storage, _changes_of(writes))
            outcome = yield from send_commit(call, len(state.conditions), turns, turn_keys, invalidation)
            has_lost_batch = False
            match outcome:
                case SchemaChanged():
                    storage.schema.forget()
                    state = yield from storage.schema.for_writing()
                case TurnHeld(turn_key):
                    yield from turns.wait_for(turn_key)
                case DataChanged() if len(writes) == 1:
                    losses += 1
                    if pause_s := pause_after_loss_s(losses, attempt_s=steady_s() - attempt_began_s):
                        yield Sleep(pause_s)
                case DataChanged():
                    # New objects cannot be starved: a rival that is faster makes them duplicates.
                    has_lost_batch = any(write.old for write in writes)
                case results:
                    if not self.is_maintenance:
                        note_write(self.access)
                    # With on_stored, the last call has read back the new revision and deadlines.
                    with_short_interval(self._call_on_stored, writes, results[-1])
                    break
            if has_lost_batch and not may_split:
                attempt_s = 0.0 if len(writes) <= FEW_OBJECTS else TURN_S_MAX
                yield from turns.take(turns_to_take(record_keys), attempt_s)
                writes, split_off = yield from split_off_expiring(self.access, writes)
                expiring_writes += split_off
            attempt_began_s = steady_s()
            writes = yield from self._refresh_writes(state, writes, replan=isinstance(outcome, SchemaChanged))
            if not writes:
                break
            if has_lost_batch and may_split and len(writes) > 1:  # a busy object must not hold up the others
                half = len(writes) // 2
                return (yield from self._write_parts(state, [writes[:half], writes[half:]]))
        if expiring_writes:
            yield from turns.release()  # it is still held if no lasting object was left to commit
            return (yield from self._write_expiring(state, expiring_writes, written_count=len(writes)))
        return len(writes)

    def _write_expiring(self, state: IndexState, writes: list[Write], written_count: int) -> Steps[int]:
        """Write those of some expiring objects that are left. Returns their number, plus that of the objects written before."""
        with partial_write(self.storage) as progress:
            progress.done = written_count
            writes = yield from self._refresh_writes(state, writes, replan=True)
            if writes:
                progress.done += yield from self._commit(state, writes, Turns(self.storage.database), may_split=True)
        return progress.done

    def _plan_parts(
        self, state: IndexState, records: list[tuple[bytes, bytes | None]], size: int
    ) -> Steps[list[list[Write]]]:
        """Plan and check all writes, and return them in parts of at most ``size`` objects."""
        writes = yield from self._plan_writes(state, records)
        parts = list(_split_into_parts(writes, size))
        if len(parts) > 1:
            # A taken key or unique value must be found before the first part is written.
            writes = yield from self._refresh_writes(state, writes, only_new=True)
            parts = list(_split_into_parts(writes, size))
        else:
            self._assign_owners(state, writes, {})
        return parts

    def _plan_writes(self, state: IndexState, records: list[tuple[bytes, bytes | None]]) -> Steps[list[Write]]:
        """Plan the writes by the believed records. A refusal counts only if the current records cause it too."""
        try:
            return [write for key, old in records if (write := self._plan_write(state, key, old))]
        except CheckViolation, ConstraintViolation:  # F("left") - 1 may have been computed from an outdated value
            if not any(old for _, old in records):
                raise
        keys = [key for key, _ in records]
        current_records = zip(keys, (yield from self.storage.committed.read_many(keys)), strict=True)
        return [write for key, old in current_records if (write := self._plan_write(state, key, old))]

    def _write_parts(self, state: IndexState, parts: list[list[Write]]) -> Steps[int]:
        with partial_write(self.storage) as progress:
            for part in parts:
                progress.done += yield from self._commit(state, part, Turns(self.storage.database), may_split=True)
                part.clear()  # the objects now have their records, so the payloads would be second copies
        return progress.done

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

    def _read_owners(self, state: IndexState, writes: list[Write]) -> Steps[None]:
        """Read the unique entries of some writes, and fill in ``write.owners``. Raises DuplicateValue."""
        entries = _unique_entries_of(writes)
        while True:
            records = yield from self.storage.committed.read_keys(entries)
            owners = _owners_by_entry(entries, records)
            if not (yield from self._drop_blocking_orphans(writes, owners)):
                break
        self._assign_owners(state, writes, owners)

    # ------------------------------------------------------------------------------------------- inside kv.atomic()

    def _add_to_transaction(self, transaction: Transaction, keys: list[bytes]) -> Steps[int]:
        """Edit objects as a transaction sees them, and add all the writes to it, or none."""
        storage = self.storage
        state = yield from storage.schema.for_writing()
        # The indexes may be incomplete by the time of the commit, so a deletion must not assume that it owns its entries.
        state = state._replace(is_verified=False)
        samples = None  # the new records that the call reads back, once the transaction has accepted it
        while samples is None:  # another task of the block may write one of the objects while this one waits for a read
            records = yield from transaction.read(list(map(storage.meta.record_key, keys)), is_for_write=True)
            keys_and_records = zip(keys, records, strict=True)
            writes = [write for key, old in keys_and_records if (write := self._plan_write(state, key, old))]
            if not writes:
                return 0
            for write in writes:
                write.expire = transaction.view.original_expiry(storage.meta.record_key(write.key), write.expire)
            yield from self._guard_owners(state, writes, transaction)
            samples = transaction.apply(storage, state, self._atomic_call(state, writes))
        note_write(self.access)
        if is_watched(storage) and (invalidation := invalidation_of(storage, _changes_of(writes))):
            transaction.append(transaction.announcements, invalidation)
        self._call_on_stored(writes, samples)
        return len(writes)

    def _guard_owners(self, state: IndexState, writes: list[Write], transaction: Transaction) -> Steps[None]:
        """Like :meth:`_read_owners`, but the transaction's commit depends on the entries."""
        entries = _unique_entries_of(writes)
        while True:
            rows = yield from transaction.view.fetch(entries)
            owners = _owners_by_entry(entries, [row.visible for row in rows])
            if not (yield from self._drop_blocking_orphans(writes, owners)):
                break
        # Only now, since deleting an orphan would break its guard.
        with transaction.lock:
            transaction.view.guard(rows, is_for_write=True)
        self._assign_owners(state, writes, owners)

    # ------------------------------------------------------------------------------------------- both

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


def _unique_entries_of(writes: list[Write]) -> list[bytes]:
    return [
        entry for write in writes for entry, index in (write.old_entries | write.new_entries).items() if index.unique
    ]


def _owners_by_entry(entries: list[bytes], records: list[bytes | None]) -> dict[bytes, bytes | None]:
    return {entry: record and payload_of(record) for entry, record in zip(entries, records, strict=True)}


def _changes_of(writes: list[Write]) -> list[Change]:
    return [(write.old, write.payload) for write in writes]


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
