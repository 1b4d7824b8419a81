"""Finds the ``Storage`` of a model on an alias, which has the parts that all its readers and writers share.

Functions that use the store are steps (``operations/steps.py``). ``storage._run(steps)`` runs them in the calling thread,
and ``await storage._arun(steps)`` on the event loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import TYPE_CHECKING

from django.apps import apps
from django.core.cache import InvalidCacheBackendError, caches

from django_keyspace.backend.alias_state import AliasState
from django_keyspace.backend.cache import KeyspaceCache
from django_keyspace.backend.sync_async.effects import EffectRunner
from django_keyspace.exceptions import ConfigurationError
from django_keyspace.kv.access.shared_databases import missing_model_prefix
from django_keyspace.kv.attempts import object_attempts
from django_keyspace.kv.codec.codec import Codec
from django_keyspace.kv.committed import CommittedRecords
from django_keyspace.kv.django_internals import support_generic_foreign_keys
from django_keyspace.kv.errors import ModelsNotReady
from django_keyspace.kv.records import Found
from django_keyspace.kv.schema.index_status import Schema
from django_keyspace.operations import MODELS_BASE

if TYPE_CHECKING:
    from django_keyspace.kv.model import Model


class Storage(EffectRunner):
    """One model on one alias.

    Attributes:
        meta: the model's options, with the keys that it has on this alias.
        database: number of the sub-store for models.
        codec: turns records into data and objects, and back.
        committed: reads records past any open transaction.
        schema: says how far the stored objects fit the model.
    """

    # Steps also call user code, and note what a cancelled write may have done.
    _thrown = (Exception, asyncio.CancelledError)

    def __init__(self, model: type[Model], alias: str, alias_state: AliasState) -> None:
        config = alias_state.config
        self.model = model
        self.alias = alias
        self.alias_state = alias_state
        self.meta = model._meta.under(config.model_prefix)
        self.database = MODELS_BASE + config.database
        self.codec = Codec(model, alias, self.meta, config.store.value_bytes_max)
        self.committed = CommittedRecords(self.codec, self.database)
        self.schema = Schema(self.committed, config.timeout_ms)
        # This engine's reads are never stale, whatever the alias's "consistency" option says.
        self._send_operation = alias_state.safe_engine.execute
        self._asend_operation = alias_state.safe_engine.aexecute

    def attempts(self) -> Iterator[None]:
        """Allow the retries of a write, and then raise Conflict. See ``attempts.py``."""
        return object_attempts(self.alias_state.config.timeout_ms, self.meta.label)

    def pages(self, prefix: bytes) -> Iterator[list[Found]]:
        """Yield all committed keys and records with a prefix."""
        last: bytes | None = b""
        while last is not None:
            rows, last = self._run(self.committed.page(prefix, last))
            yield rows


def storage_of(model: type[Model], using: str | None = None) -> Storage:
    """Return the storage of a model on an alias. It is made at the first use, and again if the alias has a new state.

    Arguments:
        model: a model that is not abstract.
        using: an alias of ``CACHES``; the model's own if None.
    Raises:
        ModelsNotReady: Django has not loaded the apps yet.
        ConfigurationError: the alias is not a django-keyspace cache, or the model has something that the system checks
            report as an error.
    """
    alias = model._meta.using if using is None else using
    storages: dict[str, Storage] = model._meta.storages
    storage = storages.get(alias)
    cache = _cache_of(model, alias)
    alias_state = cache._alias_state
    if storage is None or storage.alias_state is not alias_state:
        _refuse_unusable(model)
        if apps.is_installed("django.contrib.contenttypes"):
            support_generic_foreign_keys()
        storage = storages[alias] = Storage(model, alias, alias_state)
    return storage


def _cache_of(model: type[Model], alias: str) -> KeyspaceCache:
    """Return the cache of an alias. Raises ConfigurationError if it cannot hold the model's objects."""
    try:
        cache = caches[alias]
    except InvalidCacheBackendError as error:
        raise ConfigurationError(
            f"{model._meta.label} uses the alias {alias!r}, which is not in CACHES. Add it, or set Meta.using."
        ) from error
    if not isinstance(cache, KeyspaceCache):
        raise ConfigurationError(
            f"{model._meta.label} uses CACHES[{alias!r}], which is a {type(cache).__name__}: models need "
            "django_keyspace.backend.DurableCache or KeyspaceCache. Set Meta.using to an alias that has one."
        )
    if problem := missing_model_prefix(alias, cache):
        raise ConfigurationError(" ".join(problem))
    return cache


def _refuse_unusable(model: type[Model]) -> None:
    meta = model._meta
    if not apps.models_ready:
        raise ModelsNotReady(
            f"{meta.label} is used before Django has loaded the apps. Call django.setup() first, or use it later: in a view, "
            "a command or AppConfig.ready()."
        )
    if meta.problems:
        _, message, hint = meta.problems[0]
        raise ConfigurationError(f"{message} {hint}")
