"""Saves and restores the key-value objects in temporary stores, as ``TestCase`` does with tables.

In a folder, that includes expired objects, because a test that sets the clock back sees them. A node has its own clock.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from django_keyspace._utils.redirects import sandboxes
from django_keyspace.testing.sandbox import Sandbox, is_ours

if TYPE_CHECKING:
    from django_keyspace.backend.config.options import Config
    from django_keyspace.client.embedded import Engine
    from django_keyspace.operations import Call, Expire, Value

Records = dict[bytes, bytes]
"""The records of a database of models, by key. Savepoints share these, so they are never changed in place."""
Database = tuple[str, int]
"""The location and the number of a temporary database."""
Savepoint = dict[Database, Records]
"""The records of the temporary databases."""

# The size of one write. A cluster replicates few large writes much faster than many small ones, but limits a request.
_BLOCK_RECORDS: Final = 2000
_BLOCK_BYTES: Final = 4 * 1024 * 1024
# A site chooses its timeouts for a page's requests, not for copying all objects on a busy machine.
_NODE_TIMEOUT_MS: Final = 120_000

_savepoints: list[Savepoint] = []


@contextlib.contextmanager
def savepoint(among: Iterable[Sandbox]) -> Iterator[Savepoint]:
    """Yield the present objects of some sandboxes. During the block, :func:`kept` adds its changes to them."""
    saved = _snapshot(among)
    _savepoints.append(saved)
    try:
        yield saved
    finally:
        _savepoints[:] = [other for other in _savepoints if other is not saved]


@contextlib.contextmanager
def rolled_back() -> Iterator[None]:
    """Undo a block's changes to objects."""
    with savepoint(_sandboxes_to_roll_back()) as saved:
        try:
            yield
        finally:
            for database, config in _databases(_sandboxes_to_roll_back()).items():
                _write(config, saved.get(database, {}))


@contextlib.contextmanager
def kept() -> Iterator[None]:
    """Exempt a block's changes from the enclosing rollbacks: a test may be the first to request a session's fixture."""
    enclosing = list(_savepoints)
    if not enclosing:
        yield
        return
    earlier = _snapshot(sandboxes)
    yield
    for database, after in _snapshot(sandboxes).items():
        before = earlier.get(database, {})
        if after is not before:
            for saved in enclosing:
                saved[database] = with_changes(saved.get(database, {}), before, after)


def with_changes(records: Records, before: Records, after: Records) -> Records:
    """Return a copy of some records, with the writes and deletions that have turned ``before`` into ``after``."""
    written = dict(after.items() - before.items())
    changed = records | written
    for key in before.keys() - after.keys():
        changed.pop(key, None)
    return changed


def dump_objects() -> dict[str, Records]:
    """Return the objects of each alias that has a temporary store."""
    if "django_keyspace.kv" not in sys.modules:
        return {}
    return {alias: _read(config) for alias, config in temporary_aliases()}


def load_objects(dump: Mapping[str, Records]) -> None:
    """Replace the objects in temporary stores with those of :func:`dump_objects`."""
    for alias, config in temporary_aliases(dump) if dump else ():
        if alias in dump:
            _write(config, dump[alias])


def temporary_aliases(named: Container[str] = ()) -> Iterator[tuple[str, Config]]:
    """Yield the aliases that have a temporary store. Imports a site's own backend only for the named aliases."""
    from django.conf import settings
    from django.core.exceptions import ImproperlyConfigured

    from django_keyspace.backend.aliases import alias_config
    from django_keyspace.exceptions import ConfigurationError

    for alias, entry in settings.CACHES.items():
        if alias in named or is_ours(entry):
            try:
                config = alias_config(alias)
            except (ConfigurationError, ImproperlyConfigured, ImportError):
                continue  # the system checks report it
            if sandboxes and sandboxes[-1].owns(config.location):
                yield alias, config


def setup_engine(config: Config) -> Engine:
    """Return the engine that prepares a temporary store for a test. It waits long for a node, and hides no error."""
    from django_keyspace.backend.alias_state import alias_state_for

    if config.is_remote:
        config = replace(config, timeout_ms=_NODE_TIMEOUT_MS, leader_timeout_ms=None)
    return alias_state_for(config).safe_engine


def _sandboxes_to_roll_back() -> list[Sandbox]:
    return [sandbox for sandbox in sandboxes if sandbox.needs_rollback]


def _databases(among: Iterable[Sandbox]) -> dict[Database, Config]:
    found: dict[Database, Config] = {}
    if "django_keyspace.kv" in sys.modules:  # otherwise there are no models
        for sandbox in among:
            found.update(sandbox.databases)
    return found


def _snapshot(among: Iterable[Sandbox]) -> Savepoint:
    return {database: _read(config) for database, config in _databases(among).items()}


def _call(config: Config, operation: str, *arguments: object) -> Any:
    from django_keyspace.store import open_store

    if config.is_remote:
        return setup_engine(config).execute(operation, *arguments)
    return open_store(config.location, config.store).execute_without_expiry(operation, *arguments)


def _version(config: Config) -> object:
    """Return a value that changes when an object does. Only this process's writes to a folder are told from cache writes."""
    from django_keyspace.store import open_store

    revision = setup_engine(config).execute("status")["revision"]
    if config.is_remote:
        return revision
    store = open_store(config.location)
    commits_of_other_processes = revision - store.counters.commits
    return store.model_commits, commits_of_other_processes


def _read(config: Config) -> Records:
    """Return a database's records: the same dict as last time, if they have not changed."""
    if not (config.is_remote or os.path.exists(config.location)):
        return {}
    sandbox: Sandbox = next(each for each in sandboxes if each.owns(config.location))
    database = (config.location, config.database)
    version = _version(config)
    last_version, records = sandbox.last_reads.get(database, (None, {}))
    if version != last_version:
        records = _list_records(config)
        sandbox.last_reads[database] = version, records
    return records


def _list_records(config: Config) -> Records:
    from django_keyspace.operations import AFTER, MODELS_BASE, PAGE_ROWS_MAX

    database = MODELS_BASE + config.database
    prefix = b""
    forward = True
    with_values = True
    records: Records = {}
    more = True
    while more:
        last_key = next(reversed(records), b"")
        rows, more = _call(config, "list", database, prefix, last_key, AFTER, forward, PAGE_ROWS_MAX, with_values)
        records.update(rows)
    return records


def _write(config: Config, wanted: Records) -> None:
    """Make a database hold exactly these records."""
    from django_keyspace.operations import MODELS_BASE

    present = _read(config)
    if present is wanted:
        return
    database = MODELS_BASE + config.database
    keys_to_delete = sorted(present.keys() - wanted)
    for start in range(0, len(keys_to_delete), _BLOCK_RECORDS):
        _call(config, "delete_many", database, keys_to_delete[start : start + _BLOCK_RECORDS])
    for block in _blocks(_records_to_restore(present, wanted)):
        calls: list[Call] = [("set", database, key, *_content(record), "always") for key, record in block.items()]
        _call(config, "atomic", [], calls)


def _records_to_restore(present: Records, wanted: Records) -> Records:
    found: Records = {}
    for key, record in sorted(wanted.items() - present.items()):
        # A record that an earlier rollback has restored differs only in its revision.
        if key not in present or _content(present[key]) != _content(record):
            found[key] = record
    return found


def _content(record: bytes) -> tuple[Value, Expire]:
    """Return the arguments with which ``set`` stores a record again."""
    from django_keyspace.store.records.record import payload_of, unpack_header

    value_type, flags, _, _, deadline_ms, _ = unpack_header(record)
    value = (value_type, flags, payload_of(record))
    expire = ("at", deadline_ms) if deadline_ms else None
    return value, expire


def _blocks(records: Records) -> Iterator[Records]:
    """Split records into blocks that fit into one write. A very large record gets its own."""
    block: Records = {}
    block_bytes = 0
    for key, record in records.items():
        size_bytes = len(key) + len(record)
        is_full = len(block) == _BLOCK_RECORDS or block_bytes + size_bytes > _BLOCK_BYTES
        if block and is_full:
            yield block
            block = {}
            block_bytes = 0
        block[key] = record
        block_bytes += size_bytes
    if block:
        yield block
