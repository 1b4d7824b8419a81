"""Copies the readable non-evictable records of a refused or damaged store into a new one.

The file's *catalogue* has the root of each database's B-tree. A *gap* is a range of keys whose part of a tree could not be read.
Records in gaps are searched for in all pages of the file, and are called *unlinked*. A page does not name its database, so a
record may be *unattributed*: intact, but left out because it may belong to another key or database.

A file is *synced* if it is known to hold one whole commit, because the store was clean or has a checkpoint. Otherwise a power
cut may have left *stale* pages of earlier commits, or *torn* pages with sectors of different commits.
"""

import contextlib
import math
import os
import re
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

import lmdb

from django_keyspace._platform import sync_folder
from django_keyspace._utils.checksum import crc32
from django_keyspace._utils.volumes import folder_content
from django_keyspace.exceptions import ConfigurationError, DamagedStore, StorageError
from django_keyspace.operations import DATABASES_DEFAULT, MODELS_BASE
from django_keyspace.store import clock
from django_keyspace.store.collections.salvage import SalvagedCollections
from django_keyspace.store.environment.environment import Environment
from django_keyspace.store.errors import advice, explain
from django_keyspace.store.files.folder import DATA_FILE, STATE_FILE, Folder
from django_keyspace.store.files.open_elsewhere import is_present
from django_keyspace.store.options import Counters, StoreOptions
from django_keyspace.store.records.record import FLAGS_AT, HEADER_BYTES, Flag, ValueType, revision_of, unpack_header
from django_keyspace.store.repair.damaged_file import (
    ALL_KEYS,
    DamagedFile,
    KeyRange,
    entries_of,
    kept_counts,
    pages_tree,
    record_trees,
)
from django_keyspace.store.repair.startup import open_environment
from django_keyspace.store.tables.pages import is_page_row
from django_keyspace.store.tables.sequences import skip_blocks
from django_keyspace.store.tables.write_transaction import WriteContext
from django_keyspace.store.writes.key_limit import STORED_KEY_BYTES_MAX

_MODEL_KEY: Final = re.compile(rb"[a-z][^\0]+\0").match
_TYPES: Final = frozenset(ValueType)
_GUESS_ADVICE: Final = (
    "Nothing was saved. Restore a backup, or add --guess-databases, which may give one alias another's records."
)
_COMMIT_BYTES: Final = 16 * 2**20
_SKIPPED_BLOCKS: Final = 1000
"""Each model skips this many blocks of automatic ids, so that ids which lost writes have issued are not reused."""
_MAP_FACTOR: Final = 3
"""The map of the new store is at least this many times as large as the old data file."""

type SalvagedRecord = tuple[int, bytes, bytes]
"""Database, key and record."""


@dataclass(slots=True)
class Report:
    """The result of a salvage.

    Attributes:
        records, model_records: how many the new store has. Index entries count as records of models.
        unlinked: how many of them were unreachable from the trees. These may be outdated or deleted records.
        evictable: records that were left out, because they may have been invalidated.
        unattributed: about how many were left out because they may belong to another key or database.
        unreadable: about how many other records are lost, of any kind.
        database_unknown: some were left out only because several databases have non-evictable records.
        database_assumed: the file's list of databases is lost, so all records were put into database 0.
        exact: the new store has all non-evictable records of a state that really existed.
        from_checkpoint: that state is the last checkpoint, so later writes are missing.
        lacks_writes: some of those later writes had returned, since they had the durability ``interval``.
    """

    records: int = 0
    model_records: int = 0
    unlinked: int = 0
    evictable: int = 0
    unattributed: int = 0
    unreadable: int = 0
    database_unknown: bool = False
    database_assumed: bool = False
    exact: bool = False
    from_checkpoint: bool = False
    lacks_writes: bool = False


def salvage(source: str, target: str, *, guesses_databases: bool = False, only_database_0: bool = True) -> Report:
    """Create a new store from the readable records of another one, which is not changed.

    Arguments:
        source: the folder of a store that no process has open.
        target: a folder that is missing or empty.
        guesses_databases: trust damaged trees, although they may lead to the records of another database.
        only_database_0: the site uses no other database, so a file whose list of databases is lost needs no guess.
    Raises:
        ConfigurationError, StorageError: no store was made.
    """
    old = Folder(os.path.abspath(source))
    target = os.path.realpath(target)
    # The store is built in a temporary folder, inside the target if that exists, and moved into place when it is complete.
    partial_name = f"partial-{os.getpid()}"
    new = Folder(os.path.join(target, partial_name) if os.path.isdir(target) else f"{target}.{partial_name}")
    try:
        _check_folders(old, target)
        checkpoint = None
        is_synced = False
        with contextlib.suppress(DamagedStore):  # the state file is unreadable
            if old.refresh().clean:
                is_synced = not old.lacks_state() and not old.has_failed_sync()
            checkpoint = old.trusted_checkpoint(limit_s=math.inf)
        with DamagedFile(old.file(DATA_FILE), checkpoint.roots if checkpoint else None) as file:
            map_bytes = _MAP_FACTOR * os.path.getsize(old.file(DATA_FILE))
            salvager = _Salvage(file, is_synced or checkpoint is not None, guesses_databases)
            if old.lacks_state() and file.transaction <= 1:  # a compact copy, in which no page was ever reused
                file.may_be_stale = False
            report = salvager.copy_into(new, map_bytes)
        is_empty = not (report.records or report.model_records)
        # Refuse a result that may have mixed up databases, or that is empty only because they could not be told apart.
        if report.database_assumed and not (is_empty or only_database_0 or guesses_databases):
            raise ConfigurationError(
                f"{old.path} has lost its list of databases, and this site uses others than 0. {_GUESS_ADVICE}"
            )
        if report.database_unknown and is_empty:
            raise ConfigurationError(
                f"{old.path} is too damaged to tell the records of its databases apart. {_GUESS_ADVICE}"
            )
        report.from_checkpoint = checkpoint is not None
        report.lacks_writes = report.from_checkpoint and old.has_unsynced_writes()
        _move_store(new, target)
    except lmdb.Error as error:
        raise explain(error, new.path) from error
    except StorageError:  # LockTimeout is also an OSError, and must not be wrapped below
        raise
    except OSError as error:
        raise StorageError(f"{source} could not be salvaged into {target}: {error}. {advice(error.errno)}") from error
    finally:
        shutil.rmtree(new.path, ignore_errors=True)
    return report


def _move_store(new: Folder, target: str) -> None:
    """Put the finished store in its place. An existing folder may be a mount point, which cannot be replaced."""
    if os.path.dirname(new.path) == target:
        for name in (STATE_FILE, DATA_FILE):  # with a state file and no data, the folder refuses to open
            os.rename(new.file(name), os.path.join(target, name))
            sync_folder(target)
    else:
        os.rename(new.path, target)
        sync_folder(os.path.dirname(target))


def _check_folders(old: Folder, target: str) -> None:
    if not os.path.isfile(old.file(DATA_FILE)):
        raise ConfigurationError(f"{old.path} has no {DATA_FILE} to salvage. Check the path, or restore a backup.")
    if is_present(old.path):
        raise ConfigurationError(f"{old.path} is in use. Stop the processes that have it open first.")
    if os.path.exists(target) and (not os.path.isdir(target) or folder_content(target)):
        raise ConfigurationError(f"{target} is not an empty folder. Name a folder that does not exist yet.")


class _Salvage:
    """Walks the trees of a file, then scans all its pages for the keys that are no longer reachable."""

    def __init__(self, file: DamagedFile, is_synced: bool, guesses_databases: bool) -> None:
        """Read the catalogue, and decide how far the file can be trusted.

        Arguments:
            is_synced: whether the folder's state says that the file holds one whole commit.
            guesses_databases: trust the trees even if they may lead to the records of another database.
        """
        self._file = file
        self._guesses_databases = guesses_databases
        catalogue, is_catalogue_current = file.catalogue()
        self._is_synced = is_synced and is_catalogue_current
        self._trees = record_trees(catalogue)
        file.may_be_stale = not self._is_synced
        file.may_be_torn = file.may_be_stale and file.has_torn_leaf(_is_intact)
        self._gaps: dict[int, list[KeyRange]] = {number: [] for number in self._trees}
        self._report = Report(database_assumed=not self._trees and not is_catalogue_current)
        if self._report.database_assumed:
            # The list of databases is lost. Search the whole file, and assume that it had only database 0 and its models.
            self._gaps = {0: [ALL_KEYS], MODELS_BASE: [ALL_KEYS]}
        # Find the databases that can have non-evictable records. In an unsynced file, any version of the catalogue may
        # name them. If none does, all databases can.
        catalogues = [catalogue] if self._is_synced else [catalogue, *file.catalogues()]
        self._non_evictable_databases = {number for version in catalogues for number in kept_counts(version)} or set(
            self._gaps
        )
        self._pages_tree = pages_tree(catalogue)
        self._collections = SalvagedCollections()

    def copy_into(self, folder: Folder, map_bytes: int) -> Report:
        """Create the new store in ``folder``, with a map of at least ``map_bytes``, and return the report."""
        report = self._report
        # Enough databases for every tree. The models of database n are in database MODELS_BASE + n.
        databases = max([DATABASES_DEFAULT, *(number % MODELS_BASE + 1 for number in self._trees)])
        folder.create()
        options = StoreOptions("commit", databases)
        with contextlib.closing(open_environment(folder, options, Counters())) as environment:
            environment.lmdb.set_mapsize(max(map_bytes, environment.lmdb.info()["map_size"]))
            reachable_count = self._store_records(environment, self._reachable_records())
            if any(self._gaps.values()):
                report.unlinked = self._store_records(environment, self._unreachable_records())
            incomplete_collections = self._copy_pages(environment) if self._collections else 0
            with environment.begin(write=True) as txn:
                # Lost writes may have issued revisions and automatic ids. Continue beyond them.
                revision = clock.revision_floor()
                skip_blocks(WriteContext(txn, environment, 0, revision), _SKIPPED_BLOCKS)
                environment.write_meta(txn, environment.read_meta(txn)._replace(revision=revision))
                report.records = sum(environment.kept_records(txn, number) for number in range(databases))
                # A doubtful key counts only if no other copy of it was saved.
                report.unattributed = sum(
                    all(txn.get(key, None, environment.databases[number]) is None for number in self._gaps)
                    for key in self._file.unattributed
                    if _is_key(key)
                )
        saved_count = reachable_count + report.unlinked - incomplete_collections
        # Some unlinked records may have been incomplete collections, which were deleted again.
        report.unlinked = min(report.unlinked, saved_count)
        if saved_count:
            folder.mark_keeps_records()
        report.model_records = saved_count - report.records
        self._estimate_losses(saved_count, map_bytes)
        report.exact = self._is_synced and not any(self._gaps.values()) and not incomplete_collections
        return report

    def _estimate_losses(self, saved_count: int, map_bytes: int) -> None:
        """Complete the report's ``unattributed`` and ``unreadable``, from the number of rows that each tree should have."""
        report = self._report
        # A torn catalogue can claim more rows than the map could hold.
        tree_sizes = [count for count in map(entries_of, self._trees.values()) if count < map_bytes // HEADER_BYTES]
        lost_count = max(sum(tree_sizes) - saved_count - report.evictable, 0)
        if tree_sizes and len(tree_sizes) == len(self._trees):  # stale pages also hold keys that were deleted
            report.unattributed = min(report.unattributed, lost_count)
        report.unreadable = max(lost_count - report.unattributed, 0)

    def _reachable_records(self) -> Iterator[SalvagedRecord]:
        """Yield the database, key and record of each intact non-evictable record that the trees lead to.

        In an unsynced file, a tree may lead to a stale page of another database. A record is then yielded only if no
        other database can hold its key, or if the trees are trusted and this database can hold it.

        This also fills ``_gaps`` with the key ranges that could not be read, for :meth:`_unreachable_records` to
        search.
        """
        trusts_trees = self._is_synced or self._guesses_databases or self._file.is_of_one_commit(self._trees.values())
        for database, tree in self._trees.items():
            gaps = self._gaps[database]
            row_count = 0
            for key, record in self._file.rows(tree, gaps):
                if record is None or not _is_intact(key, record):
                    # A gap of just this key, since the scan may find an intact copy.
                    gaps.append((key, key + b"\0"))
                elif record[FLAGS_AT] & Flag.EVICTABLE:
                    self._report.evictable += 1
                elif (
                    self._is_synced
                    or self._candidate_databases(key) == [database]
                    or (trusts_trees and self._may_hold(database, key))
                ):
                    yield database, key, record
                else:  # the tree may have led to a stale page of another database
                    self._file.unattributed.add(key)
                    self._report.database_unknown |= len(self._candidate_databases(key)) > 1
                row_count += 1
            # With gaps, the damage may go further if the file is unsynced. Without any, a wrong number of rows reveals
            # damage.
            gaps_may_miss_damage = not self._is_synced if gaps else row_count != entries_of(tree)
            if gaps_may_miss_damage:
                gaps[:] = [ALL_KEYS]  # the tree may point to stale pages

    def _may_hold(self, database: int, key: bytes) -> bool:
        """Return whether a database has non-evictable records, and the key has a form that it can hold."""
        return database in self._non_evictable_databases and (database < MODELS_BASE or bool(_MODEL_KEY(key)))

    def _candidate_databases(self, key: bytes) -> list[int]:
        """Return the databases to which a non-evictable record may belong. A page does not name its database."""
        return [number for number in self._non_evictable_databases if (number >= MODELS_BASE) == bool(_MODEL_KEY(key))]

    def _is_in_gap(self, database: int, key: bytes) -> bool:
        """Return whether a key belongs to a part of a database's tree that could not be read."""
        return any(low <= key < high for low, high in self._gaps.get(database, ()))

    def _unreachable_records(self) -> Iterator[SalvagedRecord]:
        """Scan all leaf pages, and yield the intact non-evictable records whose keys fall into a gap, with their database.

        :meth:`_reachable_records` must have run, since it finds the gaps. A key may be yielded in several versions.
        """
        for rows in self._file.scan(skips_free=self._is_synced):
            for key, record in rows:
                if record is None or not _is_intact(key, record):
                    continue
                if record[FLAGS_AT] & Flag.EVICTABLE:
                    continue
                candidates = self._candidate_databases(key)
                databases_with_gap = [number for number in candidates if self._is_in_gap(number, key)]
                # A page does not name its database, so the record goes to the one candidate that has lost this range of
                # keys. In an unsynced file, the page may be a stale one of any candidate, so there must be no other
                # candidate at all.
                if len(databases_with_gap) == 1 and (self._is_synced or len(candidates) == 1):
                    yield databases_with_gap[0], key, record
                elif databases_with_gap:
                    # The record may be a lost one, but its database is uncertain.
                    self._file.unattributed.add(key)

    def _store_records(self, environment: Environment, records: Iterator[SalvagedRecord]) -> int:
        """Store records with their original revisions, and return the number of new keys.

        Of several versions of a key, the one with the highest revision wins. The loop commits after each ``_COMMIT_BYTES``, and
        continues with the same iterator in a new transaction.
        """
        added = 0
        has_more = True
        while has_more:
            with environment.begin(write=True) as txn:
                context = WriteContext(txn, environment, 0, 0)
                has_more = False
                for database, key, record in records:
                    # put() gives the record the context's revision.
                    value_type, flags, _, context.revision, deadline_ms, _ = unpack_header(record)
                    stored, _ = context.find(database, key)
                    if stored is None or revision_of(stored)[0] < context.revision:
                        context.put(database, key, value_type, flags, record[HEADER_BYTES:], deadline_ms, stored)
                        self._collections.add_record(database, key, record)
                    if has_more := context.written_bytes > _COMMIT_BYTES:
                        break
                # context.kept has the change in the number of non-evictable records of each database.
                environment.change_kept_records(txn, context.kept)
                added += sum(context.kept.values())
        return added

    def _copy_pages(self, environment: Environment) -> int:
        """Copy the pages of the large collections whose records were stored, in commits of about ``_COMMIT_BYTES``.

        Returns how many collections were incomplete. Their records are deleted again.
        """
        rows = self._file.rows(self._pages_tree, []) if entries_of(self._pages_tree) else ()
        pages = self._collections.intact_pages(rows)
        has_more = True
        while has_more:
            with environment.begin(write=True) as txn:
                written_bytes = 0
                has_more = False
                for row_key, data in pages:
                    # Pages share the table of the deadline index.
                    txn.put(row_key, data, db=environment.deadlines)
                    written_bytes += len(data)
                    if written_bytes > _COMMIT_BYTES:
                        has_more = True
                        break
        with environment.begin(write=True) as txn:
            context = WriteContext(txn, environment, 0, 0)
            incomplete = self._collections.keep_complete(context)
            environment.change_kept_records(txn, context.kept)
        return incomplete


def _is_key(key: bytes) -> bool:
    """Return whether a row may be a record. A piece of a cached value is none, whatever its bytes look like."""
    return 0 < len(key) <= STORED_KEY_BYTES_MAX and not is_page_row(key)


def _is_intact(key: bytes, record: bytes) -> bool:
    if not _is_key(key) or len(record) < HEADER_BYTES:
        return False
    value_type, _, checksum, revision, _, _ = unpack_header(record)
    is_plausible = value_type in _TYPES and 0 < revision < 2**53  # any bytes of the file may be passed as a record
    return is_plausible and checksum == crc32(record[HEADER_BYTES:])
