"""``DjangoRedisCache``: the backend for code that was written for django-redis."""
