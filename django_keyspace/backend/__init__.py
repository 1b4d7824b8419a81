"""The cache backends for ``BACKEND``: ``KeyspaceCache``, ``DurableCache`` and ``DjangoRedisCache``."""

from __future__ import annotations

from django_keyspace.backend.cache import KeyspaceCache
from django_keyspace.backend.django_redis.cache import DjangoRedisCache
from django_keyspace.backend.durable import DurableCache

__all__ = ["DjangoRedisCache", "DurableCache", "KeyspaceCache"]
