"""Finds the stock commands that this app extends."""

from importlib import import_module
from typing import Any

from django.apps import apps
from django.core.management import find_commands


def shadowed(name: str) -> Any:
    """Return the command class that the site would have without this app's: that of a later app, or Django's."""
    configs = list(apps.get_app_configs())
    later = configs[configs.index(apps.get_app_config("django_keyspace")) + 1 :]
    package = next((app.name for app in later if name in find_commands(f"{app.path}/management")), "django.core")
    return import_module(f"{package}.management.commands.{name}").Command
