"""Recognizes the cache keys of sessions."""

from importlib import import_module
from typing import Final

from django.conf import settings

_DJANGO_PREFIXES: Final = ("django.contrib.sessions.cached_db", "django.contrib.sessions.cache")


def session_prefixes() -> tuple[str, ...]:
    """Return the key prefixes of Django's session engines, and that of the site's own engine."""
    if not settings.configured:
        return _DJANGO_PREFIXES
    try:
        session_store = import_module(settings.SESSION_ENGINE).SessionStore
    except ImportError:  # a site without sessions never imports the engine
        return _DJANGO_PREFIXES
    site_prefix = getattr(session_store, "cache_key_prefix", None)
    if not isinstance(site_prefix, str) or not site_prefix:
        return _DJANGO_PREFIXES
    return (*_DJANGO_PREFIXES, site_prefix)


def is_session_key(key: object) -> bool:
    """Return whether a key, as the cache's methods take it, belongs to a session."""
    if not isinstance(key, str):
        return False
    # A subclass of the cache may have put a tenant before the key.
    return key.startswith(session_prefixes()) or any(prefix in key for prefix in _DJANGO_PREFIXES)
