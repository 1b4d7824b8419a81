"""Keeps the objects of data migrations for as long as the test database exists.

With ``--keepdb`` or ``--reuse-db``, migrations do not run again, but the temporary stores start empty. So their objects are
saved in a table of the test database. The table exists only if a migration has created objects.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any, Final

from django.apps.registry import Apps
from django.db import DEFAULT_DB_ALIAS, models
from django.db.models.signals import pre_migrate

from django_keyspace.testing.rollback import Records, dump_objects, kept, load_objects

TABLE: Final = "keyspace_test_objects"


@contextlib.contextmanager
def keeping_migrated_objects(connection: Any) -> Iterator[None]:
    """Around ``create_test_db``: load the saved objects before the migrations run, and save the objects afterwards."""

    def load(**kwargs: object) -> None:
        pre_migrate.disconnect(load)  # it is sent once per app
        if TABLE in connection.introspection.table_names():
            dump: dict[str, Records] = {}
            for row in _model().objects.using(connection.alias):
                dump.setdefault(row.alias, {})[bytes(row.key)] = bytes(row.record)
            load_objects(dump)

    with kept():
        if connection.alias != DEFAULT_DB_ALIAS:
            yield
            return
        pre_migrate.connect(load)
        try:
            yield
        finally:
            pre_migrate.disconnect(load)
        _save(connection, dump_objects())


def _save(connection: Any, dump: dict[str, Records]) -> None:
    if not dump:
        return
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
