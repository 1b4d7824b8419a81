"""Sample records for the tests of commands."""

from typing import Any

from django_keyspace.backend.locks import TOKEN_COUNTER
from django_keyspace.store.records.record import Flag
from django_keyspace.store.records.store_mark import MARK_KEY
from tests.management.conftest import Place

HOSTILE = "\x1b]0;owned\x07\x1b[2J\x9b31m\u202egnp.exe\r\nroot# <script>alert(1)</script>"


MODELS = 1024


def fill(place: Place) -> None:
    """Something of every kind that a store holds."""
    for number in range(300):
        place.put(f"key {number:03}", f"value {number}")
    place.put("other", "database", database=2)
    place.put("short", "life", expire=3_600_000)
    place.put("cached", "x", flags=4)
    place.engine.execute("set", MODELS, b"object", (1, 0, b"1"), None, "always")
    place.put("named", "x", expire=7_200_000)
    place.engine.execute("set_expiry", 0, b"named", 3_600_000)
    place.engine.execute("set_expiry", 0, b"to come", 3_600_000)


def contents(store: Any) -> dict[int, list[tuple[bytes, bytes]]]:
    """Keys with tags, flags and payloads of a few databases; not whether a deadline hangs on the name."""
    return {
        database: [
            (key, record[:1] + bytes([record[1] & ~Flag.OVERLAID]) + record[26:])
            for key, record in store.read("list", database, b"", b"", False, True, 1000, True)[0]
            if (database, key) != TOKEN_COUNTER and key != MARK_KEY
        ]
        for database in (0, 2, MODELS)
    }
