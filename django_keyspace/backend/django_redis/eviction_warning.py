"""Warns a site that has not chosen whether the keys of its Redis client may be evicted. Redis keeps them by default."""

from __future__ import annotations

import logging
from typing import Final

from django_keyspace._utils.quoting import without_passwords
from django_keyspace.backend.config.options import Config
from django_keyspace.operations import BLOCKS, CHANGES, Call

logger = logging.getLogger("django_keyspace.backend")

_warned: Final[set[tuple[str, int]]] = set()


def warn_if_write(call: Call, config: Config) -> bool:
    """Log the warning, once for each database in a process. Returns False if the call only reads."""
    if not _may_write(call):
        return False
    written = config.as_written
    if (written.location, written.database) not in _warned:
        _warned.add((written.location, written.database))
        logger.warning(
            "Unlike Redis, the cache at %s (database %d) evicts the keys of its Redis client when it is full, and drops them "
            "after a power cut. For queues, locks, settings or cacheops, use an alias with 'evictable': False in OPTIONS. "
            "If these keys may be lost, set 'evictable': True, which ends this warning.",
            without_passwords(written.location),
            written.database,
        )
    return True


def _may_write(call: Call) -> bool:
    name = call[0]
    if name in BLOCKS:
        inner_calls = call[-1]
        return any(map(_may_write, inner_calls))
    return name in CHANGES
