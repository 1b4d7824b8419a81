"""The host's clocks, and the log clock that is made from them.

Deadlines are compared with the **log clock**: milliseconds since the epoch that never go back. It runs with the host's monotonic
clock, so a wall clock that is set forward or back neither ends what was to last a minute nor prolongs it. While both agree to a
second, the log clock shows the wall clock's time; otherwise it is drawn towards it by a thousandth of the time that passes.

The last value and the monotonic clock's reading at that moment stand in the store, for all processes of the host. After a
restart of the machine, only the wall clock tells how much time has passed: see :func:`restarted`.

**Frozen time.** freezegun and time-machine give a test's process another time than the host has. Records then expire by that
time, also when it goes back, and the store's log clock does not see it.

Tests of this package replace :func:`wall_ms` and :func:`boot_ms`.
"""

from __future__ import annotations

import time

from django_keyspace._platform import boot_ns as boot_ns
from django_keyspace._platform import real_time_ns
from django_keyspace._platform import steady_s as steady_s

_SAME_PACE_MS = 1000
"""Over so short a time the two clocks are taken to have run alike, which saves busy writers a system call."""


def wall_ms() -> int:
    """The wall clock: milliseconds since the epoch."""
    return time.time_ns() // 1_000_000


def boot_ms() -> int:
    """A clock that never goes back and is the same for all processes of the host, in milliseconds. It counts time in suspend."""
    return boot_ns() // 1_000_000


_AGREE_MS = 1000
"""A wall clock that is no further from the log clock is followed: it was corrected a little, or the clocks' speeds differ."""
_DRAW = 1000
"""One part in so many of the time that passes, the log clock is drawn towards a wall clock that is further away."""


def log_time(last_ms: int, last_boot_ms: int) -> tuple[int, int, int]:
    """The log clock of a store now.

    Arguments:
        last_ms: the log clock at its last known moment.
        last_boot_ms: :func:`boot_ms` at that moment, in this boot of the machine.
    Returns:
        ``(log_time_ms, boot_ms, now_ms)``: what is to be remembered for the next call, and the time by which records
        expire. That is the log time unless a test has frozen time.
    """
    now_ms, now_boot_ms = wall_ms(), boot_ms()
    passed_ms = now_boot_ms - last_boot_ms
    if passed_ms < 0:
        last_ms, last_boot_ms = restarted(last_ms)
        passed_ms = now_boot_ms - last_boot_ms
    ahead_ms = now_ms - last_ms - passed_ms
    if -_AGREE_MS <= ahead_ms <= _AGREE_MS:  # nearly always: every write comes here
        if now_ms < last_ms:
            now_ms = last_ms
        return now_ms, now_boot_ms, now_ms
    log_ms = last_ms + passed_ms
    if is_frozen():
        return log_ms, now_boot_ms, now_ms
    # Counted so that many short steps add up to the same as a long one.
    most_ms = now_boot_ms // _DRAW - last_boot_ms // _DRAW
    log_ms += max(min(ahead_ms, most_ms), -most_ms)
    return log_ms, now_boot_ms, log_ms


def restarted(last_ms: int) -> tuple[int, int]:
    """The log clock after a restart of the machine, when the wall clock counts unless it would go back.

    Arguments:
        last_ms: the log clock before; 0 for a new store.
    Returns:
        ``(log_time_ms, boot_ms)``, to be remembered.
    """
    now_ms = real_time_ns() // 1_000_000 if is_frozen() else wall_ms()
    return max(now_ms, last_ms), boot_ms()


def is_frozen() -> bool:
    """Return whether a test has given this process another time than the host has."""
    return abs(time.time_ns() - real_time_ns()) > _AGREE_MS * 1_000_000


def next_log_time(
    last_ms: int, last_boot_ms: int, given_wall_ms: int | None = None, given_boot_ms: int | None = None
) -> tuple[int, int]:
    """The log clock now.

    Arguments:
        last_ms: the log clock at its last known moment.
        last_boot_ms: :func:`boot_ms` at that moment.
        given_wall_ms: the wall clock, for those who bring clocks of their own; default: :func:`wall_ms`.
        given_boot_ms: the same for :func:`boot_ms`.
    Returns:
        ``(log_time_ms, boot_ms)`` to be remembered for the next call.
    """
    if not last_ms and given_wall_ms is None:
        return restarted(0)
    now_ms = wall_ms() if given_wall_ms is None else given_wall_ms
    if 0 <= now_ms - last_ms < _SAME_PACE_MS:
        return now_ms, last_boot_ms + now_ms - last_ms
    now_boot_ms = boot_ms() if given_boot_ms is None else given_boot_ms
    # A reading below the last one is another boot's: nothing is known about the time in between.
    advance_ms = max(now_boot_ms - last_boot_ms, 0) * 9 // 10
    if now_ms >= last_ms + advance_ms:
        return now_ms, now_boot_ms
    if advance_ms or now_boot_ms < last_boot_ms:
        return last_ms + advance_ms, now_boot_ms
    return last_ms, last_boot_ms


def revision_floor(log_ms: int = 0) -> int:
    """Return a revision above any that a store has handed out so far: the microseconds since the epoch.

    A store that has lost writes continues from here. No store commits a million times a second, so its revisions never catch up
    with the clock. The number stays below 2**53, which Lua and JavaScript hold exactly.

    Arguments:
        log_ms: a time that is known to have passed, in case the wall clock is behind.
    """
    return (restarted(log_ms)[0] + 1) * 1000
