"""Writes a sample of each kind of record, or verifies it: ``python -m tests.platforms.sample_data write|verify LOCATION``."""

import asyncio
import sys
from datetime import date
from random import Random

from django.conf import settings

from django_keyspace.backend import KeyspaceCache
from tests.settings import SECRET_KEY

VALUES = {
    "text": "one\r\ntwo\n\x1a€",
    "number": -(2**63),
    "pickle": {"day": date(2024, 2, 29)},
    "large": [Random(1).randbytes(300_000)],
    "k" * 200: b"\0\r\n",
    **{f"row:{number}": number for number in range(500)},
}


def write(location: str) -> None:
    cache = KeyspaceCache(location, {"TIMEOUT": None})
    assert cache.set_many(VALUES) == []
    assert asyncio.run(cache.aset("expiring", 1, 3600))
    cache.hset("hash", "field", "value")
    KeyspaceCache(location, {"TIMEOUT": None, "OPTIONS": {"database": 3, "evictable": False}}).set("kept", 3)


def verify(location: str) -> None:
    cache = KeyspaceCache(location, {})
    assert cache.get_many(VALUES) == VALUES
    for loop_factory in (None, asyncio.SelectorEventLoop):  # on Windows, Daphne chooses the second
        with asyncio.Runner(loop_factory=loop_factory) as runner:
            assert runner.run(cache.aget_many(VALUES)) == VALUES
    assert 3000 < cache.ttl("expiring") <= 3600
    assert cache.hgetall("hash") == {"field": "value"}
    assert cache.add("afterwards", 1) and cache.delete("afterwards")
    assert KeyspaceCache(location, {"OPTIONS": {"database": 3}}).get("kept") == 3


if __name__ == "__main__":
    settings.configure(SECRET_KEY=SECRET_KEY)
    {"write": write, "verify": verify}[sys.argv[1]](sys.argv[2])
