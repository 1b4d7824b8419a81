"""Tags: save a product, and every cached value, fragment and page that shows it is gone. See docs/howto/invalidation.md."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection
from typing import Any, Self, TypeVar

from asgiref.sync import iscoroutinefunction, markcoroutinefunction, sync_to_async
from django.db import connections
from django.db.models import signals
from django.db.models.fields.related import lazy_related_operation
from django.http import HttpRequest, HttpResponseBase

from django_keyspace._utils.quoting import shown
from django_keyspace.aliases import keyspace_aliases, keyspace_cache
from django_keyspace.backend import KeyspaceCache
from django_keyspace.backend.fallbacks import OUTAGES
from django_keyspace.backend.tagging import computations, transactions
from django_keyspace.backend.tagging.computations import Computation, depends_on
from django_keyspace.backend.tagging.names import instance_name, lineage, names_of
from django_keyspace.backend.waiting_steps import Waiting
from django_keyspace.exceptions import InvalidArgument, KeyspaceError
from django_keyspace.store.tag_records import TAGS_MAX

__all__ = ["TAGS_MAX", "TagMiddleware", "ainvalidate", "computation", "depends_on", "invalidate", "register"]

logger = logging.getLogger("django_keyspace.backend")

ModelClass = TypeVar("ModelClass", bound=type)

_registered: set[type] = set()

computations.note_use()


class computation:
    """Marks where a computation starts, for tasks and commands: ``with tags.computation():``, or ``async with``.

    A tagged value is not stored if one of its tags was invalidated since the start of the outermost computation.
    """

    def __enter__(self) -> Self:
        computations.note_use()
        self._computation = Computation()
        for cache in _caches():
            Waiting(cache)._run(cache._read_start(self._computation))
        self._computation.__enter__()
        return self

    def __exit__(self, *exception: object) -> None:
        self._computation.__exit__()

    async def __aenter__(self) -> Self:
        computations.note_use()
        self._computation = Computation()
        for cache in _caches():
            await Waiting(cache)._arun(cache._read_start(self._computation))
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
    for connection in transactions.open_transactions():
        computations.note_uncommitted(transactions.defer(connection, names, _invalidate_or_log))
    return _invalidate(names)


async def ainvalidate(*tags: object) -> bool:
    """Async version of :func:`invalidate`."""
    return await sync_to_async(invalidate)(*tags)


def register(model: ModelClass, /, *more: type) -> ModelClass:
    """Invalidate an object and its class when it is saved or deleted, or its many-to-many relations change.

    Takes models of the ORM and key-value models, and works as a class decorator. In a transaction, the commit invalidates.

    Raises:
        InvalidArgument: an argument is not a concrete model class.
    """
    for each in (model, *more):
        meta = getattr(each, "_meta", None)
        if not isinstance(each, type) or meta is None or getattr(meta, "abstract", False):
            raise InvalidArgument(f"tags.register() takes concrete model classes, not {shown(each, 80)}.")
        _registered.update(lineage(each))
        if not _is_key_value_model(each):
            signals.class_prepared.connect(_watch)
            for models in list(meta.apps.all_models.values()):
                for other in list(models.values()):
                    _watch(other)
        else:
            from django_keyspace.kv import signals as kv_signals

            kv_signals.post_save.connect(_object_changed, each)
            kv_signals.post_delete.connect(_object_changed, each)
    return model


def _is_key_value_model(model: type) -> bool:
    return any(base.__module__ == "django_keyspace.kv.model" for base in model.__mro__)


def _is_registered(model: type) -> bool:
    return not _registered.isdisjoint(lineage(model))


def _watch(sender: Any, **details: object) -> None:
    """Connect the signals of a model that shares rows or a relation with a registered one.

    Receivers without a sender would cost all other models their fast deletes.
    """
    if _is_key_value_model(sender):
        return
    if _is_registered(sender):
        signals.post_save.connect(_object_changed, sender)
        signals.post_delete.connect(_object_changed, sender)
    for field in sender._meta.local_many_to_many:
        if field.remote_field.through is not None:
            lazy_related_operation(_watch_relation, sender, field.remote_field.model, field.remote_field.through)


def _watch_relation(model: type, related: type, through: type) -> None:
    if _is_registered(model) or _is_registered(related):
        signals.m2m_changed.connect(_relation_changed, through)


def _object_changed(sender: type, instance: object, using: str, **details: object) -> None:
    _changed(names_of([sender, instance]), None if _is_key_value_model(sender) else connections[using])


def _relation_changed(
    sender: Any, instance: Any, action: str, model: Any, pk_set: Collection[object] | None, using: str, **details: Any
) -> None:
    if action == "pre_clear":  # afterwards, the related objects can no longer be found
        is_reverse = details["reverse"]
        fields = (model if is_reverse else type(instance))._meta.many_to_many
        field = next(field for field in fields if field.remote_field.through is sender)
        ends = [field.m2m_field_name(), field.m2m_reverse_field_name()]
        own, other = ends[::-1] if is_reverse else ends
        pk_set = list(sender._base_manager.using(using).filter(**{own: instance}).values_list(other, flat=True))
    elif action not in ("post_add", "post_remove"):
        return
    if pk_set:
        related = {instance_name(table, pk) for table in lineage(model) for pk in pk_set}
        _changed(names_of([instance, type(instance), model]) | related, connections[using])


def _changed(names: Collection[str], connection: Any) -> None:
    is_deferred = connection is not None and transactions.in_transaction(connection)
    if is_deferred:
        computations.note_uncommitted(transactions.defer(connection, names, _invalidate_or_log))
    if not is_deferred or transactions.in_test_case(connection):
        _invalidate_or_log(names)


def _invalidate_or_log(names: Collection[str]) -> None:
    """The change is committed, so an outage of the cache must not fail it."""
    try:
        _invalidate(names)
    except OUTAGES as error:
        logger.error("Tags could not be invalidated. This process keeps retrying: %s", error)


def _invalidate(names: Collection[str]) -> bool:
    caches = {(cache._alias_state.store_id, cache.key_prefix): cache for cache in _caches()}
    is_done, errors = True, dict[KeyspaceCache, KeyspaceError]()
    # Until the last alias is done, a page in an earlier one can pick up its old fragments. A second round removes those.
    for cache in [*caches.values(), *list(caches.values())[:-1]]:
        try:
            if cache not in errors:
                is_done &= cache._run(cache._invalidate_names(names))
        except OUTAGES as error:
            errors[cache] = error
    for failure in errors.values():
        raise failure
    return is_done


def _caches() -> list[KeyspaceCache]:
    return [cache for cache in map(keyspace_cache, keyspace_aliases()) if cache._alias_state.config.evictable]
