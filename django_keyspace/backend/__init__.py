"""The cache backends for ``BACKEND``: ``KeyspaceCache``, ``DurableCache`` and ``DjangoRedisCache``."""

from importlib import import_module

import django_keyspace.store  # noqa: F401 - before its submodules, or two importing threads can deadlock
from django_keyspace.backend.cache import KeyspaceCache
from django_keyspace.backend.django_redis.cache import DjangoRedisCache
from django_keyspace.backend.durable import DurableCache
from django_keyspace.backend.per_request import serving

__all__ = ["DjangoRedisCache", "DurableCache", "KeyspaceCache"]


# The package's only import of a higher layer: a site that uses the backend without the app has its tests isolated too.
import_module("django_keyspace.testing.hooks").install()
serving.watch()
