"""Copies records between stores in use: folders, nodes or clusters. An interrupted copy can be resumed.

A *mark* is the progress that a copy saves in the file of ``--mark``. A *row* is a key with its record. Each numbered
database has a second one for its models, whose number is higher by ``MODELS_BASE``.

Either side may have changed since the interruption. So a resumed copy starts at the first key again, and writes only what
the target lacks or has differently. See ``copy_progress.py`` for the exception that ``--keep-existing`` makes.
"""

from collections.abc import Callable
from dataclasses import asdict, dataclass, field
from typing import Final, NamedTuple

from django_keyspace.backend.locks import TOKEN_COUNTER
from django_keyspace.exceptions import ConfigurationError
from django_keyspace.operations import MODELS_BASE, Call
from django_keyspace.store import Store
from django_keyspace.store.clock import revision_floor
from django_keyspace.store.records.record import Flag, payload_of
from django_keyspace.store.tables.expiry_by_name import entries
from django_keyspace.tools.output.tables import counted
from django_keyspace.tools.targets import TIMEOUT_MS, Target
from django_keyspace.tools.transfer.collection_copy import (
    CollectionWriter,
    copy_collections,
    has_same_collection,
    is_collection,
)
from django_keyspace.tools.transfer.copy_plan import CopyPlan
from django_keyspace.tools.transfer.copy_progress import CopyProgress, Position, Tally
from django_keyspace.tools.transfer.durable_targets import as_source_for
from django_keyspace.tools.transfer.object_copy import OBJECT, SCHEMA, SEQUENCE, ModelCopy, find_models
from django_keyspace.tools.transfer.record_pages import (
    Database,
    belongs_to_tags,
    intact,
    is_lease,
    is_surely_equal,
    write_all,
)
from django_keyspace.tools.transfer.resume_files import NoteFile
from django_keyspace.tools.transfer.store_marks import pass_on_ids

FORMAT: Final = 1
TOKEN_COUNTER_FLAGS: Final = int(Flag.EVICTABLE | Flag.LEASE)
"""With these flags the counter is never evicted, and a pure cache can still start empty after a crash."""


class Mark(NamedTuple):
    """The progress of a copy. Releases up to 0.14 resume after its position.

    Attributes:
        records: how many records were copied.
    """

    position: Position
    records: int


class MarkFile:
    """Saves the progress of a copy in a file, so that the next run resumes it.

    Arguments:
        path: the file; None keeps nothing.
        plan: what is copied.
    """

    def __init__(self, path: str | None, plan: CopyPlan) -> None:
        self._file = NoteFile(path, "keyspace_copy")
        self._plan = asdict(plan) | {"prefix": plan.prefix.hex(), "databases": list(plan.databases)}

    def read(self) -> Mark | None:
        """Return the mark of a copy that was interrupted, or None if there is none.

        Raises:
            CommandError: the file is not a resume file.
            ConfigurationError: it is the mark of another copy.
        """
        data = self._file.read()
        if data is None:
            return None
        try:
            saved_plan = data["plan"]
            position = Position(int(data["part"]), bytes.fromhex(data["key"]))
            mark = Mark(position, int(data["records"]))
            source = saved_plan["source"]
            target = saved_plan["target"]
        except (ValueError, LookupError, TypeError) as error:
            raise self._file.refusal(error) from error
        if data.get("format") != FORMAT or saved_plan != self._plan:
            raise ConfigurationError(
                f"{self._file.path} belongs to another copy, from {source!r:.100} to {target!r:.100}. Nothing was copied. "
                "Name another file, or delete it to start over."
            )
        return mark

    def write(self, mark: Mark) -> None:
        """Save the progress. Raises :class:`CommandError` if that cannot be written."""
        progress = {"part": mark.position.part, "key": mark.position.key.hex(), "records": mark.records}
        self._file.write({"format": FORMAT, "plan": self._plan, **progress})

    def remove(self) -> None:
        """Delete the file once the copy is complete."""
        self._file.remove()


@dataclass
class RecordCopy:
    """Executes a plan. ``keyspace_restore`` uses it too, with the unpacked backup as the source.

    Attributes:
        advance: called with the number of records written, or found in the target by a resumed copy.
        marks: saves the progress after each page.
        copies_locks: False for a backup, whose locks have no holders any more.
        skip_ids: how many automatic ids to skip, because they may have been handed out after the source's state.
        warnings: problems that the operator has to resolve; filled by :meth:`run`.
        replaced: how many of the target's keys were overwritten, models aside; None to spare the reads that count them.
        objects: how many objects the source has; set by :meth:`run`.
        metadata_kept: how many of the source's schemas and sequences the target did not need; set by :meth:`run`.
        has_skipped_objects: whether a warning names objects that could not be written; set by :meth:`run`.
        existing: what was left out because the target has it, if the plan keeps that; set by :meth:`run`.
    """

    source: Target
    target: Target
    plan: CopyPlan
    advance: Callable[[int], None]
    marks: MarkFile
    copies_locks: bool = True
    skip_ids: int = 0
    warnings: list[str] = field(default_factory=list)
    replaced: int | None = None
    objects: int = field(default=0, init=False)
    metadata_kept: int = field(default=0, init=False)
    has_skipped_objects: bool = field(default=False, init=False)
    existing: Tally = field(default_factory=Tally, init=False)

    def run(self) -> int:
        """Copy each database of the plan with its models, and add the warnings. An error undoes nothing.

        Returns the number of records copied, including those that a resumed copy finds in the target.
        """
        mark = self.marks.read()
        earlier_position = None if mark is None else mark.position
        self._resumes = mark is not None
        self._copied_records = 0
        self._progress = CopyProgress(
            self._save_mark, keeps_existing=self.plan.keeps_existing, earlier=earlier_position
        )
        execute_on_target = self.target.engine.execute
        evicted = execute_on_target("status").get("evicted", 0)
        self._raise_tokens()
        # A part is one numbered database, or the database of its models.
        for source_database, target_database in self.plan.parts():
            copy_database = self._copy_records if source_database < MODELS_BASE else self._copy_models
            source = as_source_for(Database(self.source.engine.execute, source_database), self.target, target_database)
            copy_database(source, Database(execute_on_target, target_database))
            # Expiries that are set on keys are stored apart from the records. They are copied only from a folder, where
            # they can be read directly, and only if the copy may change keys that the target has already.
            if self.source.store is not None and not self.plan.keeps_existing:
                write_all(
                    execute_on_target,
                    _expiry_calls(self.source.store, source_database, target_database, self.plan.prefix),
                )
            self._progress.end_part()
        pass_on_ids(self.source, self.target, self.plan)
        self.marks.remove()
        self.existing = self._progress.existing
        # These are the keys that a resumed copy with --keep-existing has not written again.
        if self._progress.not_revived:
            self.warnings.append(
                f"Left out {self._progress.not_revived} that the target lacks. The interrupted run had passed those "
                "keys, so the site may have deleted them since. To copy them anyway, run the command again without --mark."
            )
        # The store counts all its evictions, so subtract those from before the copy.
        if (evicted := execute_on_target("status").get("evicted", 0) - evicted) > 0:
            self.warnings.append(
                f"{self.target.name} is full and evicted {counted(evicted, 'record')} meanwhile. Raise max_bytes to keep all."
            )
        return self._copied_records

    def existing_sentences(self) -> list[str]:
        """Return a sentence that counts what the target already had, if anything was left out for that reason."""
        return [f"The target already had {self.existing}, and keeps its own."] if self.existing else []

    def existing_as_json(self) -> dict[str, int]:
        """Return those counts for ``--json``."""
        if not self.plan.keeps_existing:
            return {}
        return {"existing_records": self.existing.records, "existing_objects": self.existing.objects}

    def _save_mark(self, position: Position) -> None:
        self.marks.write(Mark(position, self._copied_records))

    def _raise_tokens(self) -> None:
        """Make the target's fencing tokens, and a folder's revisions, continue above those of the source.

        A lock's fencing token must never be lower than an earlier one. Tokens come from the store's revision, and from
        a counter that an earlier copy or restore may have left.
        """
        if self.source.is_same_as(self.target):
            return
        database, key = TOKEN_COUNTER
        source_status = self.source.engine.execute("status")
        counter = self.source.engine.execute("get", database, key)
        last_token = max(source_status["revision"], int(payload_of(counter)) if counter else 0)
        # revision_floor() is the time in microseconds, which also exceeds the tokens handed out since a backup.
        floor = max(revision_floor(source_status["log_time_ms"]), last_token)
        Database(self.target.engine.execute, database).raise_counter(key, floor, TOKEN_COUNTER_FLAGS)
        if (store := self.target.store) is not None:  # a node's revision cannot be raised from outside
            with store.exclusive(TIMEOUT_MS / 1000):
                store.folder.raise_revision_floor(floor)
            store.shutdown()  # the floor takes effect when the store is next opened

    def _count_copied(self, records: int) -> None:
        self._copied_records += records
        self.advance(records)

    def _copy_records(self, source: Database, target: Database) -> None:
        """Copy a numbered database page by page, except for damaged records and those of tags."""
        for rows in source.pages(self.plan.prefix):
            rows_to_copy = [row for row in intact(rows, self.warnings) if not belongs_to_tags(*row)]
            if self._resumes:
                rows_to_copy = self._rows_still_to_copy(source, target, rows_to_copy)
            with self._progress.writing_page(target, [key for key, _ in rows_to_copy]):
                self._write_page(source, target, rows_to_copy)
            last_key, _ = rows[-1]
            self._progress.save_position(last_key)

    def _write_page(self, source: Database, target: Database, rows: list[tuple[bytes, bytes]]) -> None:
        """Write one page of rows: first the plain values, then the collections, then the locks."""
        locks = [row for row in rows if is_lease(row[1])]
        values = [row for row in rows if not is_lease(row[1])]
        if self.replaced is not None:
            self.replaced += len(target.existing([key for key, _ in values]))
        self._write_rows(target, [row for row in values if not is_collection(row[1])])
        self._copy_collections(source, target, [key for key, record in values if is_collection(record)])
        if self.copies_locks:
            # Never take a lock from its holder.
            existing_locks = target.put(locks, self._count_copied, keeps_existing=True)
            self._count_existing(existing_locks)

    def _write_rows(self, target: Database, rows: list[tuple[bytes, bytes]]) -> None:
        existing = target.put(rows, self._count_copied, keeps_existing=self.plan.keeps_existing)
        self._count_existing(existing)

    def _count_existing(self, records: int) -> None:
        if self.plan.keeps_existing:
            self._progress.existing.records += records

    def _rows_still_to_copy(
        self, source: Database, target: Database, rows: list[tuple[bytes, bytes]]
    ) -> list[tuple[bytes, bytes]]:
        """Return the rows that a resumed copy must write, and count the others.

        It skips a row if the target has an equal record. With ``--keep-existing``, it also skips the keys that the
        interrupted run has passed, because the site may have changed or deleted them in the target since.
        """
        target_records = target.records([key for key, _ in rows])
        rows_to_copy = []
        for key, record in rows:
            if key not in target_records:
                is_copied = False
            elif is_surely_equal(record, target_records[key]):
                is_copied = True
            else:
                # The records of two collections do not prove them equal or different, so their members are compared.
                is_copied = is_collection(record) and has_same_collection(
                    source, target, key, record, target_records[key]
                )
            if is_copied:
                self._count_copied(1)
            elif not self._progress.was_passed(key):
                rows_to_copy.append((key, record))
            elif key in target_records:
                self._count_existing(1)
            else:
                self._progress.not_revived.records += 1
        return rows_to_copy

    def _copy_collections(self, source: Database, target: Database, keys: list[bytes]) -> None:
        writer = CollectionWriter(target, keeps_existing=self.plan.keeps_existing)
        try:
            copy_collections(source, writer, keys, self.warnings)
        finally:
            self._count_copied(len(writer.stored))
        self._count_existing(writer.existing)

    def _copy_models(self, source: Database, target: Database) -> None:
        """Copy each model in a database of models, and then the keys there that belong to no model."""
        prefixes, other_keys = find_models(source)
        for prefix in prefixes:
            model_copy = ModelCopy(source, target, prefix, self._count_copied, self.warnings.append)
            self._copy_model(model_copy)
            self.has_skipped_objects |= model_copy.has_skipped_objects
            self.objects += model_copy.count_source(OBJECT)
            # The schemas and sequences that were not written, because the target keeps its own.
            self.metadata_kept += (
                model_copy.count_source(SCHEMA) + model_copy.count_source(SEQUENCE) - model_copy.metadata_written
            )
        rows = [(key, record) for key in other_keys if (record := source.get(key))]
        # With --keep-existing, an interrupted run that finished this database has dealt with these keys already.
        if self._progress.was_part_passed():
            rows = self._rows_still_to_copy(source, target, rows)
        self._write_rows(target, rows)

    def _copy_model(self, copy: ModelCopy) -> None:
        copy.run(self._progress, keeps_existing=self.plan.keeps_existing, skip_ids=self.skip_ids, resumes=self._resumes)


def _expiry_calls(store: Store, database: int, into: int, prefix: bytes) -> list[Call]:
    """Return the writes that recreate, in the database ``into``, the expiries that are set on keys with a prefix.

    A copied record has the earlier of its own deadline and its key's. So each record gets its own deadline back first.
    """
    calls: list[Call] = []
    for key, key_deadline_ms, record_deadline_ms in store.read_transaction(
        "list expiries", lambda txn, env: list(entries(txn, env, database))
    ):
        if key.startswith(prefix):
            calls.append(("touch", into, key, ("at", record_deadline_ms) if record_deadline_ms else None))
            calls.append(("set_expiry", into, key, ("at", key_deadline_ms)))
    return calls
