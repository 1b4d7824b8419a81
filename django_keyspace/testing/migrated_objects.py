"""Keeps the objects of data migrations for as long as the test database exists.

With ``--keepdb`` or ``--reuse-db``, migrations do not run again, but the temporary stores start empty. So their objects are
saved in a table of the test database. The table exists only if a migration has created objects.

A fixture may create objects before the test database exists. Migrations see those, but they are never saved.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any, Final

from django.apps.registry import Apps
from django.db import DEFAULT_DB_ALIAS, models
from django.db.models.signals import pre_migrate

from django_keyspace.exceptions import ConfigurationError
from django_keyspace.store.records.record import payload_of
from django_keyspace.testing.rollback import Records, dump_objects, kept, load_objects

TABLE: Final = "keyspace_test_objects"
# How keys begin: see kv/persistence/key_layout.py. The other counter is that of fencing tokens.
_COUNTERS: Final = (b"s", b"t")
_SCHEMA: Final = b"m"
_OBJECT: Final = b"r"
_INDEX_ENTRIES: Final = (b"i", b"u")
_MARK_ALIAS: Final = ""
_MARK: Final = {_MARK_ALIAS: {b"format": b"2"}}
"""A table without this row is from release 0.3.0. It includes the objects of fixtures, so it replaces them, as it did then."""

Dump = dict[str, Records]


@contextlib.contextmanager
def keeping_migrated_objects(connection: Any) -> Iterator[None]:
    """Around ``create_test_db``: load the saved objects before the migrations run, and save the objects afterwards."""
    saving = _saving(connection) if connection.alias == DEFAULT_DB_ALIAS else contextlib.nullcontext()
    with kept(), saving:
        yield


@contextlib.contextmanager
def _saving(connection: Any) -> Iterator[None]:
    earlier = dump_objects()
    saved: Dump = {}

    def load(**kwargs: object) -> None:
        pre_migrate.disconnect(load)  # it is sent once per app
        if TABLE in connection.introspection.table_names():
            for row in _model().objects.using(connection.alias):
                saved.setdefault(row.alias, {})[bytes(row.key)] = bytes(row.record)
            has_mark = _MARK_ALIAS in saved
            load_objects(_merged(saved, earlier) if has_mark else saved)

    pre_migrate.connect(load)
    try:
        yield
    finally:
        pre_migrate.disconnect(load)
    if saved and _MARK_ALIAS not in saved:  # a table of release 0.3.0 keeps its format
        _save(connection, dump_objects())
        return
    made = {
        alias: _made_by_migrations(records, earlier.get(alias, {}), saved.get(alias, {}))
        for alias, records in dump_objects().items()
    }
    if saved or any(made.values()):
        _save(connection, made | _MARK)


def _made_by_migrations(records: Records, earlier: Records, saved: Records) -> Records:
    """Leave out the earlier objects and their index entries, even if a migration has changed them."""
    fixture_keys = {key for key in earlier.keys() - saved.keys() if key.startswith(_OBJECT)}

    def is_made(key: bytes, record: bytes) -> bool:
        if key.startswith(_COUNTERS):
            # Keep a counter only if it was saved before, or if a migration has moved it.
            return key in saved or record != earlier.get(key)
        if key.startswith(_INDEX_ENTRIES):
            # An entry goes with its object, whose key values are the entry's payload.
            model_prefix = key[1 : key.index(b"\0") + 1]
            key = _OBJECT + model_prefix + payload_of(record)
        return key not in fixture_keys

    made = {key: record for key, record in records.items() if is_made(key, record)}
    if all(key.startswith(_SCHEMA) for key in made):  # schema records alone must not create the table
        return {}
    return made


def _merged(migrated: Dump, earlier: Dump) -> Dump:
    """Add the earlier records to those of migrations. Raises ConfigurationError if two objects have one key."""
    merged = {alias: earlier.get(alias, {}) | records for alias, records in migrated.items()}
    for alias, records in merged.items():
        for key, record in earlier.get(alias, {}).items():
            if key.startswith(_COUNTERS):
                records[key] = max(record, records[key], key=lambda each: int(payload_of(each)))
            elif key.startswith(_SCHEMA):
                continue  # the one of the migrations stays
            elif payload_of(record) != payload_of(records[key]):
                label = key[1:].partition(b"\0")[0].decode(errors="replace")
                raise ConfigurationError(
                    f"An object of {label} that was created before the test database has the same key or unique value as "
                    "one from a migration. Let its fixture request django_db_setup, and run once with --create-db."
                )
    return merged


def _save(connection: Any, dump: Dump) -> None:
    model = _model()
    exists = TABLE in connection.introspection.table_names()
    with connection.schema_editor() as editor:
        if exists:
            editor.delete_model(model)
        editor.create_model(model)
    model.objects.using(connection.alias).bulk_create(
        model(alias=alias, key=key, record=record) for alias, records in dump.items() for key, record in records.items()
    )


def _model() -> Any:
    class SavedRecord(models.Model):
        id = models.BigAutoField(primary_key=True)
        alias = models.TextField()
        key = models.BinaryField()
        record = models.BinaryField()

        class Meta:
            apps = Apps()
            app_label = "django_keyspace"
            db_table = TABLE

    return SavedRecord
