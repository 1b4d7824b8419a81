"""Decides when followers learn of a commit: with the next entry, or in a message of its own.

A message per commit to each follower would cost both sides about as much as the entry itself. Under load, the next
entry carries the commit index a moment later. If none follows, the index is sent after a few milliseconds, so that
reads on followers stay fresh.
"""

from collections.abc import Callable
from typing import Final

from django_keyspace.node.io.interfaces import Scheduler

NOTICE_MS: Final = 5


class CommitNotifier:
    """Sends followers the commit index when no other message carries it.

    Arguments:
        scheduler: the node's loop.
        is_busy: whether an entry is in flight, which suggests that more will follow.
        flush: schedules a flush of the driver.
    """

    def __init__(self, scheduler: Scheduler, is_busy: Callable[[], bool], flush: Callable[[], None]) -> None:
        self._scheduler = scheduler
        self._is_busy = is_busy
        self._flush = flush
        self._is_waiting = False
        self._is_due = False

    def committed(self) -> None:
        """Note a new commit, and schedule a notification."""
        if not self._is_waiting:
            self._is_waiting = True
            self._scheduler.call_later(NOTICE_MS, self._notify_if_idle)

    def _notify_if_idle(self) -> None:
        if self._is_busy():
            self._scheduler.call_later(NOTICE_MS, self._notify_if_idle)
        else:
            self._is_waiting = False
            self._is_due = True
            self._flush()

    def pop_due(self) -> bool:
        """Return True, once, when the followers are due to get the commit index."""
        is_due, self._is_due = self._is_due, False
        return is_due
