"""A process that uses a cache in a folder. It evaluates each line of its input, and prints the result or the error."""

import json
import sys
import time
from typing import Any

import django
from django.conf import settings
from django.core.cache import cache

from django_keyspace.store import open_store
from django_keyspace.store.writes.apply import WRITES


def count(key: str, times: int) -> list[int]:
    return [cache.incr(key) for _ in range(times)]


def count_under_lock(key: str, times: int) -> None:
    for _ in range(times):
        with cache.lock(f"lock of {key}", timeout=60):
            cache.set(key, cache.get(key) + 1)


def hang_in_a_write(key: str) -> None:
    """Increment a counter, answer, and never commit."""
    increment = WRITES["incr"]

    def hang(*arguments: Any) -> None:
        increment(*arguments)
        print(json.dumps({"result": "writing"}), flush=True)
        time.sleep(120)

    WRITES["incr"] = hang
    cache.incr(key)


def is_noting_reads() -> bool:
    return open_store(sys.argv[1]).is_filling()


def fill(prefix: str, values: int, size_bytes: int) -> None:
    for start in range(0, values, 20):
        cache.set_many({f"{prefix}{number}": bytes(size_bytes) for number in range(start, start + 20)})


if __name__ == "__main__":
    alias = {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": sys.argv[1], "TIMEOUT": None}
    settings.configure(SECRET_KEY="k" * 50, CACHES={"default": alias | {"OPTIONS": json.loads(sys.argv[2])}})
    django.setup()
    for line in sys.stdin:
        try:
            answer = {"result": eval(line)}
        except Exception as error:
            answer = {"error": f"{type(error).__name__}: {error}"}
        print(json.dumps(answer, default=sorted), flush=True)
