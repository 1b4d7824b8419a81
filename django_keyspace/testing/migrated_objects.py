"""Keeps the objects of data migrations for as long as the test database exists.

With ``--keepdb`` or ``--reuse-db``, migrations do not run again, but the temporary stores start empty. So their objects are
saved in a table of the test database. The table exists only if a migration has created objects.

A fixture may create objects before the test database exists. Migrations see those, but they are never saved.

A *dump* holds the raw records of models, by alias and key: objects, index entries, counters and schema records. The
table also has a row with its format, unless it is from release 0.3.0.
"""

import contextlib
from collections.abc import Iterator
from typing import Any, Final

from django.apps.registry import Apps
from django.db import DEFAULT_DB_ALIAS, models
from django.db.models.signals import pre_migrate

from django_keyspace.exceptions import ConfigurationError
from django_keyspace.store.records.record import payload_of
from django_keyspace.testing.records import Records
from django_keyspace.testing.rollback import dump_objects, kept, load_objects

TABLE: Final = "keyspace_test_objects"
# How keys begin: see kv/key_layout.py. The other counter is that of fencing tokens.
_COUNTERS: Final = (b"s", b"t")
_SCHEMA: Final = b"m"
_OBJECT: Final = b"r"
_INDEX_ENTRIES: Final = (b"i", b"u")
_FORMAT_ALIAS: Final = ""
_FORMAT_ROW: Final = {_FORMAT_ALIAS: {b"format": b"2"}}
"""A table without this row is from release 0.3.0. It includes the objects of fixtures, so it replaces them, as it did then."""

type Dump = dict[str, Records]


@contextlib.contextmanager
def keeping_migrated_objects(connection: Any) -> Iterator[None]:
    """Around ``create_test_db``: load the saved objects before the migrations run, and save the objects afterwards."""
    saving = _loading_and_saving(connection) if connection.alias == DEFAULT_DB_ALIAS else contextlib.nullcontext()
    with kept(), saving:
        yield


@contextlib.contextmanager
def _loading_and_saving(connection: Any) -> Iterator[None]:
    """Load the table's objects when the block begins to migrate. Afterwards, save those that migrations have made."""
    from_fixtures = dump_objects()
    saved: Dump = {}

    def load(**kwargs: object) -> None:
        pre_migrate.disconnect(load)  # it is sent once per app
        if TABLE in connection.introspection.table_names():
            for row in _table_model().objects.using(connection.alias):
                saved.setdefault(row.alias, {})[bytes(row.key)] = bytes(row.record)
            has_format_row = _FORMAT_ALIAS in saved
            # A table of release 0.3.0 includes the objects of fixtures, so it replaces them.
            load_objects(_merge_dumps(saved, from_fixtures) if has_format_row else saved)

    pre_migrate.connect(load)
    try:
        yield
    finally:
        pre_migrate.disconnect(load)
    if saved and _FORMAT_ALIAS not in saved:  # a table of release 0.3.0 keeps its format
        _save(connection, dump_objects())
        return
    from_migrations = {
        alias: _made_by_migrations(records, from_fixtures.get(alias, {}), saved.get(alias, {}))
        for alias, records in dump_objects().items()
    }
    if saved or any(from_migrations.values()):
        _save(connection, from_migrations | _FORMAT_ROW)


def _made_by_migrations(records: Records, from_fixtures: Records, saved: Records) -> Records:
    """Return the records to save: all but the objects of fixtures and their entries, even if a migration changed them.

    Arguments:
        records: those of one alias, after the migrations.
        from_fixtures: its records before the test database was created.
        saved: its records in the table, from an earlier run.
    """
    fixture_keys = {key for key in from_fixtures.keys() - saved.keys() if key.startswith(_OBJECT)}

    def is_from_migration(key: bytes, record: bytes) -> bool:
        if key.startswith(_COUNTERS):
            # Keep a counter only if it was saved before, or if a migration has moved it.
            return key in saved or record != from_fixtures.get(key)
        return owner_key(key, record) not in fixture_keys

    from_migrations = {key: record for key, record in records.items() if is_from_migration(key, record)}
    if all(map(is_schema_key, from_migrations)):  # schema records alone must not create the table
        return {}
    return from_migrations


def owner_key(key: bytes, record: bytes) -> bytes:
    """Return the key of the object that an index entry belongs to. Any other record of a model belongs to itself."""
    if not key.startswith(_INDEX_ENTRIES):
        return key
    # A key is a letter for its kind, the model's prefix and a null byte, and the rest. The entry's payload is the rest of
    # the object's key.
    model_prefix = key[1 : key.index(b"\0") + 1]
    return _OBJECT + model_prefix + payload_of(record)


def is_schema_key(key: bytes) -> bool:
    """Return whether a record of a model describes its fields or indexes."""
    return key.startswith(_SCHEMA)


def _merge_dumps(saved: Dump, from_fixtures: Dump) -> Dump:
    """Return the saved records of migrations together with those of fixtures. Of two counters, the higher one wins.

    Raises:
        ConfigurationError: two different objects have the same key or unique value.
    """
    # Where both dumps have a key, the saved record wins here. The loop then compares it with the fixture's.
    merged = {alias: from_fixtures.get(alias, {}) | records for alias, records in saved.items()}
    for alias, records in merged.items():
        for key, record in from_fixtures.get(alias, {}).items():
            if key.startswith(_COUNTERS):
                records[key] = max(record, records[key], key=lambda counter: int(payload_of(counter)))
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
    """Create the table anew, with a row for each record of a dump."""
    model = _table_model()
    exists = TABLE in connection.introspection.table_names()
    with connection.schema_editor() as editor:
        if exists:
            editor.delete_model(model)
        editor.create_model(model)
    model.objects.using(connection.alias).bulk_create(
        model(alias=alias, key=key, record=record) for alias, records in dump.items() for key, record in records.items()
    )


def _table_model() -> Any:
    """Return a Django model for the table. It has its own registry, so the site's apps and migrations never see it."""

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
