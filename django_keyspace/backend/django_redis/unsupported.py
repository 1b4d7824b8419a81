"""Methods of django-redis that the cache does not have. Using one raises an error that names the replacement."""

from __future__ import annotations

import sys
from typing import Final


class Replaced:
    """A name of django-redis that the cache does not have. Looking it up on a cache raises an error with the replacement.

    Arguments:
        remedy: the error's text, which says what to use instead.
    """

    def __init__(self, remedy: str) -> None:
        self._remedy = remedy

    def __get__(self, instance: object, owner: type) -> Replaced:
        if instance is None:
            return self
        raise _error_for_caller(self._remedy)


def _error_for_caller(remedy: str) -> Exception:
    """Return an AttributeError, except for django-redis, which would replace it with an error without the remedy."""
    is_django_redis = sys._getframe(2).f_globals.get("__name__") == "django_redis"
    return NotImplementedError(remedy) if is_django_redis else AttributeError(remedy)


_NO_CLIENT: Final = Replaced(
    "KeyspaceCache has no Redis client. Use django_keyspace.backend.DjangoRedisCache as the BACKEND for one."
)
REPLACED: Final[dict[str, Replaced]] = {"client": _NO_CLIENT, "_cache": _NO_CLIENT}
"""The names of django-redis and of Django's ``RedisCache`` that have no counterpart, with what to use instead."""
