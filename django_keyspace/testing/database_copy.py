"""Keeps a copy of a temporary database in memory, and finds out which of its records have changed."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Any

from django_keyspace.operations import AFTER, MODELS_BASE, PAGE_ROWS_MAX
from django_keyspace.store import open_store
from django_keyspace.store.records.tag_records import RESERVED_PREFIX, is_tagged, tag_keys
from django_keyspace.testing.records import Changes, Records, apply_changes, differences
from django_keyspace.testing.saved_values import with_members

if TYPE_CHECKING:
    from django_keyspace.backend.config.options import Config
    from django_keyspace.client.embedded import Engine
    from django_keyspace.store.stores.standalone import Store


class DatabaseCopy:
    """The records of a database, or of its sub-store for models, as :meth:`refresh` has last read them.

    In a folder, that includes expired records, because a test that sets the clock back sees them. A node has its own clock.

    Arguments:
        config: that of an alias which uses the database.
        engine_for: returns the engine that reaches the node of a configuration.
    """

    def __init__(self, config: Config, number: int, engine_for: Callable[[Config], Engine]) -> None:
        self.config = config
        self.number = number
        self.records: Records = {}
        self._engine_for = engine_for
        self._revision: int | None = None
        self._disruptions = 0

    @property
    def is_cache(self) -> bool:
        """Whether the database holds cache records, and not objects."""
        return self.number < MODELS_BASE

    def execute(self, operation: str, *arguments: object) -> Any:
        """Run an operation on the database's store."""
        if self.config.is_remote:
            return self._engine_for(self.config).execute(operation, *arguments)
        return self._store().execute_without_expiry(operation, *arguments)

    def refresh(self) -> Changes | None:
        """Bring the copy up to date, and return the changes that would undo that. None if the database was not written."""
        changes = self._changes_on_node() if self.config.is_remote else self._changes_in_folder()
        if changes is None:
            return None
        former = {key: self.records.get(key) for key in changes}
        apply_changes(self.records, changes)
        return former

    def _store(self) -> Store:
        return open_store(self.config.location, self.config.store)

    def _changes_on_node(self) -> Changes | None:
        revision = self.execute("status")["revision"]
        return None if revision == self._revision else self._compare_all(revision)

    def _changes_in_folder(self) -> Changes | None:
        # A folder is created on first use.
        if not os.path.exists(self.config.location):
            self._revision = None
            return dict.fromkeys(self.records) or None
        store = self._store()
        revision, record_count = store.revision_and_count(self.number)
        written_keys = self._take_written_keys(store, revision)
        if written_keys is not None:
            changes = self._read_keys(store, written_keys)
            # The log lacks evictions, which show only in the number of records.
            if self._count_after(changes) == record_count:
                self._revision = revision
                return changes or None
        store.write_logs.restart(self.number)
        self._disruptions = store.disruptions
        return self._compare_all(revision)

    def _take_written_keys(self, store: Store, revision: int) -> set[bytes] | None:
        """Return the keys that were written after the last refresh and up to a revision; None if the log cannot tell."""
        if self._revision is None:
            return None
        # After a disruption, this may be another file, whose revisions have begun again.
        if store.disruptions != self._disruptions or revision < self._revision:
            return None
        return store.write_logs.take_keys(self.number, range(self._revision + 1, revision + 1))

    def _read_keys(self, store: Store, keys: Collection[bytes]) -> Changes:
        """Return the present records of some keys, and those of their tags, which a write adds without naming them."""
        if not keys:
            return {}
        stored = store.read_without_expiry(self.number, keys)
        tags = {tag for record in stored.values() if record and is_tagged(record) for tag in tag_keys(record)}
        if tags:
            stored |= store.read_without_expiry(self.number, tags)
        return {key: record and with_members(self.execute, self.number, key, record) for key, record in stored.items()}

    def _count_after(self, changes: Changes) -> int:
        growth = sum((record is not None) - (key in self.records) for key, record in changes.items())
        return len(self.records) + growth

    def _compare_all(self, revision: int) -> Changes:
        """Read all records, page by page, and return how they differ from the copy. ``revision`` was read beforehand."""
        forward = True
        with_values = True
        records: Records = {}
        # The records of tags are listed only under their own prefix.
        for prefix in (b"", RESERVED_PREFIX) if self.is_cache else (b"",):
            last_key = b""
            has_more = True
            while has_more:
                arguments = (self.number, prefix, last_key, AFTER, forward, PAGE_ROWS_MAX, with_values)
                rows, has_more = self.execute("list", *arguments)
                for last_key, record in rows:
                    records[last_key] = with_members(self.execute, self.number, last_key, record)
        self._revision = revision
        return differences(self.records, records)
