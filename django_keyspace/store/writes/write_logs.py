"""Notes which keys each commit of this process may have changed, so that the rollback of a test reads only those."""

from collections.abc import Sequence
from typing import Final

from django_keyspace.operations import Call
from django_keyspace.store.writes.changed_keys import Change, changes_of

_COMMITS_MAX: Final = 10_000
"""Limits a log that is no longer read, as under ``manage.py testserver``."""


class WriteLogs(dict[int, dict[int, list[Change]]]):
    """For each database that has a reader, the changes of each commit by its revision. It is empty outside tests.

    A commit that is missing may have changed anything. It may be that of another process or of the upkeep, or one
    that its thread has not noted yet. The logs also lack what a write does besides its call: it may evict records,
    delete expired ones, and add those of tags.
    """

    def note(self, revision: int, calls: Sequence[Call]) -> None:
        """Note the calls of a transaction that has been committed."""
        changes = [change for call in calls for change in changes_of(call)]
        for log in list(self.values()):
            if len(log) >= _COMMITS_MAX:
                log.clear()
            log[revision] = changes

    def restart(self, database: int) -> None:
        """Begin a database's log, or empty it."""
        self[database] = {}

    def take_keys(self, database: int, revisions: range) -> set[bytes] | None:
        """Remove some commits from a database's log, and return the keys that they name. None if they are not all known."""
        log = self.get(database, {})
        keys: set[bytes] = set()
        for revision in revisions:
            changes = log.pop(revision, None)
            if changes is None:
                return None
            for changed_database, named_keys, prefix in changes:
                if changed_database != database:
                    continue
                if prefix is not None:
                    return None
                keys.update(named_keys)
        return keys
