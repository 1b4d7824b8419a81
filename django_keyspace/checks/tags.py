"""Checks that a site which uses tags has their middleware in the right place, and caches its pages where tags work."""

from __future__ import annotations

import sys
from typing import Any, Final

from django.conf import settings
from django.core.checks import CheckMessage, Tags, Warning, register
from django.utils.module_loading import import_string

_TAG_MIDDLEWARE: Final = "django_keyspace.tags.TagMiddleware"
_DUMMY_BACKEND: Final = "django.core.cache.backends.dummy.DummyCache"
_CACHE_MIDDLEWARE: Final = (
    "django.middleware.cache.UpdateCacheMiddleware",
    "django.middleware.cache.FetchFromCacheMiddleware",
)


@register(Tags.caches)
def check_tag_middleware(app_configs: Any = None, **kwargs: Any) -> list[CheckMessage]:
    """Without the middleware, cached pages get no tags and so outlive their invalidation."""
    hint = f"Put {_TAG_MIDDLEWARE!r} first in MIDDLEWARE."
    misplaced: list[CheckMessage] = []
    for path in settings.MIDDLEWARE or ():
        names = _base_names(path)
        if _TAG_MIDDLEWARE in names:
            return misplaced
        if not names.isdisjoint(_CACHE_MIDDLEWARE):
            message = f"TagMiddleware comes after {path}, so cached pages miss their tags."
            misplaced.append(Warning(message, hint=hint, id="keyspace.W013"))

    if not _uses_tags():
        return []
    message = "The site uses tags without their middleware, so invalidating a tag leaves cached pages in place."
    return [Warning(message, hint=hint, id="keyspace.W012")]


@register(Tags.caches)
def check_tracked_aliases(app_configs: Any = None, **kwargs: Any) -> list[CheckMessage]:
    """Tracking does not reach pages and fragments in another backend, or in an alias that is not evictable."""
    tables = sys.modules.get("django_keyspace.backend.tagging.tables")
    if tables is None or not tables.tracked_tags:
        return []
    from django_keyspace.backend.aliases import keyspace_aliases, valid_configs

    foreign = {alias for alias, entry in settings.CACHES.items() if entry.get("BACKEND") != _DUMMY_BACKEND}
    foreign.difference_update(keyspace_aliases())
    lasting = {alias for alias, config in valid_configs().items() if not config.evictable}
    fragments = "template_fragments" if "template_fragments" in settings.CACHES else "default"
    return [
        Warning(
            f"tags.track() cannot invalidate the pages or fragments in CACHES[{alias!r}].",
            hint="Cache them in an evictable alias of django-keyspace.",
            id="keyspace.W015",
        )
        for alias in dict.fromkeys([settings.CACHE_MIDDLEWARE_ALIAS, fragments])
        if alias in foreign | lasting
    ]


def _uses_tags() -> bool:
    """Return whether the site serves pages, and importing its models and views has used tags."""
    if not getattr(settings, "ROOT_URLCONF", None):
        return False
    from django.urls import get_resolver

    get_resolver().url_patterns  # noqa: B018 - imports the views
    computations = sys.modules.get("django_keyspace.backend.tagging.computations")
    return computations is not None and bool(computations.is_in_use())


def _base_names(path: str) -> set[str]:
    """Return the dotted names of a middleware's class and its bases. A function has none."""
    try:
        middleware = import_string(path)
    except ImportError:  # Django reports this when it starts to serve
        return set()
    return {f"{base.__module__}.{base.__qualname__}" for base in getattr(middleware, "__mro__", ())}
