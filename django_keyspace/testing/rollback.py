"""Saves and restores the key-value objects in temporary stores, as ``TestCase`` does with tables."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from django_keyspace.redirects import sandboxes

if TYPE_CHECKING:
    from django_keyspace.conf import Config

Records = dict[bytes, bytes]
"""The records of a database of models, by key."""
Savepoint = dict[tuple[str, int], Records]
"""The records of the temporary databases, by location and number."""

_savepoints: list[Savepoint] = []


@contextlib.contextmanager
def rolled_back() -> Iterator[None]:
    """Undo a block's changes to objects."""
    saved = _snapshot()
    _savepoints.append(saved)
    try:
        yield
    finally:
        _savepoints[:] = [other for other in _savepoints if other is not saved]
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
        for saved in enclosing:
            records = saved.setdefault(database, {})
            records.update(after.items() - earlier.items())
            for key in earlier.keys() - after.keys():
                records.pop(key, None)


def dump_objects() -> dict[str, Records]:
    """Return the objects of each alias that has a temporary store."""
    return {alias: records for alias, config in _temporary_aliases() if (records := _read(config))}


def load_objects(dump: Mapping[str, Records]) -> None:
    """Replace the objects in temporary stores with those of :func:`dump_objects`."""
    for alias, config in _temporary_aliases() if dump else ():
        if alias in dump:
            _write(config, dump[alias])


def _temporary_aliases() -> Iterator[tuple[str, Config]]:
    if "django_keyspace.kv" not in sys.modules:
        return
    from django_keyspace.aliases import valid_configs

    for alias, config in valid_configs().items():
        if sandboxes and sandboxes[-1].owns(config.location):
            yield alias, config


def _databases() -> dict[tuple[str, int], Config]:
    if "django_keyspace.kv" not in sys.modules:
        return {}
    return {database: config for sandbox in sandboxes for database, config in list(sandbox.databases.items())}


def _snapshot() -> Savepoint:
    return {database: _read(config) for database, config in _databases().items()}


def _call(config: Config, operation: str, *arguments: object) -> Any:
    from django_keyspace.backend.alias import runtime_for
    from django_keyspace.operations import MODELS_BASE

    return runtime_for(config).safe_engine.execute(operation, MODELS_BASE + config.database, *arguments)


def _read(config: Config) -> Records:
    from django_keyspace.operations import AFTER, PAGE_ROWS_MAX

    records: Records = {}
    more = config.is_remote or os.path.exists(config.location)
    while more:
        rows, more = _call(config, "list", b"", next(reversed(records), b""), AFTER, True, PAGE_ROWS_MAX, True)
        records.update(rows)
    return records


def _write(config: Config, wanted: Records) -> None:
    from django_keyspace.operations import PAGE_ROWS_MAX
    from django_keyspace.store.record import payload_of, unpack_header

    def content(record: bytes) -> tuple[object, ...]:
        tag, flags, _, _, deadline_ms, _ = unpack_header(record)
        return (tag, flags, payload_of(record)), ("at", deadline_ms) if deadline_ms else None

    present = _read(config)
    added = sorted(present.keys() - wanted)
    for start in range(0, len(added), PAGE_ROWS_MAX):
        _call(config, "delete_many", added[start : start + PAGE_ROWS_MAX])
    for key, record in wanted.items() - present.items():
        if key not in present or content(present[key]) != content(record):  # a restored record has a new revision
            _call(config, "set", key, *content(record), "always")
