"""Works out what an edit of objects must write, and under which conditions. It does no I/O.

An *entry* is the key of an index entry in the store. Its value is the key of its object, the *owner*, and it has that
object's deadline. *Data* is a dict of an object's stored values by field name. An ``IndexState`` says which indexes are
*ready*, that is complete, and has the conditions on the schema. A :class:`Write` is the planned change of one object.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final

from django_keyspace.exceptions import InvalidArgument
from django_keyspace.kv.access.base import Access
from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.codec.codec import ENTRY_TAG, RECORD_TAG, UNSET, make_record
from django_keyspace.kv.errors import ModelChanged
from django_keyspace.kv.key_layout import Index
from django_keyspace.kv.records import Data
from django_keyspace.kv.schema.index_status import IndexState
from django_keyspace.kv.writes.conflicts import duplicate_error
from django_keyspace.operations import Call, Expire, Value
from django_keyspace.store.records.record import unchanged

DELETE: Final[Data] = {}
"""The result of an edit that deletes the object."""

type Edit = Callable[[bytes, bytes | None, Data | None], Data | None]
"""From an object's key, record and data (None if it does not exist) to its new data, :data:`DELETE`, or None to skip it."""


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
class WritePlanner:
    """Plans one edit of some objects. ``Writer`` adds the reads and the commit.

    Attributes:
        access: where the writes go. Maintenance takes no part in a transaction, so it passes a ``StoreAccess``.
        edit: is called again for an object that another process changes meanwhile.
        timeout_of: gives the timeout by the object's key, or :data:`UNSET`. None for maintenance, which keeps deadlines.
        on_stored: is called with each write and its new record, which is None if it has expired already.
        tolerates_duplicates: leave a unique entry to the object that has it, and skip the checks. Objects may be older than
            a constraint.
        is_maintenance: whether the package rewrites the objects by itself, as for a repair, and not the site's code.
    """

    access: Access
    edit: Edit
    timeout_of: Callable[[bytes], object] | None = None
    on_stored: Callable[[Write, bytes | None], None] | None = None
    tolerates_duplicates: bool = False
    storage: Storage = field(init=False)
    is_maintenance: bool = field(init=False)

    def __post_init__(self) -> None:
        self.storage = self.access.storage
        self.is_maintenance = self.timeout_of is None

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
        # Maintenance keeps older objects that violate a check. keyspace_reindex lists them.
        if storage.meta.checks and new_data is not DELETE and not (self.is_maintenance or self.tolerates_duplicates):
            enforce_checks(storage, new_data)
        timeout = UNSET if self.timeout_of is None else self.timeout_of(key)
        # Meta.renew_timeout applies to the site's own writes, and not to maintenance.
        if timeout is UNSET and not self.is_maintenance and storage.meta.renew_timeout:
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

    def _assign_owners(self, state: IndexState, writes: list[Write], owners: dict[bytes, bytes | None]) -> None:
        """Fill in ``write.owners``: which object must hold each unique entry just before that write.

        The writes are followed in order, so an object may take a value that an earlier one gave up.

        Arguments:
            owners: the owners as read from the store, which this updates. Other entries are assumed to be correct; the
                commit's conditions check that.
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
        expected_owners: dict[bytes, bytes | None] = {}  # the owner of each unique entry before the call
        deleted_keys: list[bytes] = []
        pairs_by_expiry: dict[Expire, list[tuple[bytes, Value]]] = {}
        for write in writes:
            key = write.key
            old_entries, new_entries = write.old_entries, write.new_entries
            for entry, owner in write.owners.items():
                # Conditions are checked before the call, so only the first write of an entry counts.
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

        The keys of a commit that have one expiry share their revision and deadline. ``samples`` has the record of one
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


def stored_entries(indexes: Iterable[Index], data: Data, key: bytes) -> dict[bytes, Index]:
    """Return the entries that an object with this stored data has in some indexes."""
    entries = {}
    for index in indexes:
        try:
            if entry := index.entry(data, key):
                entries[entry] = index
        except KeyError, InvalidArgument, ModelChanged:
            pass  # written by another definition of the model, so it has no such entry
    return entries
