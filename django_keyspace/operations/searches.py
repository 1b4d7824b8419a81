"""Steps that count or search the keys of a database. The store answers in slices, which these steps put together."""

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

    A ``limit`` that is None or negative means all keys. Each call to the store searches one slice, and returns the key
    after which to resume, or None at the end.
    """
    keys: list[bytes] = []
    resume_key: bytes | None = b""
    while resume_key is not None and len(keys) != limit:
        keys_max = PAGE_ROWS_MAX
        if limit is not None and limit >= 0:
            keys_max = min(limit - len(keys), PAGE_ROWS_MAX)
        matching_keys, resume_key = yield from ops.match_regex(database, prefix, pattern, resume_key, keys_max)
        keys += matching_keys
    return keys


def match_similar(
    database: int, prefix: bytes, origin: bytes, distance: int, limit: int | None
) -> Steps[list[tuple[int, bytes]]]:
    """Return sorted ``(edits, key)`` for the keys that are, after the prefix, within an edit distance of ``origin``.

    ``limit`` keeps only that many of the nearest keys; None or a negative number means all. Each call to the store
    searches one slice, and returns the key after which to resume, or None at the end.
    """
    nearest: list[tuple[int, bytes]] = []
    resume_key: bytes | None = b""
    while resume_key is not None and limit != 0:
        matches, resume_key = yield from ops.match_similar(database, prefix, origin, distance, resume_key)
        nearest += [(edits, key) for key, edits in matches]
        if matches and limit is not None and 0 < limit <= len(nearest):
            # There are enough keys, so narrow the search. After enough exact matches, no better key can come.
            nearest = sorted(nearest)[:limit]
            worst_edits, _ = nearest[-1]
            distance = worst_edits - 1  # a later key must be closer to replace one of these
            if distance < 0:
                break
    return sorted(nearest)
