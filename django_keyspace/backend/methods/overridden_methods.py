"""Support for subclasses of the cache that override methods of Django's ``BaseCache``.

Packages derive from cache backends: to put a tenant into each key (``make_key``), to limit timeouts (``get_backend_timeout``)
or to count calls (``get``). The fast paths of ``KeyspaceCache`` skip these methods. :func:`adapt` runs once when a subclass is
created and gives it paths that call its overrides. The plain class keeps the fast paths.

Monitoring tools wrap the sync methods of a cache object instead: see :func:`show_async_calls`.
"""

import functools
import inspect
from collections.abc import Callable
from types import MethodType
from typing import Any, Final

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import BaseCache

from django_keyspace._utils.signatures import signature_of
from django_keyspace.backend.direct_writes import allowing_direct_writes

_KEY_MAKERS: Final = ("make_key", "validate_key", "make_and_validate_key")
_INVERSE_METHODS: Final = {"decr": "incr", "decr_version": "incr_version"}
"""Methods that call another method with the opposite sign."""
_NEVER_IN_THREAD: Final = ("get_or_set",)
"""Methods whose async version accepts coroutine functions and so cannot run the sync version in a thread."""
_WRAPPED_BY_TOOLS: Final = (
    *("get", "set", "add", "touch", "delete", "has_key", "clear", "get_many", "set_many", "delete_many"),
    *("incr", "decr", "incr_version", "decr_version"),
)


def adapt(cls: Any) -> None:
    """Make the methods of a new subclass call the methods that it overrides, as those of ``BaseCache`` would."""
    # Keys and timeouts go through the subclass's own make_key(), get_backend_timeout() and so on.
    cls._makes_keys = any(getattr(cls, name) is not getattr(BaseCache, name) for name in _KEY_MAKERS)
    if cls._makes_keys:
        cls._key = cls._made_key
    cls._limits_timeouts = cls.get_backend_timeout is not BaseCache.get_backend_timeout
    # If only incr() is overridden, decr() has to call it. The same goes for incr_version().
    for name, inverse in _INVERSE_METHODS.items():
        if _overrides_first_but_not_second(cls, inverse, name):
            setattr(cls, name, _calling_inverse(getattr(cls, name), inverse))
    # If only the sync version of a method is overridden, the async one has to run it in a thread.
    for name in dir(cls):
        if name.startswith("_") or name in _NEVER_IN_THREAD:
            continue
        if not inspect.isfunction(getattr(cls, name)):
            continue
        async_method = getattr(cls, f"a{name}", None)
        if inspect.iscoroutinefunction(async_method) and _overrides_first_but_not_second(cls, name, f"a{name}"):
            setattr(cls, f"a{name}", _calling_sync_in_thread(async_method, name))
    # After a miss, get_or_set() normally returns its new value without reading it back. An overridden get() may change what
    # it reads, so it has to be called.
    for name, reread in (("get", "_reread"), ("aget", "_areread")):
        if _overrides_first_but_not_second(cls, name, reread):
            setattr(cls, reread, _always_reading(getattr(cls, name), is_async=name == "aget"))


def is_method_of(method: object, function: object) -> bool:
    """Return whether a cache's method is that function itself, and neither an override nor a tool's wrapper."""
    # A proxy, such as wrapt's, passes isinstance() and has the attributes of what it wraps.
    return type(method) is MethodType and method.__func__ is function


def needs_location(bases: tuple[type, ...]) -> bool:
    """Return whether the ``__init__`` of these bases takes a location before ``params``, as that of a whole backend does.

    ``bases`` are the classes that follow ``KeyspaceCache`` in a subclass's MRO. ``BaseCache`` itself takes only ``params``.
    A base that accepts both forms is assumed to pass its arguments on to the next one.
    """
    for base in bases:
        if init := vars(base).get("__init__"):
            if not _accepts(init, "self", "location", "params"):
                return False
            if not _accepts(init, "self", "params"):
                return True
    return False


def _accepts(function: Any, *arguments: str) -> bool:
    try:
        signature_of(function).bind(*arguments)
    except TypeError:
        return False
    return True


def show_async_calls[Cache: type](cls: Cache) -> Cache:
    """Let a class's async methods call the sync ones on objects where a tool has wrapped these.

    django-debug-toolbar and Sentry wrap only sync methods, since ``BaseCache`` runs each async call as a sync call in a thread.
    """
    for name in _WRAPPED_BY_TOOLS:
        async_method = getattr(cls, f"a{name}")
        new_async_method = _honoring_tool_wrappers(getattr(cls, name), async_method, name)
        # Replace its other names too, such as aexists for ahas_key.
        for async_name in {f"a{name}", *(alias for alias, method in vars(cls).items() if method is async_method)}:
            setattr(cls, async_name, new_async_method)
    return cls


def _honoring_tool_wrappers(
    sync_method: Callable[..., Any], async_method: Callable[..., Any], name: str
) -> Callable[..., Any]:
    """Return an async method that calls the sync method ``name`` instead of ``async_method`` if a tool has wrapped it.

    ``sync_method`` is the class's own function of that name. A tool puts its wrapper on the cache object.
    """

    @functools.wraps(async_method)
    async def wrapper(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        bound_method = getattr(self, name)
        if type(bound_method) is MethodType:  # no tool has wrapped it
            return await async_method(self, *args, **kwargs)
        # A subclass that overrides both methods, or a tool that wraps both, has already seen the call.
        is_overridden = getattr(type(self), name) is not sync_method
        if is_overridden or f"a{name}" in vars(self):
            return await async_method(self, *args, **kwargs)
        if name == "get" and self._reads_inline:  # a folder's read never waits, so it needs no thread
            return bound_method(*args, **kwargs)
        return await sync_to_async(bound_method)(*args, **kwargs)

    return wrapper


def _overrides_first_but_not_second(cls: type, name: str, dependent: str) -> bool:
    """Return whether a subclass overrides ``name`` but not ``dependent``, the method that ought to call it."""
    for ancestor in cls.__mro__:
        if dependent in vars(ancestor):
            return False
        if name in vars(ancestor):
            return True
    return False


def _calling_inverse(method: Callable[..., Any], inverse: str) -> Callable[..., Any]:
    """Return a replacement for ``method`` that calls the method named ``inverse`` with the opposite sign."""

    @functools.wraps(method)
    def call_inverse(self: Any, key: Any, delta: int = 1, version: Any = None, **kwargs: Any) -> Any:
        return getattr(self, inverse)(key, -delta, version, **kwargs)

    return call_inverse


def _always_reading(get: Callable[..., Any], *, is_async: bool) -> Callable[..., Any]:
    """Return a replacement for the cache's ``_reread`` or ``_areread`` that always calls this ``get`` or ``aget``.

    As with the cache's own methods, a ``kv.atomic()`` block does not depend on this read.
    """

    def reread(self: Any, key: Any, default: Any, version: Any, refill: object) -> Any:
        with allowing_direct_writes():
            return get(self, key, default, version)

    async def areread(self: Any, key: Any, default: Any, version: Any, refill: object) -> Any:
        with allowing_direct_writes():
            return await get(self, key, default, version)

    return areread if is_async else reread


def _calling_sync_in_thread(async_method: Callable[..., Any], name: str) -> Callable[..., Any]:
    """Return a replacement for an async method that runs the sync method ``name`` in a thread."""

    @functools.wraps(async_method)
    async def call_in_thread(self: Any, *args: Any, **kwargs: Any) -> Any:
        return await sync_to_async(getattr(self, name), thread_sensitive=True)(*args, **kwargs)

    return call_in_thread
