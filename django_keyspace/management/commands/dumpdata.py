"""``manage.py dumpdata``, which refuses key-value models: it would take its database alias for an alias of ``CACHES``."""

from __future__ import annotations

from importlib import import_module
from typing import Any

from django.apps import apps
from django.core.management import CommandError, find_commands

from django_keyspace.kv.registry import get_models


def _shadowed() -> Any:
    """Return the command that the site would have without this one: that of a later app, or Django's."""
    configs = list(apps.get_app_configs())
    later = configs[configs.index(apps.get_app_config("django_keyspace")) + 1 :]
    name = next((app.name for app in later if "dumpdata" in find_commands(f"{app.path}/management")), "django.core")
    return import_module(f"{name}.management.commands.dumpdata").Command


class Command(_shadowed()):  # type: ignore[misc]
    """Unchanged for all other labels."""

    def handle(self, *labels: str, **options: Any) -> Any:
        """Check the labels, then dump."""
        ours = {model._meta.label_lower for model in get_models()}
        for label in labels:
            if label.lower() in ours and apps.get_model(label) not in apps.get_models():
                raise CommandError(f"{label} is a key-value model. Use manage.py keyspace_dump_models {label}.")
        return super().handle(*labels, **options)
