"""Checks that a site which uses tags has their middleware, in the right place."""

from __future__ import annotations

import sys
from typing import Any, Final

from django.conf import settings
from django.core.checks import CheckMessage, Tags, Warning, register
from django.utils.module_loading import import_string

_TAG_MIDDLEWARE: Final = "django_keyspace.tags.TagMiddleware"
_CACHE_MIDDLEWARE: Final = (
    "django.middleware.cache.UpdateCacheMiddleware",
    "django.middleware.cache.FetchFromCacheMiddleware",
)


@register(Tags.caches)
def check_tag_middleware(app_configs: Any = None, **kwargs: Any) -> list[CheckMessage]:
    """Without the middleware, cached pages get no tags and so outlive their invalidation."""
    bases = [_base_names(path) for path in settings.MIDDLEWARE or ()]
    position = next((at for at, names in enumerate(bases) if _TAG_MIDDLEWARE in names), None)
    hint = f"Put {_TAG_MIDDLEWARE!r} first in MIDDLEWARE."
    if position is None:
        if not _uses_tags():
            return []
        message = "The site uses tags without their middleware, so invalidating a tag leaves cached pages in place."
        return [Warning(message, hint=hint, id="keyspace.W012")]
    return [
        Warning(f"TagMiddleware comes after {path}, so cached pages miss their tags.", hint=hint, id="keyspace.W013")
        for path, names in zip(settings.MIDDLEWARE[:position], bases, strict=False)
        if not names.isdisjoint(_CACHE_MIDDLEWARE)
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
    try:
        middleware = import_string(path)
    except ImportError:  # Django reports this when it starts to serve
        return set()
    return {f"{base.__module__}.{base.__qualname__}" for base in getattr(middleware, "__mro__", ())}
