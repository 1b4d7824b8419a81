"""The model that gives the admin page its permissions. It has no table, and exists only on sites with the admin.

For key-value models, see ``django_keyspace.kv``.
"""

from django.apps import apps
from django.db import models

if apps.is_installed("django.contrib.admin"):

    class EmptyManager(models.Manager["Store"]):
        """Keeps ``dumpdata`` and other tools that visit every model from querying a table that does not exist."""

        def get_queryset(self) -> models.QuerySet[Store]:
            """Return no objects, without a query."""
            return super().get_queryset().none()

    class Store(models.Model):
        """The store of one alias."""

        alias = models.CharField(primary_key=True, max_length=200)
        objects = EmptyManager()

        class Meta:
            """Permissions to view stores and their values, and to delete keys."""

            app_label = "django_keyspace"
            managed = False
            base_manager_name = "objects"
            default_permissions = ("view", "delete")
            verbose_name = "store"
            verbose_name_plural = "stores"

        def __str__(self) -> str:
            return str(self.alias)
