"""Tells Celery's modules and the session engine whether a site has replaced a method of the cache.

They prefer calls that are atomic or take fewer round trips, such as ``cas`` and ``get_many``. Those calls skip an override of
``get`` or ``set``, which may encrypt values, for example. A site replaces a method in a subclass, or on the cache object.
"""

from collections.abc import Sequence
from inspect import CO_VARKEYWORDS, unwrap
from types import MethodType
from typing import Any, Final

from django_keyspace.backend.cache import KeyspaceCache
from django_keyspace.backend.django_redis.cache import DjangoRedisCache

_OWN_METHODS: Final = {
    name: (getattr(KeyspaceCache, name), getattr(DjangoRedisCache, name))
    for name in ("get", "set", "aset", "touch", "has_key", "ahas_key")
}


def is_own(cache: object, name: str) -> bool:
    """Return whether a cache has this package's method of that name."""
    method = getattr(cache, name)
    # A tool's proxy can have the attributes of the method that it wraps.
    return type(method) is MethodType and method.__func__ in _OWN_METHODS[name]


def takes_conditions(cache: object, name: str) -> bool:
    """Return whether the cache's ``set`` or ``aset``, as given by ``name``, is known to take ``nx`` and ``xx``.

    That holds for this package's method, also behind decorators that pass these arguments on, as for tracing. So this follows
    ``__wrapped__`` inwards, until it reaches our method or a wrapper that would refuse the arguments.
    """

    def is_original(layer: object) -> bool:
        function = getattr(layer, "__func__", layer)
        return function in _OWN_METHODS[name]

    def ends_search(layer: object) -> bool:
        return is_original(layer) or _refuses_nx_and_xx(layer)

    innermost = unwrap(getattr(cache, name), stop=ends_search)
    return is_original(innermost)


def _refuses_nx_and_xx(decorator: object) -> bool:
    """Return whether a decorator's wrapper is a function that has neither ``**kwargs`` nor both ``nx`` and ``xx``."""
    code = getattr(decorator, "__code__", None)
    if code is None or code.co_flags & CO_VARKEYWORDS:
        return False
    return not {"nx", "xx"}.issubset(code.co_varnames)


def skips_get(cache: KeyspaceCache) -> bool:
    """Return whether ``get_many`` would skip a site's ``get``, because the site has replaced ``get`` but not ``get_many``.

    It looks at the cache object and then at its classes, the most derived first, until it reaches one of this package.
    """
    for definer in (cache, *type(cache).__mro__):
        if definer is KeyspaceCache or definer is DjangoRedisCache:
            break
        methods = vars(definer)
        if "get_many" in methods:
            # A decorator, as for tracing, tells nothing about the classes below it.
            if not hasattr(methods["get_many"], "__wrapped__"):
                return False
        elif "get" in methods:
            return True
    return False


def get_each(cache: KeyspaceCache, keys: Sequence[str]) -> dict[str, Any]:
    """Return what ``get_many`` would, with a call of ``get`` for each key. None counts as missing."""
    values = {key: cache.get(key) for key in keys}
    return {key: value for key, value in values.items() if value is not None}
