"""The Django app: registers system checks and the hooks that isolate tests. It opens nothing."""

from __future__ import annotations

from django.apps import AppConfig


class KeyspaceConfig(AppConfig):
    """``INSTALLED_APPS = [..., "django_keyspace"]``: for the system checks and management commands."""

    name = "django_keyspace"
    verbose_name = "Keyspace"

    def ready(self) -> None:
        """Register the system checks, and the hooks that isolate tests."""
        from django_keyspace.checks import tags  # noqa: F401 - the package registers the other checks
        from django_keyspace.testing import hooks

        hooks.install()
