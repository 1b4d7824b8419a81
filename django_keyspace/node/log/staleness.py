"""Computes how stale a follower's copy is, from the leader's heartbeats and the locally applied entries."""

from collections import deque
from typing import Final, NamedTuple

from django_keyspace.node.io.clock import NodeClock

NOTES_MAX: Final = 64
DRIFT_DIVISOR: Final = 6
"""The log clock may lose one part in this many against another node's monotonic clock, through slewing and drift."""


class _Note(NamedTuple):
    """According to a leader, no entry after `commit` was acknowledged at this moment of the local monotonic clock."""

    commit: int
    moment_ms: int


class Freshness:
    """Tracks how stale a follower's store may be.

    Hearing from a leader says nothing about a copy that lags far behind. What counts is the last moment at which the
    leader had committed no more than this node has applied.

    A heartbeat that was delayed, in the network or while this process was paused, describes an earlier moment. Its log
    time shows how much earlier: it lags further behind the local monotonic clock than that of other heartbeats. The first
    heartbeat after a start has no other to compare with, so its delay goes unnoticed.

    Arguments:
        clock: the node's clock, which timestamps heartbeats.
    """

    def __init__(self, clock: NodeClock) -> None:
        self._clock = clock
        self._notes: deque[_Note] = deque()
        self._current_at_ms: int | None = None
        self._baseline_offset_ms: int | None = None
        self._heard_ms = 0

    def heard(self, leader_commit: int, log_ms: int) -> None:
        """Note the moment, on the local clock, at which the leader had acknowledged no entry after ``leader_commit``.

        ``log_ms`` is the leader's log time in the heartbeat. The local clock minus that time is the heartbeat's
        *offset*. The smallest offset so far is the baseline, which counts as no delay. A heartbeat whose offset is 200
        ms above the baseline was delayed by that much, so its note is dated 200 ms back.
        """
        now_ms = self._clock.monotonic_ms()
        offset_ms = now_ms - log_ms
        if self._baseline_offset_ms is None:
            self._baseline_offset_ms = offset_ms
        # The baseline may rise slowly, since the two clocks can drift apart.
        drift_allowance_ms = (now_ms - self._heard_ms) // DRIFT_DIVISOR
        self._baseline_offset_ms = min(offset_ms, self._baseline_offset_ms + drift_allowance_ms)
        self._heard_ms = now_ms
        notes = self._notes
        while notes and notes[-1].commit >= leader_commit:
            notes.pop()  # the new note supersedes it: a later moment, and no higher index
        notes.append(_Note(leader_commit, now_ms - (offset_ms - self._baseline_offset_ms)))
        if len(notes) > NOTES_MAX:  # thin out the notes; a lagging copy then looks a little staler
            self._notes = deque(list(notes)[::2])  # the oldest stays, or that copy might never reach a note

    def age_ms(self, applied_index: int) -> int | None:
        """Return an upper bound on the staleness of a copy at `applied_index`, or None if it is unknown."""
        notes = self._notes
        while notes and notes[0].commit <= applied_index:
            moment_ms = notes.popleft().moment_ms
            self._current_at_ms = max(moment_ms, self._current_at_ms or moment_ms)
        return None if self._current_at_ms is None else max(self._clock.monotonic_ms() - self._current_at_ms, 0)
