"""Stores tagged values and invalidates tags, with operations that every release has.

An invalidation deletes the tag's record, which outdates the values that are stored. The *log* catches the values that are still
being computed: each invalidation appends an entry with a hash of the tag. A computation reads the log at its start, and again
after it has read its tag records. If one of its tags was logged in between, or the two logs do not connect, the value is not
stored. So losing the log or a tag record can only cause misses.

The log's first entry identifies it, and stays when the log is trimmed.
"""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Sequence
from typing import Final

from django_keyspace._utils.checksum import crc32
from django_keyspace.backend.fallbacks import OUTAGES
from django_keyspace.backend.tagging.computations import UNKNOWN_START, Dependencies
from django_keyspace.conf import REQUEST
from django_keyspace.exceptions import NoSpace
from django_keyspace.operations import Value, ops, value_too_large
from django_keyspace.operations.steps import Steps
from django_keyspace.store.record import HEADER_BYTES, Flag, ValueType, revision_of, unchanged
from django_keyspace.store.tag_records import LOG_KEY, OUTDATED, new_tag_record, tag_key, tagged_value

_ENTRY_BYTES: Final = 8
"""Four random bytes, and a hash of the tag's key."""
_ENTRIES_KEPT: Final = 256
_ENTRIES_FROM: Final = HEADER_BYTES + _ENTRY_BYTES


def read_start(database: int, consistency: str) -> Steps[bytes]:
    """Return the log, as the start of a computation. Creates it if it is missing.

    At the level ``request``, the log comes from the process's copy, so no value that the computation reads there is older.
    """
    level = REQUEST if consistency == REQUEST else "safe"
    (log,) = yield from _read(database, [LOG_KEY], level)
    if log is None or len(log) <= _ENTRIES_FROM:
        with contextlib.suppress(NoSpace):
            yield from ops.append(database, LOG_KEY, _bytes(secrets.token_bytes(2 * _ENTRY_BYTES)), None)
        (log,) = yield from _read(database, [LOG_KEY], level)
    return log or UNKNOWN_START


def invalidate(database: int, keys: Sequence[bytes]) -> Steps[bool]:
    """Invalidate the tags with these keys. Returns True."""
    if len(keys) <= _ENTRIES_KEPT:
        entries = _bytes(b"".join(secrets.token_bytes(4) + _hash(key) for key in keys))
        with contextlib.suppress(NoSpace):
            logged, deleted = yield from ops.batch(
                [("append", database, LOG_KEY, entries, None), ("delete_many", database, keys)]
            )
            if logged[0] == deleted[0] == "ok":
                if logged[1] > 2 * _ENTRIES_KEPT * _ENTRY_BYTES:
                    with contextlib.suppress(*OUTAGES):
                        yield from _trim_log(database)
                return True
    yield from ops.delete_many(database, [LOG_KEY, *keys])
    return True


def with_tags(database: int, values: Sequence[Value], tags: Dependencies, limit_bytes: int) -> Steps[list[Value]]:
    """Wrap values with their tags, or replace them with ``OUTDATED`` if a tag was invalidated since the start.

    Raises:
        ValueTooLarge: a value and its tags together exceed the limit.
    """
    if tags.start == UNKNOWN_START:
        return [OUTDATED] * len(values)
    keys = sorted(tag_key(tags.key_prefix, name) for name in tags.names)
    *records, log = yield from _read(database, [*keys, LOG_KEY])
    if missing := [key for key, record in zip(keys, records, strict=True) if record is None]:
        # Slightly less than the value's size, so that eviction tends to choose the value first.
        value_bytes = (min(len(value[2]) for value in values) + sum(map(len, keys))) * 3 // 4
        yield from ops.batch([("set", database, key, new_tag_record(value_bytes), None, "absent") for key in missing])
        *records, log = yield from _read(database, [*keys, LOG_KEY])
    found = {key: record for key, record in zip(keys, records, strict=True) if record is not None}
    if len(found) < len(keys) or (tags.start is not None and _may_be_invalidated(found, tags.start, log)):
        return [OUTDATED] * len(values)
    wrapped = [tagged_value(value, keys, list(found.values())) for value in values]
    if (size_bytes := max(len(value[2]) for value in wrapped)) > limit_bytes:
        raise value_too_large(size_bytes, limit_bytes)
    return wrapped


def _may_be_invalidated(records: dict[bytes, bytes], start: bytes, log: bytes | None) -> bool:
    if log is None or log[HEADER_BYTES:_ENTRIES_FROM] != start[HEADER_BYTES:_ENTRIES_FROM]:
        return True
    # A tag record from before the start has survived, so its tag was not invalidated, however many others were.
    newer = [key for key, record in records.items() if revision_of(record) > revision_of(start)]
    position = log.find(start[-_ENTRY_BYTES:], _ENTRIES_FROM)
    if position < 0:
        return bool(newer)
    logged = {log[at + 4 : at + _ENTRY_BYTES] for at in range(position + _ENTRY_BYTES, len(log), _ENTRY_BYTES)}
    return bool(logged) and not logged.isdisjoint(map(_hash, newer))


def _trim_log(database: int) -> Steps[None]:
    (log,) = yield from _read(database, [LOG_KEY])
    if log is not None and len(log) > 2 * _ENTRIES_KEPT * _ENTRY_BYTES:
        shorter = _bytes(log[HEADER_BYTES:_ENTRIES_FROM] + log[-_ENTRIES_KEPT * _ENTRY_BYTES :])
        yield from ops.cas(database, unchanged(LOG_KEY, log), shorter, None)


def _read(database: int, keys: Sequence[bytes], level: str = "safe") -> Steps[Sequence[bytes | None]]:
    records: Sequence[bytes | None] = (yield from ops.at(level, 0, None, ("get_many", database, keys)))[0]
    return records


def _hash(key: bytes) -> bytes:
    return crc32(key).to_bytes(4, "little")


def _bytes(payload: bytes) -> Value:
    return int(ValueType.BYTES), int(Flag.EVICTABLE), payload
