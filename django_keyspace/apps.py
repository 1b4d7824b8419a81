"""The Django app: registers system checks and the hooks that isolate tests. It opens nothing."""

import sys
from typing import Any

from django.apps import AppConfig
from django.db.models.signals import post_migrate, pre_migrate


class KeyspaceConfig(AppConfig):
    """``INSTALLED_APPS = [..., "django_keyspace"]``: for the system checks and management commands."""

    name = "django_keyspace"
    verbose_name = "Keyspace"

    def ready(self) -> None:
        """Register the system checks, the hooks for tests and ``migrate``, and the models of the task backend if it is used."""
        from django_keyspace.checks import tags  # noqa: F401 - the package registers the other checks
        from django_keyspace.task_entries import tasks_alias
        from django_keyspace.testing import hooks

        hooks.install()
        post_migrate.connect(_create_pairing_table, sender=self)
        pre_migrate.connect(_protect_inherited_records, sender=self)  # each flush would send post_migrate too
        if tasks_alias() is not None:
            from django_keyspace.task_backend import models  # noqa: F401


def _create_pairing_table(using: str, **kwargs: object) -> None:
    from django_keyspace.management.pairing_table import create_pairing_table

    create_pairing_table(using)


def _protect_inherited_records(stdout: Any = None, **kwargs: object) -> None:
    from django_keyspace.tools.records.inherited_records import protect_inherited_records

    for message in protect_inherited_records():
        (stdout or sys.stdout).write(f"{message}\n")
