"""Returns databases that are in use to the state of a backup.

Only the differences are written, as ordinary writes. So the site keeps working, revisions keep growing, and replicas and read
caches notice each change. Nothing is saved between runs: after an interruption, the next run finds the remaining differences.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from heapq import merge
from itertools import groupby, islice
from operator import itemgetter
from typing import Final

from django_keyspace._platform import free_disk_bytes
from django_keyspace.client.embedded import EmbeddedEngine
from django_keyspace.exceptions import ConfigurationError, NoSpace, ValueTooLarge
from django_keyspace.operations import MODELS_BASE, PAGE_ROWS_MAX, Call
from django_keyspace.store import StoreOptions, forget_store, open_store
from django_keyspace.store.options import MAP_BYTES_LEAST
from django_keyspace.store.records.record import HEADER_BYTES
from django_keyspace.store.records.tag_records import RESERVED_PREFIX
from django_keyspace.tools.output.tables import counted, size
from django_keyspace.tools.targets import Target
from django_keyspace.tools.transfer.backup import source_of
from django_keyspace.tools.transfer.backup_file import Description
from django_keyspace.tools.transfer.collection_copy import is_collection
from django_keyspace.tools.transfer.copy_plan import CopyPlan, label, require_database, unreadable_reasons
from django_keyspace.tools.transfer.object_copy import ModelCopy, find_models
from django_keyspace.tools.transfer.record_copy import RecordCopy
from django_keyspace.tools.transfer.record_pages import (
    Database,
    belongs_to_tags,
    call_for,
    intact,
    is_lease,
    is_surely_equal,
    write_all,
)
from django_keyspace.tools.transfer.restore import create_store
from django_keyspace.tools.transfer.scratch import needing_room, scratch_folder

_REWRITE_GROWTH_FACTOR_MAX: Final = 4
"""Written again, a backup's records take less than this many times their room, even with the least filled pages."""
_SPARE_SHARE: Final = 64
"""A store measures its fill after each 64th of its limit, so two runs may differ by as much."""


def plan_replacement(
    source: Target, target: Target, description: Description, database: int | None, into: int | None
) -> CopyPlan:
    """Choose the databases to replace: the one that the target names, or all. Unlike a merge, this never guesses.

    A target names a database if it is an alias, or a URL with a number. Without ``--database``, it gets the database
    that the same alias had when the backup was made, or else the one with the same number.

    Arguments:
        source: the unpacked backup.
        description: that of the backup.
        database, into: the flags ``--database`` and ``--to-database``.
    Raises:
        ConfigurationError: a database does not exist, or the choice is ambiguous.
    """
    source_counts = source.record_counts()
    target_counts = target.record_counts()
    if database is None and into is not None:
        raise ConfigurationError("--to-database requires --database.")
    if into is None and target.names_database:
        require_database(target.name, target.database, len(target_counts))
        into = target.database
        alias_database_in_backup = description.aliases.get(target.alias or "")
        # Any other number could mean the backup's database or the target's, and a wrong guess would delete records.
        if database not in (None, alias_database_in_backup, into):
            raise ConfigurationError(
                f"The target names database {into}, and --database names {database}. Choose the one to replace with "
                "--to-database."
            )
        database = alias_database_in_backup if database is None else database
        if database is None:
            database = into
            # Nothing but the number speaks for this database, and replacing with it would only empty the target.
            if any(source_counts) and not source_counts[into]:
                raise ConfigurationError(
                    f"{source.name} has no records in database {into}, only in "
                    f"{', '.join(map(str, description.used_databases))}. "
                    f"Choose one with --database N --to-database {into}."
                )
    # An empty database of the backup empties the target's too, but the target need not have it.
    all_databases = [number for number, count in enumerate(source_counts) if count or number < len(target_counts)]
    databases = tuple(all_databases) if database is None else (database,)
    plan = CopyPlan(source.name, target.name, databases, into)
    for number in databases:
        require_database(source.name, number, len(source_counts))
        require_database(target.name, plan.destination(number), len(target_counts))
    return plan


@dataclass
class Replacement(RecordCopy):
    """A copy from an unpacked backup that also deletes. :func:`carry_out` runs it.

    Attributes:
        is_explicit: the operator has named both the backup's database and the target's.
    """

    is_explicit: bool = False

    def describe(self, description: Description) -> Iterator[str]:
        """Yield a line for each database that has records on either side, so that a wrong file or target stands out."""
        source_counts = self.source.record_counts()
        target_counts = self.target.record_counts()
        aliases = self.target.aliases()
        made_at = f", made at {description.made_at}" if description.made_at else ""
        for number in self.plan.databases:
            into = self.plan.destination(number)
            if source_counts[number] or target_counts[into]:
                yield (
                    f"Database {label(into, aliases)} of {self.target.name} has "
                    f"{counted(target_counts[into], 'record')}. It gets the {source_counts[number]:,} of database "
                    f"{label(number, description.aliases)} in {self.source.name}{made_at}."
                )

    def repeats(self, other: Replacement) -> bool:
        """Return whether two aliases ask for the same replacement. Raises if they need different contents in one database."""
        if not self.target.is_same_as(other.target) or self.plan.into != other.plan.into:
            return False
        if (self.plan.source, self.plan.databases) != (other.plan.source, other.plan.databases):
            raise ConfigurationError(
                f"The aliases {other.target.alias!r} and {self.target.alias!r} share a database, but were backed up from "
                "different ones. Nothing was changed. Replace one with --alias, then merge the other."
            )
        return True

    def doubts(self, description: Description) -> Iterator[str]:
        """Yield the reasons to think that the backup is not of the aliases whose records it would replace.

        Either the backup was made for other aliases, or an alias could not read its records.
        """
        target_counts = self.target.record_counts()
        aliases = self.target.aliases()
        for number in self.plan.databases:
            destination = self.plan.destination(number)
            affected_aliases = [alias for alias, database in aliases.items() if database == destination]
            # Nothing is at stake in a database that is empty, or that no alias uses.
            if not target_counts[destination] or not affected_aliases:
                continue
            is_backup_of_alias = any(description.aliases.get(alias) == number for alias in affected_aliases)
            # A backup that names no aliases gives nothing to compare.
            if description.aliases and not is_backup_of_alias and not self.is_explicit:
                yield (
                    f"It is a backup of {', '.join(description.aliases)}, and would replace database "
                    f"{label(destination, aliases)}."
                )
            for alias in affected_aliases:
                # Such reasons are suspicious only if the alias can read the records that it has now.
                if not any(unreadable_reasons(self.target, destination, alias)):
                    yield from unreadable_reasons(self.source, number, alias, is_backup_of_alias=is_backup_of_alias)

    def require_small_values(self) -> None:
        """Raise :class:`ValueTooLarge` if a folder would refuse one of the backup's values.

        Collections are exempt because they are written in portions, and the records of tags because they are not
        restored.
        """
        if self.target.store is None:
            return
        limit = self.target.store.options.value_bytes_max
        for database, _ in self.plan.parts():
            for key, record in Database(self.source.engine.execute, database).rows():
                if (
                    len(record) - HEADER_BYTES > limit
                    and not is_collection(record)
                    and not belongs_to_tags(key, record)
                ):
                    raise ValueTooLarge(
                        f"The value of {key!r:.100} in {self.source.name} is larger than {limit:,} bytes. Nothing was "
                        "changed. Restore through an alias with a higher value_bytes_max."
                    )

    def delete_extra(self) -> int:
        """Delete the records, objects and expiries that the backup lacks. Returns the number of records deleted.

        All expiries on keys are cleared, since :meth:`run` sets those of the backup again.
        """
        deleted = 0
        for database, into in self.plan.parts():
            source = Database(self.source.engine.execute, database)
            target = Database(self.target.engine.execute, into)
            if database < MODELS_BASE:
                target.execute("clear_expiries", into)
                # _differences() gives None as the record of a key that the backup lacks.
                deleted += _delete_keys(target, (key for key, record in _differences(source, target) if record is None))
                continue
            # In a database of models, each object is deleted together with its index entries.
            model_prefixes, other_keys = find_models(target)
            for prefix in model_prefixes:
                deleted += ModelCopy(source, target, prefix, self._count_copied, self.warnings.append).delete_extra()
            deleted += _delete_keys(target, (key for key in other_keys if source.get(key) is None))
        return deleted

    def invalidate_tags(self) -> None:
        """Invalidate the values that were computed from a mix of both states. Call this last."""
        for number in self.plan.databases:
            self.target.engine.execute("prune", self.plan.destination(number), RESERVED_PREFIX)

    def _raise_tokens(self) -> None:
        try:
            super()._raise_tokens()
        except NoSpace:  # a store's own tokens keep growing without the counter
            self.warnings.append(
                f"{self.target.name} is full, so its fencing tokens did not jump. If the backup is of another store, raise "
                "max_bytes and run the command again."
            )

    def _copy_records(self, source: Database, target: Database) -> None:
        """Write the backup's records that the target lacks or has differently: plain values first, then collections."""
        collection_keys: list[bytes] = []

        def value_writes() -> Iterator[Call]:
            differing_rows = ((key, record) for key, record in _differences(source, target) if record is not None)
            for key, record in intact(differing_rows, self.warnings):
                if is_collection(record):
                    collection_keys.append(key)
                else:
                    yield call_for(target.number, key, record)

        write_all(target.execute, value_writes(), self._count_copied)
        try:
            self._copy_collections(source, target, collection_keys)
        except NoSpace:  # an atomic replacement needs room for both versions
            _delete_keys(target, collection_keys)
            self._copy_collections(source, target, collection_keys)

    def _copy_model(self, copy: ModelCopy) -> None:
        copy.run(self._progress, keeps_existing=False, skip_ids=self.skip_ids, replaces=True)


def carry_out(replacements: Sequence[Replacement]) -> tuple[int, int]:
    """Run the replacements, and return how many records were written, and how many deleted.

    All deletes come first, as targets may share a store.
    """
    deleted = sum(replacement.delete_extra() for replacement in replacements)
    written = sum(replacement.run() for replacement in replacements)
    for replacement in replacements:
        replacement.invalidate_tags()
    return written, deleted


def require_room(replacements: Sequence[Replacement]) -> None:
    """Raise :class:`NoSpace` unless the replacements fit into their stores. No target is changed.

    Replacements that share a store are checked together, against its ``max_bytes`` and a folder's free disk space.
    """
    remaining = list(replacements)
    while remaining:
        target = remaining[0].target
        same_store = [
            replacement
            for replacement in remaining
            if replacement.target is target or replacement.target.is_same_as(target)
        ]
        remaining = [replacement for replacement in remaining if not any(replacement is other for other in same_store)]
        status = target.status()
        limit_bytes = status["max_bytes"]
        remedy = "Raise max_bytes"
        if target.store:
            disk_limit = status["file_bytes"] + free_disk_bytes(target.store.path)
            if disk_limit < limit_bytes:
                limit_bytes = disk_limit
                remedy = "Make room on its disk"
        backup_bytes = {
            replacement.source.name: replacement.source.status()["used_bytes"] for replacement in same_store
        }
        # The slow rehearsal is unnecessary if the backups fit even in the worst case, with nothing deleted.
        if status["used_bytes"] + _REWRITE_GROWTH_FACTOR_MAX * sum(backup_bytes.values()) <= limit_bytes:
            continue
        # The rehearsal gets a little less room, because a store measures its fill only at intervals.
        if not _rehearsal_fits(same_store, limit_bytes - limit_bytes // _SPARE_SHARE):
            raise NoSpace(
                f"{target.name} is limited to {size(limit_bytes)}, which is too little to restore "
                f"{', '.join(backup_bytes)}. Nothing was changed. {remedy}."
            )


def _rehearsal_fits(replacements: list[Replacement], limit_bytes: int) -> bool:
    """Return whether the replacements succeed on a temporary copy of their target that is limited to this size.

    It takes a rehearsal, because no estimate tells how full LMDB's pages will be.
    """
    target = replacements[0].target
    # The copy needs no durability, and must not refuse large values. Half of MAP_BYTES_LEAST is the lowest valid limit.
    options = StoreOptions(
        "none", len(target.record_counts()), max(limit_bytes, MAP_BYTES_LEAST // 2), value_bytes_max=2**31
    )
    with scratch_folder() as folder, needing_room(folder, f"try the restore on a copy of {target.name}"):
        with source_of(target).copy() as (metadata, chunks):
            create_store(folder, chunks, metadata["log_ms"], _ignore_progress)
        store = open_store(folder, options)
        trial_target = Target(folder, EmbeddedEngine(store), store=store)
        try:
            carry_out(
                [
                    replace(replacement, target=trial_target, advance=_ignore_progress, warnings=[])
                    for replacement in replacements
                ]
            )
        except NoSpace:
            if store.capacity_bytes() < options.max_bytes:  # the temporary folder's disk was the limit
                raise
            return False
        finally:
            forget_store(store)
    return True


def _ignore_progress(count: int) -> None:
    pass


def _differences(source: Database, target: Database) -> Iterator[tuple[bytes, bytes | None]]:
    """Yield each key whose records may differ, with the source's record, or None if the key must be deleted.

    The source's locks and records of tags count as missing. A lock that is held in the target stays as it is.
    """
    source_rows = (
        (key, "source", record)
        for key, record in source.rows()
        if not is_lease(record) and not belongs_to_tags(key, record)
    )
    target_rows = ((key, "target", record) for key, record in target.rows())
    # Both sides are sorted by key, so merging them brings the records of a key together.
    for key, rows in groupby(merge(source_rows, target_rows), key=itemgetter(0)):
        records = {side: record for _, side, record in rows}
        source_record = records.get("source")
        target_record = records.get("target")
        # A lease is a lock, or another claim that a running process holds.
        can_stay = target_record is not None and (
            is_lease(target_record) or is_surely_equal(source_record, target_record)
        )
        if not can_stay:
            yield key, source_record


def _delete_keys(database: Database, keys: Iterable[bytes]) -> int:
    deleted = 0
    remaining = iter(keys)
    while page := list(islice(remaining, PAGE_ROWS_MAX)):
        deleted += database.execute("delete_many", database.number, page)
    return deleted
