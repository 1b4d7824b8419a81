"""Finds the entries of ``TASKS`` that use the task backend. Sites without one never import that package."""

from collections.abc import Mapping
from typing import Any, Final

from django.conf import settings
from django.utils.module_loading import import_string

BACKEND_PATH: Final = "django_keyspace.task_backend.KeyspaceBackend"


def named_aliases() -> dict[str, Any]:
    """Return the option ``alias``, or None, for each entry whose backend is ``KeyspaceBackend`` or a subclass."""
    return {name: _named_alias(entry) for name, entry in settings.TASKS.items() if _is_keyspace_entry(entry)}


def tasks_alias() -> str | None:
    """Return the alias of ``CACHES`` that holds the site's tasks. Returns None if no entry names a usable one."""
    aliases = [alias for alias in named_aliases().values() if isinstance(alias, str)]
    if not aliases:
        return None
    from django_keyspace.backend.aliases import keyspace_aliases

    return next((alias for alias in aliases if alias in keyspace_aliases()), None)


def _named_alias(entry: Mapping[str, Any]) -> Any:
    options = entry.get("OPTIONS")
    return options.get("alias") if isinstance(options, Mapping) else None


def _is_keyspace_entry(entry: object) -> bool:
    if not isinstance(entry, Mapping):
        return False
    path = entry.get("BACKEND", "")
    # A subclass needs the option too, so the backends of other packages stay unimported.
    if path != BACKEND_PATH and _named_alias(entry) is None:
        return False
    try:
        backend = import_string(path)
    except ImportError:  # Django reports it when the entry is used
        return False
    return any(base.__module__ == "django_keyspace.task_backend.backend" for base in getattr(backend, "__mro__", ()))
