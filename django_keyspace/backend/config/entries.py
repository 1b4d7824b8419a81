"""Reads the entries of ``CACHES`` as their backends do, and adapts them to system checks and monitoring tools."""

import sys
from collections.abc import Mapping
from types import FrameType
from typing import Any, Final

from django.conf import settings
from django.utils.module_loading import import_string

from django_keyspace.backend.config.foreign_options import restore_case
from django_keyspace.backend.config.options import OPTIONS
from django_keyspace.protocol.addresses import is_remote, parse_location, tidy_url

_CHECK_REGISTRY: Final = "django.core.checks.registry"


def with_defaults(entry: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return an entry of ``CACHES`` with the settings that its backend implies, as ``DurableCache`` does."""
    add_implied_settings = getattr(import_string(entry["BACKEND"]), "_with_implied_settings", None)
    return add_implied_settings(entry) if add_implied_settings else entry


def native_options(entry: Mapping[str, Any]) -> dict[str, Any]:
    """Return the ``OPTIONS`` of an entry of ``CACHES`` as ``KeyspaceCache`` names them, with those that its backend implies.

    Raises:
        ConfigurationError: an option cannot be translated.
    """
    entry = with_defaults(entry)
    translate = getattr(import_string(entry["BACKEND"]), "_translate_options", None)
    options = translate(entry.get("LOCATION", ""), entry) if translate else entry.get("OPTIONS")
    return restore_case(options or {}, OPTIONS)


def runs_checks() -> bool:
    """Return whether the caller is one of Django's system checks.

    Some checks instantiate every cache. Invalid settings must not abort them with a traceback: this package's own check
    reports them as ``keyspace.E001``.
    """
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if frame.f_globals.get("__name__") == _CHECK_REGISTRY:
            return True
        frame = frame.f_back
    return False


def list_addresses(location: str) -> None:
    """Replace a cluster's URL with a list of addresses, in each entry of ``settings.CACHES`` that has this ``LOCATION``.

    Monitoring tools such as Sentry parse a string ``LOCATION`` as a URL, and no URL has several hosts. They skip lists.
    ``keyspace://a:1,b:2/3`` becomes ``["keyspace://a:1/3", "b:2"]``, which means the same.
    """
    if not is_remote(location):
        return
    entries: list[dict[str, Any]] = [entry for entry in settings.CACHES.values() if entry.get("LOCATION") == location]
    if entries:
        parse_location(location)  # raises the usual error for an invalid location
        scheme, separator, rest = tidy_url(location).partition("://")
        hosts, slash, database = rest.partition("/")
        first, *others = hosts.split(",")
        for entry in entries:
            entry["LOCATION"] = [f"{scheme}{separator}{first}{slash}{database}", *others]
