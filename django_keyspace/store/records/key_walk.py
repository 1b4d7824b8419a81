"""Walks over a database's keys in order. Every listing, search and count of keys comes here, and so leaves out the reserved ones.

Only a prefix that begins with ``RESERVED_PREFIX`` reaches those, or a read ``with_reserved``. The results of a logged
write are replicated state, so the reads in an entry that earlier releases apply must still list them.
"""

from collections.abc import Iterator
from itertools import chain, islice, takewhile
from typing import Any, Final

from django_keyspace.operations.ordered_encoding import end_of_prefix as end_of_prefix
from django_keyspace.store.records.tag_records import RESERVED_PREFIX

_RESERVED_END: Final = end_of_prefix(RESERVED_PREFIX) or b""
RESERVED_COUNTED_MAX: Final = 100_000
"""Counting this many keys takes some milliseconds, for which a node's ``status`` may hold up its event loop."""
RESERVED_EXACT_MAX: Final = 10_000
_REUSE_MS: Final = 5_000


def spans_reserved(prefix: bytes) -> bool:
    """Return whether the reserved keys lie among the other keys with a prefix."""
    return RESERVED_PREFIX.startswith(prefix) and prefix != RESERVED_PREFIX


def walk(
    cursor: Any, prefix: bytes, start_key: bytes, forward: bool, with_reserved: bool, values: bool = True
) -> Iterator[Any]:
    """Return the keys, or ``(key, record)`` pairs, from ``start_key`` on. They continue past the end of the prefix.

    Arguments:
        start_key: inclusive. If it is empty, the walk begins at the first key of the prefix, or backward at the last.
        with_reserved: whether to include the reserved keys, which are otherwise skipped.
        values: whether to return pairs.
    """
    if with_reserved or not spans_reserved(prefix):
        return _walk(cursor, prefix, start_key, forward, values)

    def ranges_around_reserved() -> Iterator[Iterator[Any]]:
        # Fast path: C code compares the rows with these bounds. A pair needs a tuple, which sorts just before that
        # key's pair.
        low: Any = (RESERVED_PREFIX,) if values else RESERVED_PREFIX
        high: Any = (_RESERVED_END,) if values else _RESERVED_END
        yield takewhile(low.__gt__ if forward else high.__le__, _walk(cursor, prefix, start_key, forward, values))
        # The first part has stopped at the reserved keys. Continue on their other side.
        resume_key = max(start_key, _RESERVED_END) if forward else min(start_key or RESERVED_PREFIX, RESERVED_PREFIX)
        yield _walk(cursor, prefix, resume_key, forward, values)

    return chain.from_iterable(ranges_around_reserved())


def _walk(cursor: Any, prefix: bytes, start_key: bytes, forward: bool, values: bool) -> Iterator[Any]:
    if forward:
        has_row = cursor.set_range(max(start_key, prefix)) if start_key or prefix else cursor.first()
        return iter(cursor.iternext(True, values) if has_row else ())
    return iter(cursor.iterprev(True, values) if _seek_backward(cursor, prefix, start_key) else ())


def _seek_backward(cursor: Any, prefix: bytes, start_key: bytes) -> bool:
    """Move the cursor to the largest key with the prefix that is not above ``start_key``."""
    end = end_of_prefix(prefix)
    if start_key and (end is None or start_key < end):
        if cursor.set_range(start_key):
            return bool(cursor.key() == start_key or cursor.prev())
        return bool(cursor.last())
    if end is not None and cursor.set_range(end):
        return bool(cursor.prev())
    return bool(cursor.last())


def count_keys(cursor: Any, end: bytes, limit: int) -> tuple[int, bytes | None]:
    """Count the keys from the cursor's position up to ``end``, which is exclusive, but no more than ``limit``.

    Fast path: no record is read, and C code skips over the keys in growing strides.

    Returns:
        Their number, and the last counted key if the limit was reached. Otherwise None instead of that key.
    """
    count = 0
    last_key = cursor.key()
    keys = cursor.iternext(True, False)
    while count < limit:
        # Strides begin short and stay bounded, since the one that passes the end is walked again, key by key.
        stride = min(16 + 4 * count, 256, limit - count)
        key = next(islice(keys, stride - 1, None), end)
        if key >= end:
            # This stride has passed the end. Go back to the last key, and skip it if an earlier stride has counted it.
            cursor.set_range(last_key)
            rest = takewhile(end.__gt__, islice(cursor.iternext(True, False), 1 if count else 0, None))
            return count + len(list(rest)), None
        count += stride
        last_key = key
    return count, last_key


class VisibleCounts:
    """Counts each database's keys without the reserved ones. Above ``RESERVED_EXACT_MAX`` of those, it estimates."""

    def __init__(self) -> None:
        self._last_counts: dict[int, tuple[int, int, int]] = {}

    def count(self, cursor: Any, database: int, entries: int, now_ms: int) -> int:
        """Return how many of a database's entries are not reserved."""
        counted_ms, entries_at_count, reserved = self._last_counts.get(database, (0, 0, 0))
        # Fast path: every client of a node asks for its status every few seconds.
        is_recent = abs(now_ms - counted_ms) < _REUSE_MS
        is_close = abs(entries - entries_at_count) < reserved // 100  # the earlier count is off by less than 1%
        if reserved <= RESERVED_EXACT_MAX or not (is_recent and is_close):
            has_reserved = cursor.set_range(RESERVED_PREFIX)
            reserved = count_keys(cursor, _RESERVED_END, RESERVED_COUNTED_MAX)[0] if has_reserved else 0
            self._last_counts[database] = now_ms, entries, reserved
        return max(entries - reserved, 0)
