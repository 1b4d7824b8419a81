"""Rolls key-value objects back after each test and each test class, as ``TestCase`` does with tables."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator
from typing import Any
from unittest import mock

from django.conf import settings
from django.test import SimpleTestCase

from django_keyspace.aliases import keyspace_aliases, keyspace_cache
from django_keyspace.operations import AFTER, MODELS_BASE, PAGE_ROWS_MAX
from django_keyspace.store.record import payload_of, unpack_header


@contextlib.contextmanager
def rolling_back_objects() -> Iterator[None]:
    """Make Django's test cases restore the objects in the present aliases, which must be isolated ones."""
    entries = [settings.CACHES[alias] for alias in keyspace_aliases()]
    run, set_up_class = SimpleTestCase.run, vars(SimpleTestCase)["setUpClass"].__func__

    def run_and_restore(test: SimpleTestCase, result: Any = None) -> Any:
        with _restoring(entries):
            return run(test, result)

    def remember_and_set_up(cls: type[SimpleTestCase]) -> None:
        cls.enterClassContext(_restoring(entries))
        set_up_class(cls)

    with mock.patch.multiple(SimpleTestCase, run=run_and_restore, setUpClass=classmethod(remember_and_set_up)):
        yield


@contextlib.contextmanager
def _restoring(entries: Collection[object]) -> Iterator[None]:
    # A test that overrides CACHES may name a store that is not a temporary one.
    before = {alias: _records(alias) for alias, entry in settings.CACHES.items() if entry in entries}
    try:
        yield
    finally:
        for alias, records in before.items():
            if settings.CACHES.get(alias) in entries:
                _restore(alias, records)


def _call(alias: str, operation: str, *arguments: object) -> Any:
    runtime = keyspace_cache(alias)._runtime
    return runtime.safe_engine.execute(operation, MODELS_BASE + runtime.config.database, *arguments)


def _records(alias: str) -> dict[bytes, bytes]:
    records: dict[bytes, bytes] = {}
    more = True
    while more:
        rows, more = _call(alias, "list", b"", next(reversed(records), b""), AFTER, True, PAGE_ROWS_MAX, True)
        records.update(rows)
    return records


def _restore(alias: str, wanted: dict[bytes, bytes]) -> None:
    present = _records(alias)
    added = sorted(present.keys() - wanted)
    for start in range(0, len(added), PAGE_ROWS_MAX):
        _call(alias, "delete_many", added[start : start + PAGE_ROWS_MAX])
    for key, record in wanted.items() - present.items():
        tag, flags, _, _, deadline_ms, _ = unpack_header(record)
        _call(
            alias, "set", key, (tag, flags, payload_of(record)), ("at", deadline_ms) if deadline_ms else None, "always"
        )
