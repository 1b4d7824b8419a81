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
        if sys._getframe(1).f_globals.get("__name__") == "django_redis":
            # Its get_redis_connection() would replace an AttributeError with this error, but without the remedy.
            raise NotImplementedError(self._remedy)
        raise AttributeError(self._remedy)


REPLACED: Final[dict[str, Replaced]] = {
    "client": Replaced(
        "KeyspaceCache has no Redis client. Use django_keyspace.backend.DjangoRedisCache as the BACKEND for one."
    ),
}
"""The names of django-redis that have no counterpart, with what to use instead."""
