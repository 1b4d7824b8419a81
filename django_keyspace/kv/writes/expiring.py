"""Keeps the objects that are about to expire from holding up a bulk write.

A commit requires each of its objects to be as it was read, and no turn holds off an expiry. So if objects expire more often
than an attempt takes, the write could never succeed. It then commits the lasting objects together, and the others after them.
"""

from django_keyspace.kv.access.base import Access
from django_keyspace.kv.writes.write_plans import Write
from django_keyspace.operations.steps import Steps
from django_keyspace.store.records.record import deadline_of

SOON_MS = 3000
"""Longer than an attempt of the largest commit takes."""


def split_off_expiring(access: Access, writes: list[Write]) -> Steps[tuple[list[Write], list[Write]]]:
    """Return the writes of lasting objects, and those of objects that expire soon.

    The second list is empty unless one of the objects has expired already.
    """
    with_deadline = [write for write in writes if _deadline_ms(write)]
    if not with_deadline:
        return writes, []
    # Only the store knows its clock. The last object to expire is the likeliest to be there still.
    latest = max(with_deadline, key=_deadline_ms)
    left_ms = yield from access.ttl_ms(latest.key)
    if left_ms is None or left_ms < 0:
        return writes, []
    now_ms = _deadline_ms(latest) - left_ms
    if min(map(_deadline_ms, with_deadline)) > now_ms:
        return writes, []
    lasting: list[Write] = []
    expiring: list[Write] = []
    for write in writes:
        expires_soon = 0 < _deadline_ms(write) <= now_ms + SOON_MS
        (expiring if expires_soon else lasting).append(write)
    return lasting, expiring


def _deadline_ms(write: Write) -> int:
    """Return the deadline that an object had when it was read, or 0 if it had none."""
    deadline_ms: int = deadline_of(write.old)[0] if write.old else 0
    return deadline_ms
