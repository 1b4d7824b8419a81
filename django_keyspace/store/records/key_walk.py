"""Walks over a database's keys in order. Every listing, search and count of keys comes here, and so leaves out the reserved ones.

Only a prefix that begins with ``RESERVED_PREFIX`` reaches those, or a read ``with_reserved``. The results of a logged
write are replicated state, so the reads in an entry that earlier releases apply must still list them.
"""

from __future__ import annotations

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
    """Return the keys, or keys and records, from ``start_key`` on. They continue past the end of the prefix."""
    if with_reserved or not spans_reserved(prefix):
        return _walk(cursor, prefix, start_key, forward, values)

    def parts() -> Iterator[Iterator[Any]]:
        low: Any = (RESERVED_PREFIX,) if values else RESERVED_PREFIX
        high: Any = (_RESERVED_END,) if values else _RESERVED_END
        yield takewhile(low.__gt__ if forward else high.__le__, _walk(cursor, prefix, start_key, forward, values))
        beyond = max(start_key, _RESERVED_END) if forward else min(start_key or RESERVED_PREFIX, RESERVED_PREFIX)
        yield _walk(cursor, prefix, beyond, forward, values)

    return chain.from_iterable(parts())


def _walk(cursor: Any, prefix: bytes, start_key: bytes, forward: bool, values: bool) -> Iterator[Any]:
    if forward:
        found = cursor.set_range(max(start_key, prefix)) if start_key or prefix else cursor.first()
        return iter(cursor.iternext(True, values) if found else ())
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


def count_keys(cursor: Any, end: bytes, most: int) -> tuple[int, bytes | None]:
    """Count the keys from the cursor up to ``end``. Return their number, and the last one if that is ``most``.

    Fast path: no record is read, and C code skips over the keys in growing strides.
    """
    number = 0
    last = cursor.key()
    keys = cursor.iternext(True, False)
    while number < most:
        # Strides begin short and stay bounded, since the one that passes the end is walked again, key by key.
        stride = min(16 + 4 * number, 256, most - number)
        key = next(islice(keys, stride - 1, None), end)
        if key >= end:
            cursor.set_range(last)
            rest = takewhile(end.__gt__, islice(cursor.iternext(True, False), 1 if number else 0, None))
            return number + len(list(rest)), None
        number += stride
        last = key
    return number, last


class VisibleCounts:
    """Counts each database's keys without the reserved ones. Above ``RESERVED_EXACT_MAX`` of those, it estimates."""

    def __init__(self) -> None:
        self._latest: dict[int, tuple[int, int, int]] = {}

    def count(self, cursor: Any, database: int, entries: int, now_ms: int) -> int:
        """Return how many of a database's entries are not reserved."""
        then_ms, then_entries, reserved = self._latest.get(database, (0, 0, 0))
        # Fast path: every client of a node asks for its status every few seconds.
        is_recent = abs(now_ms - then_ms) < _REUSE_MS
        is_close = abs(entries - then_entries) < reserved // 100  # the earlier count is off by less than 1%
        if reserved <= RESERVED_EXACT_MAX or not (is_recent and is_close):
            is_any = cursor.set_range(RESERVED_PREFIX)
            reserved = count_keys(cursor, _RESERVED_END, RESERVED_COUNTED_MAX)[0] if is_any else 0
            self._latest[database] = now_ms, entries, reserved
        return max(entries - reserved, 0)
