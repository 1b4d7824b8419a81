"""Undoes what receivers have written while a ``TransactionTestCase`` first loaded its fixtures.

Django loads them before each test, and flushes the tables afterwards. But the first load happens in ``setUpClass``, outside
the test's savepoint. Its objects would stay, and every later load would add them again.
"""

import contextlib
from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

from django_keyspace.operations import MODELS_BASE
from django_keyspace.store.records.tag_records import RESERVED_PREFIX
from django_keyspace.testing import rollback
from django_keyspace.testing.migrated_objects import is_schema_key, owner_key
from django_keyspace.testing.records import Changes, Records, differences
from django_keyspace.testing.rollback import Database, Snapshot

_first_loads: dict[type, tuple[Snapshot, Snapshot]] = {}
"""The records before and after the first load, for each running class whose tables were not flushed yet."""


@contextlib.contextmanager
def watching_first_load(cls: Any) -> Iterator[None]:
    """Around a class's tests: note the records before and after its first load."""
    load = cls._pre_setup

    def load_and_note(*args: object) -> None:
        patches.close()
        before = rollback.snapshot()
        load()
        _first_loads[cls] = before, rollback.snapshot()

    with contextlib.ExitStack() as patches:
        patches.enter_context(patch.object(cls, "_pre_setup", load_and_note))
        try:
            yield
        finally:
            _first_loads.pop(cls, None)


@contextlib.contextmanager
def undoing_first_load(cls: Any) -> Iterator[None]:
    """Around a test and its rollback: undo the first load if this test is the one that flushes its rows."""
    if cls not in _first_loads:
        yield
        return
    before, after = _first_loads[cls]
    prepared = rollback.snapshot()
    yield
    if cls._pre_setup_ran_eagerly:  # the test was skipped, so the next one uses the load
        return
    del _first_loads[cls]
    changes = {
        database: _undoing(database, before.get(database, {}), loaded, prepared.get(database, {}))
        for database, loaded in after.items()
    }
    # pytest has a savepoint of its own around this test.
    with rollback.kept():
        rollback.change_records(changes)


def _undoing(database: Database, before: Records, loaded: Records, prepared: Records) -> Changes:
    """Return the changes that undo the load in a database.

    What ``setUpClass`` has rewritten afterwards stays. So do the records of tags and schemas, on which its own may rely.
    """
    _, number = database
    has_objects = number >= MODELS_BASE

    def is_undone(key: bytes, record: bytes) -> bool:
        if is_schema_key(key) if has_objects else key.startswith(RESERVED_PREFIX):
            return False
        owner = owner_key(key, record) if has_objects else key
        return all(prepared.get(checked_key) == loaded.get(checked_key) for checked_key in (key, owner))

    written = {key: record for key, record in loaded.items() - before.items() if is_undone(key, record)}
    replaced = {key: record for key, record in before.items() - loaded.items() if is_undone(key, record)}
    # What the load has written is deleted, unless it has replaced a record, which comes back.
    return differences(written, replaced)
