"""The operations as typed steps: ``record = yield from ops.get(database, key)``.

Each function yields one operation and returns its result, so mypy checks both. The table in ``__init__.py`` describes
them, and a test compares the two. Fast paths and the wire use the plain tuples.
"""

from collections.abc import Sequence
from typing import Any, Literal

from django_keyspace.operations import Call, Expire, Value
from django_keyspace.operations.results import Members, StoreStatus
from django_keyspace.operations.steps import Steps

type Presence = Literal["always", "absent", "present"]
type Condition = Sequence[object]
"""See ``condition`` in ``__init__.py``."""


def get(database: int, key: bytes) -> Steps[bytes | None]:
    result: bytes | None = yield "get", database, key
    return result


def get_many(database: int, keys: Sequence[bytes]) -> Steps[Sequence[bytes | None]]:
    result: Sequence[bytes | None] = yield "get_many", database, keys
    return result


def exists(database: int, key: bytes) -> Steps[bool]:
    result: bool = yield "exists", database, key
    return result


def length(database: int, key: bytes) -> Steps[int | None]:
    result: int | None = yield "length", database, key
    return result


def ttl(database: int, key: bytes) -> Steps[int | None]:
    result: int | None = yield "ttl", database, key
    return result


def list_page(
    database: int, prefix: bytes, start_key: bytes, skip: bool | str, forward: bool, rows: int, with_values: bool
) -> Steps[tuple[list[Any], bool]]:
    result: tuple[list[Any], bool] = yield "list", database, prefix, start_key, skip, forward, rows, with_values
    return result


def count(
    database: int, prefix: bytes, start_key: bytes, skip: bool | str, forward: bool, limit: int
) -> Steps[tuple[int, bytes | None]]:
    result: tuple[int, bytes | None] = yield "count", database, prefix, start_key, skip, forward, limit
    return result


def match_regex(
    database: int, prefix: bytes, pattern: bytes, start_key: bytes, rows: int
) -> Steps[tuple[Sequence[bytes], bytes | None]]:
    result: tuple[Sequence[bytes], bytes | None] = yield "match_regex", database, prefix, pattern, start_key, rows
    return result


def match_similar(
    database: int, prefix: bytes, origin: bytes, distance: int, start_key: bytes
) -> Steps[tuple[Sequence[tuple[bytes, int]], bytes | None]]:
    result: tuple[Sequence[tuple[bytes, int]], bytes | None] = yield (
        "match_similar",
        database,
        prefix,
        origin,
        distance,
        start_key,
    )
    return result


def status() -> Steps[StoreStatus]:
    result: StoreStatus = yield ("status",)
    return result


def revisions_at(times_ms: Sequence[int]) -> Steps[Sequence[int]]:
    result: Sequence[int] = yield "revisions_at", times_ms
    return result


def at(level: str, min_index: int, max_staleness_ms: int | None, call: Call) -> Steps[tuple[Any, int, int | None, str]]:
    result: tuple[Any, int, int | None, str] = yield "at", level, min_index, max_staleness_ms, call
    return result


def safe_read(call: Call) -> Steps[tuple[Any, int, int | None, str]]:
    """Run a read at the ``safe`` level."""
    return at("safe", 0, None, call)


def members() -> Steps[Members]:
    result: Members = yield ("members",)
    return result


def set(database: int, key: bytes, value: Value, expire: Expire, presence: Presence) -> Steps[bool]:
    result: bool = yield "set", database, key, value, expire, presence
    return result


def set_many(database: int, pairs: Sequence[tuple[bytes, Value]], expire: Expire) -> Steps[int]:
    result: int = yield "set_many", database, pairs, expire
    return result


def touch(database: int, key: bytes, expire: Expire) -> Steps[bool]:
    result: bool = yield "touch", database, key, expire
    return result


def delete(database: int, key: bytes) -> Steps[bool]:
    result: bool = yield "delete", database, key
    return result


def delete_many(database: int, keys: Sequence[bytes]) -> Steps[int]:
    result: int = yield "delete_many", database, keys
    return result


def incr(database: int, key: bytes, delta: int, default: int | None, expire: Expire, flags: int) -> Steps[int]:
    result: int = yield "incr", database, key, delta, default, expire, flags
    return result


def incr_float(
    database: int, key: bytes, delta: float, default: float | None, expire: Expire, flags: int
) -> Steps[float]:
    result: float = yield "incr_float", database, key, delta, default, expire, flags
    return result


def append(database: int, key: bytes, value: Value, expire: Expire) -> Steps[int]:
    result: int = yield "append", database, key, value, expire
    return result


def cas(database: int, condition: Condition, value: Value | None, expire: Expire) -> Steps[tuple[bool, bytes | None]]:
    result: tuple[bool, bytes | None] = yield "cas", database, condition, value, expire
    return result


def remove(database: int, key: bytes) -> Steps[bytes | None]:
    result: bytes | None = yield "remove", database, key
    return result


def rename(database: int, key: bytes, new_key: bytes) -> Steps[bool]:
    result: bool = yield "rename", database, key, new_key
    return result


def prune(database: int, prefix: bytes) -> Steps[int]:
    result: int = yield "prune", database, prefix
    return result


def clear(database: int, everything: bool) -> Steps[int]:
    result: int = yield "clear", database, everything
    return result


def clear_slice(database: int, start_key: bytes) -> Steps[bytes]:
    result: bytes = yield "clear_slice", database, start_key
    return result


def set_expiry(database: int, key: bytes, expiry: Expire) -> Steps[bool]:
    result: bool = yield "set_expiry", database, key, expiry
    return result


def remove_expiry(database: int, key: bytes) -> Steps[int]:
    result: int = yield "remove_expiry", database, key
    return result


def clear_expiries(database: int) -> Steps[int]:
    result: int = yield "clear_expiries", database
    return result


def batch(calls: Sequence[Call]) -> Steps[Sequence[tuple[str, Any]]]:
    result: Sequence[tuple[str, Any]] = yield "batch", calls
    return result


def atomic(conditions: Sequence[tuple[int, Condition]], calls: Sequence[Call]) -> Steps[tuple[bool, Any]]:
    result: tuple[bool, Any] = yield "atomic", conditions, calls
    return result
