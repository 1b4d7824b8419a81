"""The operations as typed steps: ``record = yield from ops.get(database, key)``.

Each function yields one operation and returns its answer, so mypy checks both. The table in ``__init__.py`` describes them, and
a test compares the two. Fast paths and the wire use the plain tuples.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal

from django_keyspace.operations import Call, Expire, Value
from django_keyspace.operations.results import Changes, Members, StoreStatus
from django_keyspace.operations.steps import Steps

Presence = Literal["always", "absent", "present"]
Condition = Sequence[object]
"""See ``condition`` in ``__init__.py``."""


def get(database: int, key: bytes) -> Steps[bytes | None]:
    answer: bytes | None = yield "get", database, key
    return answer


def get_many(database: int, keys: Sequence[bytes]) -> Steps[Sequence[bytes | None]]:
    answer: Sequence[bytes | None] = yield "get_many", database, keys
    return answer


def exists(database: int, key: bytes) -> Steps[bool]:
    answer: bool = yield "exists", database, key
    return answer


def length(database: int, key: bytes) -> Steps[int | None]:
    answer: int | None = yield "length", database, key
    return answer


def ttl(database: int, key: bytes) -> Steps[int | None]:
    answer: int | None = yield "ttl", database, key
    return answer


def list_page(
    database: int, prefix: bytes, start_key: bytes, skip: bool | str, forward: bool, rows: int, with_values: bool
) -> Steps[tuple[list[Any], bool]]:
    answer: tuple[list[Any], bool] = yield "list", database, prefix, start_key, skip, forward, rows, with_values
    return answer


def count(
    database: int, prefix: bytes, start_key: bytes, skip: bool | str, forward: bool, limit: int
) -> Steps[tuple[int, bytes | None]]:
    answer: tuple[int, bytes | None] = yield "count", database, prefix, start_key, skip, forward, limit
    return answer


def match_regex(
    database: int, prefix: bytes, pattern: bytes, start_key: bytes, rows: int
) -> Steps[tuple[Sequence[bytes], bytes | None]]:
    answer: tuple[Sequence[bytes], bytes | None] = yield "match_regex", database, prefix, pattern, start_key, rows
    return answer


def match_similar(
    database: int, prefix: bytes, origin: bytes, distance: int, start_key: bytes
) -> Steps[tuple[Sequence[tuple[bytes, int]], bytes | None]]:
    answer: tuple[Sequence[tuple[bytes, int]], bytes | None] = yield (
        "match_similar",
        database,
        prefix,
        origin,
        distance,
        start_key,
    )
    return answer


def status() -> Steps[StoreStatus]:
    answer: StoreStatus = yield ("status",)
    return answer


def changes(
    database: int,
    identity: bytes,
    position: int,
    wanted: Sequence[tuple[bytes, bool]],
    uses: tuple[int, int, Sequence[bytes]],
) -> Steps[Changes]:
    answer: Changes = yield "changes", database, identity, position, wanted, uses
    return answer


def revisions_at(times_ms: Sequence[int]) -> Steps[Sequence[int]]:
    answer: Sequence[int] = yield "revisions_at", times_ms
    return answer


def at(level: str, min_index: int, max_staleness_ms: int | None, call: Call) -> Steps[tuple[Any, int, int | None, str]]:
    answer: tuple[Any, int, int | None, str] = yield "at", level, min_index, max_staleness_ms, call
    return answer


def safe_read(call: Call) -> Steps[tuple[Any, int, int | None, str]]:
    """Run a read at the ``safe`` level."""
    return at("safe", 0, None, call)


def members() -> Steps[Members]:
    answer: Members = yield ("members",)
    return answer


def set(database: int, key: bytes, value: Value, expire: Expire, presence: Presence) -> Steps[bool]:
    answer: bool = yield "set", database, key, value, expire, presence
    return answer


def set_many(database: int, pairs: Sequence[tuple[bytes, Value]], expire: Expire) -> Steps[int]:
    answer: int = yield "set_many", database, pairs, expire
    return answer


def touch(database: int, key: bytes, expire: Expire) -> Steps[bool]:
    answer: bool = yield "touch", database, key, expire
    return answer


def delete(database: int, key: bytes) -> Steps[bool]:
    answer: bool = yield "delete", database, key
    return answer


def delete_many(database: int, keys: Sequence[bytes]) -> Steps[int]:
    answer: int = yield "delete_many", database, keys
    return answer


def incr(database: int, key: bytes, delta: int, default: int | None, expire: Expire, flags: int) -> Steps[int]:
    answer: int = yield "incr", database, key, delta, default, expire, flags
    return answer


def incr_float(
    database: int, key: bytes, delta: float, default: float | None, expire: Expire, flags: int
) -> Steps[float]:
    answer: float = yield "incr_float", database, key, delta, default, expire, flags
    return answer


def append(database: int, key: bytes, value: Value, expire: Expire) -> Steps[int]:
    answer: int = yield "append", database, key, value, expire
    return answer


def cas(database: int, condition: Condition, value: Value | None, expire: Expire) -> Steps[tuple[bool, bytes | None]]:
    answer: tuple[bool, bytes | None] = yield "cas", database, condition, value, expire
    return answer


def remove(database: int, key: bytes) -> Steps[bytes | None]:
    answer: bytes | None = yield "remove", database, key
    return answer


def rename(database: int, key: bytes, new_key: bytes) -> Steps[bool]:
    answer: bool = yield "rename", database, key, new_key
    return answer


def prune(database: int, prefix: bytes) -> Steps[int]:
    answer: int = yield "prune", database, prefix
    return answer


def clear(database: int, everything: bool) -> Steps[int]:
    answer: int = yield "clear", database, everything
    return answer


def clear_slice(database: int, start_key: bytes) -> Steps[bytes]:
    answer: bytes = yield "clear_slice", database, start_key
    return answer


def set_expiry(database: int, key: bytes, expiry: Expire) -> Steps[bool]:
    answer: bool = yield "set_expiry", database, key, expiry
    return answer


def remove_expiry(database: int, key: bytes) -> Steps[int]:
    answer: int = yield "remove_expiry", database, key
    return answer


def clear_expiries(database: int) -> Steps[int]:
    answer: int = yield "clear_expiries", database
    return answer


def batch(calls: Sequence[Call]) -> Steps[Sequence[tuple[str, Any]]]:
    answer: Sequence[tuple[str, Any]] = yield "batch", calls
    return answer


def atomic(conditions: Sequence[tuple[int, Condition]], calls: Sequence[Call]) -> Steps[tuple[bool, Any]]:
    answer: tuple[bool, Any] = yield "atomic", conditions, calls
    return answer
