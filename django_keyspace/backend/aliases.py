"""Decides which aliases of ``CACHES`` use this package: those whose backend is ``KeyspaceCache`` or a subclass."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, cast

from django.conf import settings
from django.core.cache import caches
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from django_keyspace.backend.cache import KeyspaceCache
from django_keyspace.backend.config.entries import native_options
from django_keyspace.backend.config.options import Config, make_config
from django_keyspace.backend.tagging.key_value_models import defined_models as defined_models
from django_keyspace.exceptions import ConfigurationError

if TYPE_CHECKING:
    from django_keyspace.backend.pairing.rules import Pairing


def is_keyspace_entry(entry: Mapping[str, Any]) -> bool:
    """Return True if an entry of ``CACHES`` names ``KeyspaceCache`` or a subclass."""
    try:
        return _is_keyspace_backend(entry.get("BACKEND", ""))
    except Exception:  # Django reports it when the alias is used; a backend may import only in production
        return False


@functools.cache
def _is_keyspace_backend(path: str) -> bool:
    """Fast path: each request and each save asks, and ``import_string`` may search the disk. A failure is not remembered."""
    backend = import_string(path)
    return isinstance(backend, type) and issubclass(backend, KeyspaceCache)


def keyspace_aliases() -> list[str]:
    """Return the aliases that use this package, in the order of ``CACHES``."""
    return [alias for alias, entry in settings.CACHES.items() if is_keyspace_entry(entry)]


def keyspace_cache(alias: str) -> KeyspaceCache:
    """Return the cache of an alias. Opens no file and no connection.

    Raises:
        ConfigurationError: the alias does not exist, has another backend, or has invalid settings.
    """
    entry = settings.CACHES.get(alias)
    if entry is not None and is_keyspace_entry(entry):
        return cast(KeyspaceCache, caches[alias])
    if entry is None:
        problem = f"There is no alias {alias!r} in CACHES."
    else:
        problem = f"The alias {alias!r} uses {entry.get('BACKEND')}, which is not a KeyspaceCache."
    choices = ", ".join(map(repr, keyspace_aliases()))
    remedy = f"Choose from: {choices}." if choices else "No alias uses django_keyspace.backend.KeyspaceCache."
    raise ConfigurationError(f"{problem} {remedy}")


def alias_config(alias: str) -> Config:
    """Return the validated settings of an alias, including those that a subclass supplies in its ``__init__``.

    Raises:
        ConfigurationError: see :func:`keyspace_cache`.
    """
    return keyspace_cache(alias)._alias_state.config


def pairing_of(alias: str) -> Pairing | None:
    """Return what checks an alias's store. None if the alias accepts any store, or is invalid, which others report."""
    with contextlib.suppress(ConfigurationError, ImproperlyConfigured, ImportError):
        return keyspace_cache(alias)._alias_state.pairing
    return None


def valid_configs() -> dict[str, Config]:
    """Return :func:`alias_config` for each alias of this package, except those with invalid settings."""
    configs = {}
    for alias in keyspace_aliases():
        # The system checks report invalid settings.
        with contextlib.suppress(ConfigurationError, ImproperlyConfigured, ImportError):
            configs[alias] = alias_config(alias)
    return configs


def entry_config(alias: str) -> Config | None:
    """Return the settings in an alias's entry without creating its cache, or None if they are invalid."""
    entry: Mapping[str, Any] = settings.CACHES[alias]
    try:
        return make_config(entry.get("LOCATION", ""), native_options(entry))
    except ConfigurationError, ImproperlyConfigured, ImportError:
        return None
