"""An async call reads and decodes a large collection outside of the event loop's thread."""

import asyncio
import threading
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.backend.methods import collections as methods
from django_keyspace.store import collections


def test_a_large_hash_is_read_and_decoded_in_a_thread(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cache, fields = KeyspaceCache(str(tmp_path), {}), {f"{number}": number for number in range(2_000)}
    cache.hset("prices", mapping=fields)
    threads: set[threading.Thread] = set()

    def noted(function: Any) -> Any:
        return lambda *arguments: threads.add(threading.current_thread()) or function(*arguments)

    monkeypatch.setattr(collections, "_run_in_memory", noted(collections._run_in_memory))
    monkeypatch.setattr(methods, "decode_field", noted(methods.decode_field))
    assert asyncio.run(cache.ahgetall("prices")) == fields
    assert threads and threading.current_thread() not in threads
    assert asyncio.run(cache.ahget("prices", "7")) == 7
    assert threading.current_thread() in threads


def test_short_ranges_are_read_without_a_thread(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cache = KeyspaceCache(str(tmp_path), {})
    cache.hset("cart", "pear", 2)
    cache.zadd("scores", {number: number for number in range(2_000)})
    monkeypatch.delattr(asyncio, "to_thread")
    assert asyncio.run(cache.ahgetall("cart")) == {"pear": 2}
    assert asyncio.run(cache.azrevrange("scores", 0, 1)) == [1_999, 1_998]
    assert asyncio.run(cache.asmembers("missing")) == set()
