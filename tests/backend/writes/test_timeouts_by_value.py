"""A write sets its timeout whatever the old value is. Some values take another path than plain text does."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.backend import KeyspaceCache

OLD_S = 5000
WRITES: dict[str, Callable[[Any, Any, Any], object]] = {
    "set": lambda cache, old, timeout: cache.set("k", [old], timeout),
    "set_many": lambda cache, old, timeout: cache.set_many({"k": [old]}, timeout),
    "replace": lambda cache, old, timeout: cache.replace("k", [old], timeout),
    "cas": lambda cache, old, timeout: cache.cas("k", old, [old], timeout),
    "test_and_set": lambda cache, old, timeout: cache.test_and_set("k", old, [old], timeout),
}


@pytest.mark.parametrize("options", [{}, {"MAX_ENTRIES": 100}, {"compressor": "zlib"}], ids=str)
@pytest.mark.parametrize("name", WRITES)
def test_a_write_replaces_the_old_timeout(store_folder: Path, name: str, options: dict[str, Any]) -> None:
    cache = KeyspaceCache(store_folder, {"OPTIONS": options})
    for old in ("text", 7, "long" * 2000, {"pickled": 1}):
        for tags in ([], ["tag"]):
            for timeout in (60, None):
                cache.set("k", old, OLD_S, tags=tags)
                WRITES[name](cache, old, timeout)
                assert cache.get("k") == [old]
                assert cache.ttl("k") == pytest.approx(timeout, abs=30), (old, tags)
