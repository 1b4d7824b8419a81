"""Checks that ``TagMiddleware`` is in its place. Otherwise, pages and fragments would miss the tags of their queries."""

import functools
from typing import Final, NamedTuple

from django.conf import UserSettingsHolder, global_settings, settings
from django.utils.module_loading import import_string

TAG_MIDDLEWARE: Final = "django_keyspace.tags.TagMiddleware"
REMEDY: Final = f"Put {TAG_MIDDLEWARE!r} first in MIDDLEWARE."
_CACHE_MIDDLEWARE: Final = (".UpdateCacheMiddleware", ".FetchFromCacheMiddleware")
"""The names of Django's classes. Packages such as wagtail-cache imitate them, without inheriting from them."""


class Placement(NamedTuple):
    """Whether ``MIDDLEWARE`` has ``TagMiddleware``, and which cache middleware precedes it."""

    is_present: bool
    preceding: tuple[str, ...] = ()

    @property
    def is_right(self) -> bool:
        """Whether every cached page is stored inside the middleware."""
        return self.is_present and not self.preceding


def placement() -> Placement:
    """Return the placement in the current settings."""
    return _placement_in(tuple(settings.MIDDLEWARE or ()))


def are_settings_overridden() -> bool:
    """Return whether ``override_settings`` is active. ``settings.configure()`` uses the same class, over the defaults."""
    holder = vars(settings)["_wrapped"]
    return isinstance(holder, UserSettingsHolder) and holder.default_settings is not global_settings


@functools.lru_cache(maxsize=8)
def _placement_in(paths: tuple[str, ...]) -> Placement:
    preceding: list[str] = []
    for path in paths:
        # These include the base classes, so that a subclass of either middleware counts too.
        class_paths = _class_paths(path)
        if TAG_MIDDLEWARE in class_paths:
            return Placement(True, tuple(preceding))
        if any(class_path.endswith(_CACHE_MIDDLEWARE) for class_path in class_paths):
            preceding.append(path)
    return Placement(False)


def _class_paths(path: str) -> set[str]:
    """Return the dotted names of a middleware's class and its bases. A function has none."""
    try:
        middleware = import_string(path)
    except ImportError:  # Django reports this when it starts to serve
        return set()
    return {f"{base.__module__}.{base.__qualname__}" for base in getattr(middleware, "__mro__", ())}
