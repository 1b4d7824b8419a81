"""Copies the objects of key-value models between stores, keeping indexes, unique values and ids consistent.

It works from the stored keys (``kv/key_layout.py``), so it needs no model classes. A key begins with a byte
for its kind, such as ``OBJECT``, then the model's prefix and a zero byte. An *entry* is a key of an index or of a
unique value, and its payload is the primary key of its object. An *orphan* is an object's entries without the object. A
model's *schema record* says which of its indexes are complete.

Objects and their entries are read at different times, so an object that the site writes meanwhile may not match its entries.
Such an object waits until the target's indexes are marked for rebuilding. An interrupted copy therefore leaves at worst
orphans, which the next one drops.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import msgpack

from django_keyspace.backend.locks import TOKEN_COUNTER
from django_keyspace.exceptions import error_from_code
from django_keyspace.kv.schema.index_status import BUILDING, READY
from django_keyspace.operations import Call
from django_keyspace.operations.ordered_encoding import read_ordered
from django_keyspace.operations.range_scans import RangeCount, first_key_call
from django_keyspace.store.records.record import HEADER_BYTES, ValueType, payload_of, revision_of, unchanged
from django_keyspace.store.records.store_mark import MARK_KEY
from django_keyspace.tools.output.tables import counted
from django_keyspace.tools.transfer.copy_progress import CopyProgress
from django_keyspace.tools.transfer.record_pages import BATCH_BYTES_MAX, Database, Omission, call_for, fingerprint

OBJECT = b"r"
INDEX = b"i"
UNIQUE = b"u"
SEQUENCE = b"s"
SCHEMA = b"m"
_LAYOUT = b"layout"
_FIELDS = b"fields"
_ROUNDS_MAX: Final = 5
"""How often a merge retries objects that the site changes meanwhile."""
_BLOCK_OBJECTS: Final = 200
_KEYS_NAMED: Final = 10
_KEPT_CHANGING: Final = "the site kept changing them. Stop its writers"
_REINDEX: Final = (
    "Run keyspace_reindex on the target. Until then, queries scan all objects and unique values are not guaranteed."
)


def find_models(database: Database) -> tuple[list[bytes], list[bytes]]:
    """Return the prefixes of the models in a database, and the keys that belong to no model.

    It reads only the first key of each kind and model. The counter of fencing tokens and the store's mark are left out.
    """
    model_prefixes = set()
    other_keys = []
    start_key = b""
    # Each call returns a list with the first key at or after start_key, or an empty list at the end.
    while keys := database.execute(*first_key_call(database.number, prefix=b"", start_key=start_key))[0]:
        kind_and_model, separator, _ = keys[0].partition(b"\0")
        if separator and kind_and_model[:1] in (OBJECT, INDEX, UNIQUE, SEQUENCE, SCHEMA):
            model_prefixes.add(kind_and_model[1:] + separator)
            # Skip the other keys of this kind and model, which all continue with a zero byte.
            start_key = kind_and_model + b"\1"
        else:
            other_keys.append(keys[0])
            start_key = keys[0] + b"\0"
    # TOKEN_COUNTER is a pair of a database number and a key.
    return sorted(model_prefixes), [key for key in other_keys if key not in (TOKEN_COUNTER[1], MARK_KEY)]


@dataclass(slots=True)
class _ScannedObject:
    """An object and its entries, as a scan found them.

    Attributes:
        revision: that of its record; None if the store lacks the object, although it may have entries for it.
        content: a hash of its fields. Unlike the fingerprint, it leaves out the deadline.
        entries: the keys of the entries that point to it.
    """

    revision: int | None = None
    size_bytes: int = 0
    fingerprint: bytes = b""
    content: int = 0
    entries: list[bytes] = field(default_factory=list)

    def equals(self, other: _ScannedObject) -> bool:
        return self.fingerprint == other.fingerprint and {*self.entries} == {*other.entries}

    def unchanged(self, key: bytes) -> Call:
        """Return the condition that the object is as the scan found it."""
        return ("absent", key) if self.revision is None else ("revision", key, self.revision)


class _SourceState(NamedTuple):
    """The objects of the source at one time.

    Attributes:
        digest: a hash that changes when an object is written or deleted.
        last_revision: the highest revision. An object that is written later gets a higher one.
    """

    digest: int
    last_revision: int


@dataclass
class ModelCopy:
    """The copy of one model.

    The methods of a merge share two dicts of scanned objects by key: ``pending`` has the source's objects that are
    still to be written, and ``in_target`` has those of the target. A *group* is the keys of objects that must be
    written in one transaction, because they exchange unique values. A *block* is several groups that share a
    transaction for speed.

    Attributes:
        prefix: the model's prefix, with its separator.
        advance: called with the number of records written.
        warn: called with each problem that the operator has to resolve.
        metadata_written: how many of the written records were schemas and sequences.
    """

    source: Database
    target: Database
    prefix: bytes
    advance: Callable[[int], None]
    warn: Callable[[str], None]
    has_skipped_objects: bool = field(default=False, init=False)
    metadata_written: int = 0
    _source_at_start: _SourceState = field(init=False)
    _skip_ids: int = field(init=False)
    _progress: CopyProgress = field(init=False)
    _indexes_marked_for_rebuild: bool = field(default=False, init=False)

    def run(
        self,
        progress: CopyProgress,
        *,
        keeps_existing: bool,
        skip_ids: int,
        replaces: bool = False,
        resumes: bool = False,
    ) -> None:
        """Copy the model: page by page if the target lacks it, otherwise by merging the objects.

        Arguments:
            keeps_existing: leave out the objects whose keys the target has.
            skip_ids: if the target's sequence is behind the source's, it continues this many ids after the source's.
            replaces: :meth:`delete_extra` has run, so the target ends up with the source's objects alone.
            resumes: the objects that the target has already are counted, and not written again.
        """
        self._source_at_start = self._source_state()
        self._skip_ids = skip_ids
        self._progress = progress
        self._raise_sequence()
        has_schema = self.target.get(SCHEMA + self.prefix) is not None
        if not has_schema and not self.target.has_prefix(OBJECT + self.prefix):
            self._copy_to_empty_target()
        else:
            self._merge(keeps_existing, replaces, resumes)
        # This key sorts after the model's objects, and before those of the next model.
        progress.save_position(OBJECT + self.prefix[:-1] + b"\1")

    def _copy_to_empty_target(self) -> None:
        """Copy the model to a target that lacks it. The objects come last, so that none exists without its entries."""
        for rows in self.source.pages(SCHEMA + self.prefix):
            self.target.put(rows, self.advance)
            self.metadata_written += len(rows)
        self._copy_entries()
        changed_keys = self._copy_unchanged_objects()
        # Changed objects may not match their entries, so the indexes must be marked for rebuilding first.
        self._mark_indexes_if_source_changed()
        if changed_keys:
            for rows in self.source.pages(OBJECT + self.prefix):
                self.target.put([(key, record) for key, record in rows if key in changed_keys], self.advance)

    def _copy_entries(self) -> None:
        """Write the index entries, except those of objects that an earlier run has passed."""
        was_passed = self._progress.was_passed
        for kind in (INDEX, UNIQUE):
            for rows in self.source.pages(kind + self.prefix):
                entries = [(key, record) for key, record in rows if not was_passed(self._object_key(record))]
                self.target.put(entries, self.advance)

    def _copy_unchanged_objects(self) -> set[bytes]:
        """Write the objects that the site has not changed since the start, and return the keys of the changed ones.

        With ``--keep-existing``, objects that an interrupted run has passed are only counted, because
        the site may have deleted them from the target since. The position for resuming is saved after each page, until
        the first changed object turns up.
        """
        progress = self._progress
        changed_keys: set[bytes] = set()
        for rows in self.source.pages(OBJECT + self.prefix):
            new_rows = [(key, record) for key, record in rows if not progress.was_passed(key)]
            progress.not_revived.objects += len(rows) - len(new_rows)
            changed_keys.update(
                key for key, record in new_rows if revision_of(record)[0] > self._source_at_start.last_revision
            )
            if changed_keys:  # the mark must not pass an object that is still to be written
                self.target.put([(key, record) for key, record in new_rows if key not in changed_keys], self.advance)
            elif new_rows:
                keys = [key for key, _ in new_rows]
                # If the target fills up, writing_page() saves how far the page has got.
                with progress.writing_page(self.target, keys):
                    self.target.put(new_rows, self.advance)
                progress.save_position(keys[-1])
        return changed_keys

    def _object_key(self, entry_record: bytes) -> bytes:
        """Return the key of the object to which an index entry points."""
        return OBJECT + self.prefix + payload_of(entry_record)

    def _mark_indexes_if_source_changed(self) -> None:
        """If the site has written to the source, mark the target's indexes for rebuilding, and catch up with its ids."""
        if not self._indexes_marked_for_rebuild and self._source_state() != self._source_at_start:
            self._reconcile_indexes(None, "changed during the copy")
            self._indexes_marked_for_rebuild = True
        if self._indexes_marked_for_rebuild:
            self._raise_sequence()

    def count_source(self, kind: bytes) -> int:
        """Return the number of the source's records of a kind, such as ``OBJECT``."""
        total = RangeCount(self.source.number, kind + self.prefix)
        for call in total:
            total.take(self.source.execute(*call))
        return total.number

    def delete_extra(self) -> int:
        """Delete the objects that the source lacks, atomically with their entries.

        An object that the site changes in the meantime is scanned again, and retried in the next round. Returns the
        number of records deleted.
        """
        source_keys = {key for key, _ in self.source.rows(OBJECT + self.prefix)}
        extra = {key: scanned for key, scanned in self._scan(self.target).items() if key not in source_keys}
        deleted = 0
        for _ in range(_ROUNDS_MAX):
            # Each object is a group of its own. Those that get deleted are removed from ``extra``.
            for block in _split_into_blocks([[key] for key in extra], extra):
                deleted += self._delete_unchanged([key for (key,) in block], extra)
            if not extra:
                break
            extra = {key: scanned for key, scanned in self._scan(self.target).items() if key in extra}
        self._warn_about_skipped(list(extra), _KEPT_CHANGING)
        return deleted

    def _delete_unchanged(self, keys: list[bytes], extra: dict[bytes, _ScannedObject]) -> int:
        """Delete the objects that are unchanged since the scan, with their entries, and remove them from ``extra``.

        Returns the number of records deleted.
        """
        database = self.target.number
        keys_with_entries = [name for key in keys for name in (key, *extra[key].entries)]
        conditions = [(database, extra[key].unchanged(key)) for key in keys]
        is_deleted, results = self.target.execute("atomic", conditions, [("delete_many", database, keys_with_entries)])
        if not is_deleted:
            # One changed object fails the whole transaction, so try them one by one.
            return sum(self._delete_unchanged([key], extra) for key in keys) if len(keys) > 1 else 0
        for key in keys:
            del extra[key]
        return int(results[0])

    def _source_state(self) -> _SourceState:
        digest = 0
        last_revision = 0
        for rows in self.source.pages(OBJECT + self.prefix):
            revisions = {key: revision_of(record)[0] for key, record in rows}
            digest += sum(map(hash, revisions.items()))
            last_revision = max(last_revision, *revisions.values())
        return _SourceState(digest, last_revision)

    def _raise_sequence(self) -> None:
        """Move the target's sequence of automatic ids past the source's, if it is behind."""
        key = SEQUENCE + self.prefix
        source_record = self.source.get(key)
        target_record = self.target.get(key)
        if source_record is None:
            return
        last_id = int(payload_of(source_record))
        if target_record is None or int(payload_of(target_record)) < last_id:
            self.target.raise_counter(key, last_id + self._skip_ids)
            self.advance(1)
            self.metadata_written += 1

    def _warn_about_model(self, text: str, kind: type[str] = str) -> None:
        self.warn(kind(f"{self.prefix[:-1].decode(errors='replace')}: {text}"))

    def _reconcile_indexes(self, source_record: bytes | None, reason: str) -> list[str]:
        """Return the target's indexes for which the source has all entries, and mark its other indexes for rebuilding.

        Arguments:
            source_record: the source's schema record; None marks all indexes.
            reason: completes "the source ..." in the warning.
        """
        key = SCHEMA + self.prefix
        source_schema = msgpack.unpackb(payload_of(source_record)) if source_record else {"indexes": {}}
        # Repeated if the site writes the schema record before the compare-and-swap below.
        while (target_record := self.target.get(key)) is not None:
            target_schema = msgpack.unpackb(payload_of(target_record))
            # Entries that were made for another Meta.version of the model are of no use to the target.
            source_states = (
                source_schema["indexes"] if source_schema.get("version") == target_schema.get("version") else {}
            )
            usable_indexes = [name for name in target_schema["indexes"] if source_states.get(name) == READY]
            if len(usable_indexes) == len(target_schema["indexes"]):
                # The copy that marked them may have been interrupted before it printed its warnings.
                if BUILDING in target_schema["indexes"].values():
                    self._warn_about_model(f"the target has incomplete indexes. {_REINDEX}")
                return usable_indexes
            target_schema["indexes"] |= {
                name: BUILDING for name in target_schema["indexes"] if name not in usable_indexes
            }
            # A value is its type, flags and payload. The first part of the result says whether it was swapped in.
            value = (int(ValueType.MSGPACK), 0, msgpack.packb(target_schema))
            if self.target.execute("cas", self.target.number, unchanged(key, target_record), value, None)[0]:
                self._warn_about_model(f"the source {reason}. {_REINDEX}")
                return usable_indexes
        return []

    def _scan(self, database: Database, indexes: Iterable[bytes] = (b"",)) -> defaultdict[bytes, _ScannedObject]:
        """Return the objects of a database by stored key, each with its entries.

        Revisions are read first. So if an object's revision is unchanged later, the scan has its current entries.

        Arguments:
            indexes: the names of the indexes to read, each with its zero byte. The default matches all indexes.
        """
        objects: defaultdict[bytes, _ScannedObject] = defaultdict(_ScannedObject)
        for key, record in database.rows(OBJECT + self.prefix):
            content = hash(record[HEADER_BYTES:])
            objects[key] = _ScannedObject(revision_of(record)[0], len(record), fingerprint(record), content)
        for index in indexes:
            for kind in (INDEX, UNIQUE):
                for entry, record in database.rows(kind + self.prefix + index):
                    objects[self._object_key(record)].entries.append(entry)
        return objects

    def _reconcile_layout(self) -> bytes | None:
        """Return the source's schema record, or None if its entries were built by other definitions than the target's.

        A model's layout record holds the definitions of its key and indexes. The target's is deleted if the source's
        differs.
        """
        source_schema_record = self.source.get(SCHEMA + self.prefix)
        layout_key = SCHEMA + self.prefix + _LAYOUT
        layout_records = self.source.get(layout_key), self.target.get(layout_key)
        source_layout, target_layout = (
            msgpack.unpackb(payload_of(record)) if record else None for record in layout_records
        )
        if target_layout and source_layout != target_layout:
            self.target.execute("delete", self.target.number, layout_key)  # it no longer describes all objects
            # The other parts of a layout only record progress, and do not affect what the entries look like.
            if source_layout and any(
                source_layout.get(part) != target_layout.get(part) for part in ("key", "definitions")
            ):
                return None
        # An index may also be unique on one side only. The schema does not say so, but the kind of its entries does.
        for kind, other_kind in ((INDEX, UNIQUE), (UNIQUE, INDEX)):
            for name in msgpack.unpackb(payload_of(source_schema_record))["indexes"] if source_schema_record else ():
                index_prefix = self.prefix + f"{name}\0".encode()
                if self.source.has_prefix(kind + index_prefix) and self.target.has_prefix(other_kind + index_prefix):
                    return None
        return source_schema_record

    def _reconcile_fields(self, replaces: bool) -> None:
        """Replace or delete the target's record of the model's fields, if the source has other fields.

        That record lists the fields that all objects fit, and ``keyspace_reindex`` relies on it. With ``replaces``, the
        target ends up with the source's objects alone, so the source's record is true of it. After a merge, neither
        record is.
        """
        key = SCHEMA + self.prefix + _FIELDS
        source_record = self.source.get(key)
        target_record = self.target.get(key)
        if target_record is None or (source_record and payload_of(source_record) == payload_of(target_record)):
            return
        if source_record and replaces:
            self.target.put([(key, source_record)])
        else:
            self.target.execute("delete", self.target.number, key)
        if source_record:
            self._warn_about_model("the source has different fields. Run keyspace_reindex on the target.")

    def _merge(self, keeps_existing: bool, replaces: bool, resumes: bool) -> None:
        """Write the source's objects to a target that has the model already.

        Each round scans the target, and writes the pending objects on condition that the scan is still true. Objects
        that the site has changed meanwhile stay pending for the next round. What is left out in the end gets a warning.

        Arguments:
            keeps_existing: leave out the objects whose keys the target has, or that an interrupted run has passed.
            replaces: the target is being returned to a backup, so objects that are equal on both sides need no write.
            resumes: an interrupted run has written some objects, which are counted and not written again.
        """
        # Without objects to write, only the orphans of an interrupted copy need attention.
        if not self.source.has_prefix(OBJECT + self.prefix):
            in_target = self._scan(self.target)
            self._drop_orphans(list(in_target), in_target)
            self._mark_indexes_if_source_changed()
            return
        self._reconcile_fields(replaces)
        # Entries are copied only for indexes that are complete in the source, and defined alike on both sides.
        usable_indexes = self._reconcile_indexes(self._reconcile_layout(), "has different indexes")
        source_objects = self._scan(self.source, [f"{name}\0".encode() for name in usable_indexes])
        # The source's own orphans have no revision, and are not copied.
        pending = {
            key: source_object for key, source_object in source_objects.items() if source_object.revision is not None
        }
        unique_conflicts: list[bytes] = []
        differing: list[bytes] = []
        for _ in range(_ROUNDS_MAX):
            in_target = self._scan(self.target)
            # Each _leave_out method removes objects from pending in place, and counts them for the report.
            if resumes:
                self._leave_out_copied(pending, in_target)
            if keeps_existing:
                differing += self._leave_out_existing(pending, in_target)
                self._leave_out_passed(pending)
            elif replaces:
                pending = {
                    key: source_object
                    for key, source_object in pending.items()
                    if not source_object.equals(in_target[key])
                }
            # The orphans of a pending object are deleted in the transaction that writes it.
            self._drop_orphans([key for key in in_target if key not in pending], in_target)
            # A group must be written in one transaction, because its objects take unique values from each other.
            groups, conflicting = _plan_merge(pending, in_target)
            unique_conflicts += conflicting
            # Conflicting objects will not be written, so no such transaction deletes their orphans.
            self._drop_orphans(conflicting, in_target)
            keys_to_retry = self._write_groups(groups, pending, in_target)
            pending = {key: pending[key] for key in keys_to_retry}
            self._mark_indexes_if_source_changed()
            if not pending:
                break
        self._warn_about_skipped(
            unique_conflicts, "other objects in the target have the same unique values. Change those"
        )
        self._warn_about_skipped(list(pending), _KEPT_CHANGING)
        if differing:
            self._warn_about_model(
                f"left out {self._describe_objects(differing)} that the target has with other content. That is "
                "expected after an edit. But if both stores have given the same ids to different objects, save the "
                "source's under new ids before you delete it."
            )

    def _leave_out_existing(
        self, pending: dict[bytes, _ScannedObject], in_target: dict[bytes, _ScannedObject]
    ) -> list[bytes]:
        """Count the objects whose keys the target has, and remove them from ``pending``. Returns those that differ."""
        existing = [key for key in pending if key in in_target and in_target[key].revision is not None]
        differing = [key for key in existing if pending[key].content != in_target[key].content]
        for key in existing:
            del pending[key]
        self._progress.existing.objects += len(existing)
        return differing

    def _leave_out_passed(self, pending: dict[bytes, _ScannedObject]) -> None:
        """Count the objects that the target may have deleted since an earlier run, and remove them from ``pending``."""
        passed = [key for key in pending if self._progress.was_passed(key)]
        for key in passed:
            del pending[key]
        self._progress.not_revived.objects += len(passed)

    def _write_groups(
        self, groups: list[list[bytes]], pending: dict[bytes, _ScannedObject], in_target: dict[bytes, _ScannedObject]
    ) -> list[bytes]:
        """Write the groups in the order of their lowest keys, and save the progress. Returns the keys to retry."""
        keys_to_retry: list[bytes] = []
        for block in _split_into_blocks(sorted(groups, key=min), pending):
            keys_to_retry += self._write_block(block, pending, in_target)
            if not keys_to_retry:  # the mark must not pass an object that is still to be written
                self._progress.save_position(min(block[-1]))
        return keys_to_retry

    def _leave_out_copied(self, pending: dict[bytes, _ScannedObject], in_target: dict[bytes, _ScannedObject]) -> None:
        """Count the objects that the target has already, and remove them from ``pending``."""
        for key, source_object in list(pending.items()):
            if key in in_target and source_object.equals(in_target[key]):
                self.advance(1 + len(source_object.entries))
                del pending[key]

    def _drop_orphans(self, keys: list[bytes], in_target: dict[bytes, _ScannedObject]) -> None:
        """Delete the entries of those keys that have no object in the target, and remove the keys from ``in_target``.

        An interrupted copy leaves such entries, because it writes the objects last.
        """
        orphans = [[key] for key in keys if key in in_target and in_target[key].revision is None]
        for block in _split_into_blocks(orphans, in_target):
            owners: dict[bytes, bytes] = {}
            for (key,) in block:
                orphan = in_target.pop(key)
                owners |= dict.fromkeys(orphan.entries, key)
            self._drop_entries(owners)

    def _drop_entries(self, owners: dict[bytes, bytes]) -> None:
        """Delete each entry that still points to a missing object. ``owners`` has the object's key for each entry."""
        database = self.target.number
        calls: list[Call] = []
        for entry, record in self.target.records(list(owners)).items():
            object_key = owners[entry]
            # Since the scan, the site may have created the object, or given the unique value to another one.
            if self._object_key(record) == object_key:
                conditions = [(database, ("absent", object_key)), (database, unchanged(entry, record))]
                calls.append(("atomic", conditions, [("delete", database, entry)]))
        if not calls:
            return
        for code, result in self.target.execute("batch", calls):
            if code != "ok":
                raise error_from_code(code, result)

    def _write_block(
        self, groups: list[list[bytes]], pending: dict[bytes, _ScannedObject], in_target: dict[bytes, _ScannedObject]
    ) -> list[bytes]:
        """Write groups of objects with their entries, in one transaction that also deletes their old entries.

        If that fails, each group is tried on its own. Returns the keys to try in the next round, except those that the
        source has deleted since the scan.
        """
        database = self.target.number
        keys = [key for group in groups for key in group]
        old_entries = {entry for key in keys for entry in in_target[key].entries}
        keys_to_copy = [stored_key for key in keys for stored_key in (key, *pending[key].entries)]
        # The unique values must still be free, and the target's objects must be as the scan found them.
        conditions: list[Call] = [
            ("absent", stored_key)
            for stored_key in keys_to_copy
            if stored_key[:1] == UNIQUE and stored_key not in old_entries
        ]
        conditions += [in_target[key].unchanged(key) for key in keys]
        source_records = dict(
            zip(keys_to_copy, self.source.execute("get_many", self.source.number, keys_to_copy), strict=True)
        )
        keys_still_in_source = [key for key in keys if source_records[key]]
        changed_keys: set[bytes] = set()
        for key in keys_still_in_source:
            (revision,) = revision_of(source_records[key])
            if revision != pending[key].revision:
                changed_keys.add(key)
        # A changed object may not match its scanned entries. Its group waits until the target's indexes are marked for
        # rebuilding, which _merge() sees to at the end of the round.
        if changed_keys and not self._indexes_marked_for_rebuild:
            postponed_keys = [key for group in groups if not changed_keys.isdisjoint(group) for key in group]
            other_groups = [group for group in groups if changed_keys.isdisjoint(group)]
            return postponed_keys + (self._write_block(other_groups, pending, in_target) if other_groups else [])
        # The block is written only if the source still has all its objects. The first part of the transaction's
        # result says whether its conditions held.
        if len(keys_still_in_source) == len(keys):
            writes = [call_for(database, stored_key, record) for stored_key, record in source_records.items() if record]
            deletes = [("delete", database, entry) for entry in old_entries]
            if self.target.execute("atomic", [(database, condition) for condition in conditions], [*deletes, *writes])[
                0
            ]:
                self.advance(len(writes))
                return []
        if len(groups) == 1:
            return keys_still_in_source
        return [key for group in groups for key in self._write_block([group], pending, in_target)]

    def _warn_about_skipped(self, keys: list[bytes], reason: str) -> None:
        if keys:
            self.has_skipped_objects = True
            self._warn_about_model(
                f"skipped {self._describe_objects(keys)} because {reason}, then run the command again.", Omission
            )

    def _describe_objects(self, keys: list[bytes]) -> str:
        """Return the number of objects with their first primary keys, such as "2 objects (key 1, 2)"."""
        primary_keys = []
        for key in sorted(keys)[:_KEYS_NAMED]:
            primary_key, _ = read_ordered(key, len(OBJECT + self.prefix))
            primary_keys.append(repr(primary_key))
        more = ", ..." if len(keys) > _KEYS_NAMED else ""
        return f"{counted(len(keys), 'object')} (key {', '.join(primary_keys)}{more})"


def _plan_merge(
    pending: dict[bytes, _ScannedObject], in_target: dict[bytes, _ScannedObject]
) -> tuple[list[list[bytes]], list[bytes]]:
    """Return groups of objects to write together, and the objects that cannot be written.

    An object can take a unique value from its holder in the target only if the holder is replaced in the same
    transaction. For example, two users who have swapped their unique names form one group. Most groups have a single
    object.

    Arguments:
        pending: the source's objects that are to be written, by key.
        in_target: the target's objects, by key.
    """
    # The key of the target's object that has each unique value.
    holders = {
        entry: key for key, target_object in in_target.items() for entry in target_object.entries if entry[:1] == UNIQUE
    }
    # For each holder, the objects that need one of its unique values. ``linked`` has those edges in both directions.
    takers = defaultdict(list)
    linked = defaultdict(list)
    for key, source_object in pending.items():
        # The other objects that hold this one's unique values. An entry that is free, or its own, drops out.
        for holder in {holders.get(entry, key) for entry in source_object.entries} - {key}:
            takers[holder].append(key)
            linked[holder].append(key)
            linked[key].append(holder)
    unassigned = set(pending)

    def assign_reachable(keys: list[bytes], edges: dict[bytes, list[bytes]]) -> list[bytes]:
        """Remove from ``unassigned`` these keys and all keys reachable from them, and return them."""
        reached = []
        while keys:
            if (key := keys.pop()) in unassigned:
                unassigned.remove(key)
                reached.append(key)
                keys += edges.get(key, ())
        return reached

    # A holder that is not replaced keeps its values. That blocks its takers, which in turn keep theirs.
    conflicting = assign_reachable(
        [key for holder, keys in takers.items() if holder not in pending for key in keys], takers
    )
    # Each set of linked objects among the rest is one group.
    return [assign_reachable([key], linked) for key in pending if key in unassigned], conflicting


def _split_into_blocks(groups: list[list[bytes]], objects: dict[bytes, _ScannedObject]) -> Iterator[list[list[bytes]]]:
    """Pack groups of keys into blocks that are small enough for one transaction. A group is never split."""
    block: list[list[bytes]] = []
    size_bytes = 0
    for group in groups:
        group_bytes = sum(objects[key].size_bytes for key in group)
        if block and (len(block) >= _BLOCK_OBJECTS or size_bytes + group_bytes > BATCH_BYTES_MAX):
            yield block
            block = []
            size_bytes = 0
        block.append(group)
        size_bytes += group_bytes
    if block:
        yield block
