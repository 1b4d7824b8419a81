"""``get_range`` reads little beyond its range, and loses no key while others write."""

import random
from typing import Any

from django_keyspace.backend import KeyspaceCache
from tests.support.aliases import alias_params

KEYS = [f"k{number:03}" for number in range(400)]


def test_no_value_beyond_the_stop_key_is_read(cache: KeyspaceCache) -> None:
    cache.set_many(dict.fromkeys(KEYS, 1))
    send, rows = cache._send_operation, {"keys": 0, "records": 0}

    def count_rows(*call: Any) -> Any:
        page, more = send(*call)
        rows["records" if call[-1] else "keys"] += len(page)
        return page, more

    cache._send_operation = count_rows
    assert list(cache.get_range("k095", "k105")) == KEYS[95:105]
    assert rows == {"keys": 64, "records": 10}


def test_writes_between_the_pages_hide_no_other_key(cache: KeyspaceCache, location: str) -> None:
    other, send, choices = KeyspaceCache(location, alias_params()), cache._send_operation, random.Random(1)
    lasting, changing = KEYS[::2], KEYS[1::2]
    cache.set_many(dict.fromkeys(lasting, 1))

    def write_first(*call: Any) -> Any:
        other.delete_many(changing)
        other.set_many(dict.fromkeys(choices.choice([[], changing]), 0))
        return send(*call)

    cache._send_operation = write_first
    for _ in range(5):
        found = cache.get_range("k010", "k300")
        assert [key for key, value in found.items() if value] == KEYS[10:300:2]
        assert list(found) == sorted(found)
