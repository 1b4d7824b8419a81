"""The app that ``with_admin.py`` adds, whose SQL database holds the staff."""

from django.apps import AppConfig

from django_keyspace import tags


class StaffConfig(AppConfig):
    """Makes cached pages and fragments follow the database."""

    name = "docsite"

    def ready(self) -> None:
        """Track all tables."""
        tags.track()
