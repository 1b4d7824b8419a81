"""Saves and restores the key-value objects in temporary stores, as ``TestCase`` does with tables."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Container, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from django_keyspace._utils.redirects import sandboxes
from django_keyspace.testing.sandbox import Sandbox, is_ours

if TYPE_CHECKING:
    from django_keyspace.backend.conf import Config

Records = dict[bytes, bytes]
"""The records of a database of models, by key. Savepoints share these, so they are never changed in place."""
Savepoint = dict[tuple[str, int], Records]
"""The records of the temporary databases, by location and number."""

_savepoints: list[Savepoint] = []


@contextlib.contextmanager
def savepoint() -> Iterator[Savepoint]:
    """Yield the present objects. During the block, :func:`kept` adds its changes to them."""
    saved = _snapshot()
    _savepoints.append(saved)
    try:
        yield saved
    finally:
        _savepoints[:] = [other for other in _savepoints if other is not saved]


@contextlib.contextmanager
def rolled_back() -> Iterator[None]:
    """Undo a block's changes to objects."""
    with savepoint() as saved:
        try:
            yield
        finally:
            for database, config in _databases().items():
                _write(config, saved.get(database, {}))


@contextlib.contextmanager
def kept() -> Iterator[None]:
    """Exempt a block's changes from the enclosing rollbacks: a test may be the first to request a session's fixture."""
    enclosing = list(_savepoints)
    before = _snapshot() if enclosing else {}
    yield
    for database, after in (_snapshot() if enclosing else {}).items():
        earlier = before.get(database, {})
        if after is not earlier:
            for saved in enclosing:
                saved[database] = records = saved.get(database, {}) | dict(after.items() - earlier.items())
                for key in earlier.keys() - after.keys():
                    records.pop(key, None)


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


def _databases() -> dict[tuple[str, int], Config]:
    if "django_keyspace.kv" not in sys.modules:
        return {}
    return {database: config for sandbox in sandboxes for database, config in list(sandbox.databases.items())}


def _snapshot() -> Savepoint:
    return {database: _read(config) for database, config in _databases().items()}


def _call(config: Config, operation: str, *arguments: object) -> Any:
    from django_keyspace.backend.alias import alias_state_for
    from django_keyspace.operations import MODELS_BASE

    return alias_state_for(config).safe_engine.execute(operation, MODELS_BASE + config.database, *arguments)


def _version(config: Config) -> object:
    """Return a value that changes when an object does. Only this process's writes to a folder are told from cache writes."""
    from django_keyspace.backend.alias import alias_state_for
    from django_keyspace.store import open_store

    revision = alias_state_for(config).safe_engine.execute("status")["revision"]
    if config.is_remote:
        return revision
    store = open_store(config.location)
    return store.model_commits, revision - store.counters.commits


def _read(config: Config) -> Records:
    """Return a database's records: the same dict as last time, if they have not changed."""
    from django_keyspace.operations import AFTER, PAGE_ROWS_MAX

    if not (config.is_remote or os.path.exists(config.location)):
        return {}
    sandbox: Sandbox = next(each for each in sandboxes if each.owns(config.location))
    last_reads = sandbox.last_reads
    database, version = (config.location, config.database), _version(config)
    if database not in last_reads or last_reads[database][0] != version:
        records: Records = {}
        more = True
        while more:
            rows, more = _call(config, "list", b"", next(reversed(records), b""), AFTER, True, PAGE_ROWS_MAX, True)
            records.update(rows)
        last_reads[database] = version, records
    return last_reads[database][1]


def _write(config: Config, wanted: Records) -> None:
    from django_keyspace.operations import PAGE_ROWS_MAX
    from django_keyspace.store.record import payload_of, unpack_header

    def content(record: bytes) -> tuple[object, ...]:
        value_type, flags, _, _, deadline_ms, _ = unpack_header(record)
        return (value_type, flags, payload_of(record)), ("at", deadline_ms) if deadline_ms else None

    present = _read(config)
    if present is wanted:
        return
    added = sorted(present.keys() - wanted)
    for start in range(0, len(added), PAGE_ROWS_MAX):
        _call(config, "delete_many", added[start : start + PAGE_ROWS_MAX])
    for key, record in wanted.items() - present.items():
        if key not in present or content(present[key]) != content(record):  # a restored record has a new revision
            _call(config, "set", key, *content(record), "always")
