"""The cache backends for ``BACKEND``: ``KeyspaceCache``, and ``DjangoRedisCache`` for code written for django-redis."""

from __future__ import annotations

from django_keyspace.backend.cache import KeyspaceCache
from django_keyspace.backend.django_redis.cache import DjangoRedisCache

__all__ = ["DjangoRedisCache", "KeyspaceCache"]
