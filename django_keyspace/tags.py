"""Tags: save a product, and every cached value, fragment and page that shows it is gone. See docs/howto/invalidation.md."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection
from typing import Any, Self, TypeVar

from asgiref.sync import iscoroutinefunction, markcoroutinefunction, sync_to_async
from django.http import HttpRequest, HttpResponseBase

from django_keyspace.aliases import keyspace_aliases, keyspace_cache
from django_keyspace.backend import KeyspaceCache
from django_keyspace.backend.fallbacks import OUTAGES
from django_keyspace.backend.tagging import computations, transactions
from django_keyspace.backend.tagging.computations import Computation, depends_on
from django_keyspace.backend.tagging.names import names_of
from django_keyspace.backend.tagging.registry import Registry, connect_first, is_key_value_model
from django_keyspace.backend.tagging.tagger import Tagger, invalidate_in
from django_keyspace.backend.tagging.tracking import Tracker
from django_keyspace.backend.waiting_steps import Waiting
from django_keyspace.store.tag_records import TAGS_MAX

__all__ = ["TAGS_MAX", "TagMiddleware", "ainvalidate", "computation", "depends_on", "invalidate", "register", "track"]

logger = logging.getLogger("django_keyspace.backend")

ModelClass = TypeVar("ModelClass", bound=type)

computations.note_use()


class computation:
    """Marks where a computation starts, for tasks and commands: ``with tags.computation():``, or ``async with``.

    A tagged value is not stored if one of its tags was invalidated since the start of the outermost computation.
    """

    def __enter__(self) -> Self:
        computations.note_use()
        self._computation = Computation()
        for cache in _caches():
            Waiting(cache)._run(Tagger(cache).read_start(self._computation))
        self._computation.__enter__()
        return self

    def __exit__(self, *exception: object) -> None:
        self._computation.__exit__()

    async def __aenter__(self) -> Self:
        computations.note_use()
        self._computation = Computation()
        for cache in _caches():
            await Waiting(cache)._arun(Tagger(cache).read_start(self._computation))
        self._computation.__enter__()
        return self

    async def __aexit__(self, *exception: object) -> None:
        self.__exit__()


class TagMiddleware:
    """Makes each request a computation, so that ``cache_page`` and ``{% cache %}`` get tags. Put it first in ``MIDDLEWARE``."""

    sync_capable = True
    async_capable = True

    def __init__(self, get_response: Callable[[HttpRequest], Any]) -> None:
        self.get_response = get_response
        self._is_async = iscoroutinefunction(get_response)
        if self._is_async:
            markcoroutinefunction(self)

    def __call__(self, request: HttpRequest) -> HttpResponseBase | Awaitable[HttpResponseBase]:
        if self._is_async:
            return self._acall(request)
        with computation():
            response: HttpResponseBase = self.get_response(request)
        return response

    async def _acall(self, request: HttpRequest) -> HttpResponseBase:
        async with computation():
            response: HttpResponseBase = await self.get_response(request)
        return response


def invalidate(*tags: object) -> bool:
    """Invalidate tags in every evictable alias. See ``KeyspaceCache.invalidate_tags``.

    Raises:
        KeyspaceError: a store is unreachable. The other aliases were invalidated, and this process keeps retrying.
    """
    names = names_of(tags)
    computations.defer_until_commit(names, transactions.open_transactions(), _invalidate_or_log)
    return invalidate_in(_caches(), names)


async def ainvalidate(*tags: object) -> bool:
    """Async version of :func:`invalidate`."""
    return await sync_to_async(invalidate)(*tags)


def track(*models_or_app_labels: object, exclude: object = ()) -> None:
    """Make pages, fragments and values depend on the tables that their queries name, and let each write invalidate them.

    Call it in ``AppConfig.ready()``. Calls add up, and the exclusions of any call apply to all.

    Arguments:
        models_or_app_labels: model classes, or names such as ``"shop"`` and ``"shop.Product"``. By default all models,
            except for sessions, the admin's log and the users' ``last_login``.
        exclude: apps, models and fields, such as ``"shop.Product.views"``. An UPDATE of excluded fields alone
            invalidates nothing.
    Raises:
        InvalidArgument: a name is unknown, or the models are not loaded yet.
    """
    computations.note_use()
    _tracker.add(models_or_app_labels, exclude)


def register(model: ModelClass, /, *more: type) -> ModelClass:
    """Invalidate an object and its class when a save, a deletion or a many-to-many relation changes it.

    Takes models of the ORM and key-value models, and works as a class decorator. In a transaction, the commit invalidates.

    Raises:
        InvalidArgument: an argument is not a concrete model class.
    """
    for each in (model, *more):
        _registry.add(each)
        if is_key_value_model(each):
            from django_keyspace.kv import signals as kv_signals

            connect_first(kv_signals.post_save, _registry.key_value_object_changed, each)
            connect_first(kv_signals.post_delete, _registry.key_value_object_changed, each)
    return model


def _changed(names: Collection[str], connection: Any) -> None:
    is_deferred = connection is not None and transactions.in_transaction(connection)
    if is_deferred:
        computations.defer_until_commit(names, [connection], _invalidate_or_log)
    if not is_deferred or transactions.in_test_case(connection):
        _invalidate_or_log(names)


def _invalidate_or_log(names: Collection[str]) -> None:
    """The change is committed, so an outage of the cache must not fail it."""
    try:
        invalidate_in(_caches(), names)
    except OUTAGES as error:
        logger.error("Tags could not be invalidated. This process keeps retrying: %s", error)


def _caches() -> list[KeyspaceCache]:
    return [cache for cache in map(keyspace_cache, keyspace_aliases()) if cache._alias_state.config.evictable]


_registry = Registry(_changed)
_tracker = Tracker(_changed)
