"""Checks that a site which uses tags has their middleware in the right place, and caches its pages where tags work."""

import sys
from typing import Any, Final

from django.conf import settings
from django.core.checks import CheckMessage, Tags, Warning, register

_DUMMY_BACKEND: Final = "django.core.cache.backends.dummy.DummyCache"


@register(Tags.caches)
def check_tag_middleware(app_configs: Any = None, **kwargs: Any) -> list[CheckMessage]:
    """Warn if ``TagMiddleware`` comes after Django's cache middleware, or is missing although the site uses tags.

    In both cases, cached pages get no tags. Caching a page that should have some then raises.
    """
    from django_keyspace.backend.tagging.middleware_order import REMEDY, placement

    is_present, preceding = placement()
    if is_present or not _uses_tags():
        messages = [f"TagMiddleware comes after {path}, so cached pages miss their tags." for path in preceding]
        return [Warning(message, hint=REMEDY, id="keyspace.W013") for message in messages]
    message = "The site uses tags without their middleware, so cached pages miss their tags."
    return [Warning(message, hint=REMEDY, id="keyspace.W012")]


@register(Tags.caches)
def check_tracked_aliases(app_configs: Any = None, **kwargs: Any) -> list[CheckMessage]:
    """Warn if the site calls ``tags.track()``, but caches its pages or template fragments where tags have no effect.

    That is so in another backend, and in an alias that is not evictable. Django's dummy cache stores nothing, so it is
    harmless.
    """
    # A site that has called tags.track() has imported this module. Other sites need not import it.
    tables = sys.modules.get("django_keyspace.backend.tagging.tables")
    if tables is None or not tables.tracked_tags:
        return []
    from django_keyspace.backend.aliases import keyspace_aliases, valid_configs

    other_backend_aliases = {
        alias for alias, entry in settings.CACHES.items() if entry.get("BACKEND") != _DUMMY_BACKEND
    }
    other_backend_aliases.difference_update(keyspace_aliases())
    non_evictable_aliases = {alias for alias, config in valid_configs().items() if not config.evictable}
    # Django's {% cache %} chooses its alias like this.
    fragment_alias = "template_fragments" if "template_fragments" in settings.CACHES else "default"
    return [
        Warning(
            f"tags.track() cannot invalidate the pages or fragments in CACHES[{alias!r}].",
            hint="Cache them in an evictable alias of django-keyspace.",
            id="keyspace.W015",
        )
        for alias in dict.fromkeys([settings.CACHE_MIDDLEWARE_ALIAS, fragment_alias])
        if alias in other_backend_aliases | non_evictable_aliases
    ]


def _uses_tags() -> bool:
    """Return whether the site serves pages, and importing its models and views has used tags."""
    if not getattr(settings, "ROOT_URLCONF", None):
        return False
    from django.urls import get_resolver

    get_resolver().url_patterns  # noqa: B018 - imports the views
    computations = sys.modules.get("django_keyspace.backend.tagging.computations")
    return computations is not None and bool(computations.is_in_use())
