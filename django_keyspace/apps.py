"""The Django app: registers system checks and the hooks that isolate tests. It opens nothing."""

from django.apps import AppConfig


class KeyspaceConfig(AppConfig):
    """``INSTALLED_APPS = [..., "django_keyspace"]``: for the system checks and management commands."""

    name = "django_keyspace"
    verbose_name = "Keyspace"

    def ready(self) -> None:
        """Register the system checks, the hooks that isolate tests, and the models of the task backend if it is used."""
        from django_keyspace.checks import tags  # noqa: F401 - the package registers the other checks
        from django_keyspace.task_entries import tasks_alias
        from django_keyspace.testing import hooks

        hooks.install()
        if tasks_alias() is not None:
            from django_keyspace.task_backend import models  # noqa: F401
