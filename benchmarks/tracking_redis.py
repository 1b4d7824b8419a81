"""A connection pool for django-redis with redis-py's client-side caching, which promises no freshness."""

from typing import Any

import redis
from redis.cache import CacheConfig


class TrackingPool(redis.ConnectionPool):
    """For django-redis' ``CONNECTION_POOL_CLASS`` option. Each process keeps the replies to 10,000 commands."""

    def __init__(self, **options: Any) -> None:
        options.pop("parser_class", None)  # django-redis names the parser of the older protocol
        super().__init__(protocol=3, cache_config=CacheConfig(), **options)
