"""Kyoto Tycoon's expiration times, which count whole seconds."""

from time import time_ns

from django_keyspace.operations import DEADLINE_MS_MAX, Expire
from django_keyspace.protocol.kyoto_report import NEVER_S
from django_keyspace.store.records.record import deadline_of


def expire_of(seconds: int) -> Expire:
    """Convert Kyoto's expiration time to the ``expire`` argument of an operation.

    A positive number counts seconds from now, and a negative one seconds since the epoch. 0 means the end of the
    current second. A very large number means no expiry.
    """
    if abs(seconds) >= min(NEVER_S, DEADLINE_MS_MAX // 1000):
        return None
    if seconds == 0:
        return 1000 - time_ns() // 1_000_000 % 1000
    return seconds * 1000 if seconds > 0 else ("at", -seconds * 1000)


def expires_s(record: bytes) -> int:
    """Return a record's expiration time in seconds since the epoch."""
    (deadline_ms,) = deadline_of(record)
    return deadline_ms // 1000 if deadline_ms else NEVER_S
