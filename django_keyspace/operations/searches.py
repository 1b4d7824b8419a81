"""Steps that count or search the keys of a database. The store answers in slices, which these steps put together."""

from __future__ import annotations

from django_keyspace.operations import PAGE_ROWS_MAX, ops
from django_keyspace.operations.range_scans import RangeCount
from django_keyspace.operations.steps import Steps


def count_keys(database: int, prefix: bytes = b"") -> Steps[int]:
    """Return the number of keys with a prefix."""
    total = RangeCount(database, prefix)
    for call in total:
        total.take((yield call))
    return total.number


def match_regex(database: int, prefix: bytes, pattern: bytes, limit: int | None) -> Steps[list[bytes]]:
    """Return the keys that contain a match of an RE2 expression after the prefix, in byte order.

    A ``limit`` that is None or negative means all keys.
    """
    keys: list[bytes] = []
    last: bytes | None = b""
    while last is not None and len(keys) != limit:
        rows = PAGE_ROWS_MAX
        if limit is not None and limit >= 0:
            rows = min(limit - len(keys), PAGE_ROWS_MAX)
        found, last = yield from ops.match_regex(database, prefix, pattern, last, rows)
        keys += found
    return keys


def match_similar(
    database: int, prefix: bytes, origin: bytes, distance: int, limit: int | None
) -> Steps[list[tuple[int, bytes]]]:
    """Return sorted ``(edits, key)`` for the keys that are, after the prefix, within an edit distance of ``origin``.

    A ``limit`` that is None or negative means all keys.
    """
    nearest: list[tuple[int, bytes]] = []
    last: bytes | None = b""
    while last is not None and limit != 0:
        found, last = yield from ops.match_similar(database, prefix, origin, distance, last)
        nearest += [(edits, key) for key, edits in found]
        if found and limit is not None and 0 < limit <= len(nearest):
            nearest = sorted(nearest)[:limit]
            most_edits, _ = nearest[-1]
            distance = most_edits - 1  # a later key must be closer to replace one of these
            if distance < 0:
                break
    return sorted(nearest)
