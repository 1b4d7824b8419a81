"""Tells Celery's modules and the session engine whether a site has replaced a method of the cache.

They prefer calls that are atomic or take fewer round trips, such as ``cas`` and ``get_many``. Those calls skip an override of
``get`` or ``set``, which may encrypt values, for example. A site replaces a method in a subclass, or on the cache object.
"""

from __future__ import annotations

from collections.abc import Sequence
from inspect import unwrap
from types import MethodType
from typing import Any, Final

from django_keyspace.backend.cache import KeyspaceCache
from django_keyspace.backend.django_redis.cache import DjangoRedisCache

_OWN_METHODS: Final = {
    name: (getattr(KeyspaceCache, name), getattr(DjangoRedisCache, name)) for name in ("get", "set", "aset", "touch")
}


def is_own(cache: object, name: str) -> bool:
    """Return whether a cache has this package's method of that name."""
    method = getattr(cache, name)
    # A tool's proxy can have the attributes of the method that it wraps.
    return type(method) is MethodType and method.__func__ in _OWN_METHODS[name]


def is_own_or_decorated(cache: object, name: str) -> bool:
    """Like :func:`is_own`, but also accept a decorator, as for tracing. It passes on the arguments that it does not know."""

    def is_original(layer: object) -> bool:
        function = getattr(layer, "__func__", layer)
        return function in _OWN_METHODS[name]

    return is_original(unwrap(getattr(cache, name), stop=is_original))


def skips_get(cache: KeyspaceCache, reader: str) -> bool:
    """Return whether a site has replaced ``get``, but left a method that reads several values as it was."""
    if is_own(cache, "get"):
        return False
    for owner in (cache, *type(cache).__mro__):
        if reader in vars(owner):
            return False
        if "get" in vars(owner):
            break
    return True


def get_each(cache: KeyspaceCache, keys: Sequence[str]) -> dict[str, Any]:
    """Return what ``get_many`` would, with a call of ``get`` for each key. None counts as missing."""
    values = {key: cache.get(key) for key in keys}
    return {key: value for key, value in values.items() if value is not None}
