"""Notices a node that does not answer calls whose callers were cancelled before they could report a timeout."""

import asyncio
from collections.abc import Callable
from typing import Final

from django_keyspace._platform import steady_s
from django_keyspace.client import timers

GRACE_S: Final = 0.25
"""The time that an event loop gets to send its calls and read their answers, after other code may have blocked it."""
_LATE_S: Final = 0.05


def was_blocked(due_s: float) -> bool:
    """Return True if a moment has passed so long ago that the event loop must have been blocked then."""
    return steady_s() - due_s > _LATE_S


class Silence:
    """Watches one node on behalf of the cancelled calls of all event loops.

    A cancellation says nothing about the node, because a site's own timeout can be very short. A timeout is reported only
    once the node has had as much time as a waiting caller would have given it.

    Arguments:
        timed_out: reports a timeout, with the current time and whether the call was a write that the node may have received.
        answered: reports that the node has sent something after such a timeout.

    Attributes:
        arrivals: how often data has arrived from the node. A call reads this when it begins.
    """

    def __init__(self, timed_out: Callable[[float, bool], None], answered: Callable[[], None]) -> None:
        self.arrivals = 0
        self._on_timeout = timed_out
        self._on_data_after_timeout = answered
        self._has_reported_timeout = False
        self._waited_s = 0.0
        self._counted_until_s = 0.0

    def end(self) -> None:
        """Note that data has arrived."""
        self.arrivals += 1
        self._waited_s = 0.0
        if self._has_reported_timeout:
            self._has_reported_timeout = False
            self._on_data_after_timeout()

    def report(self, is_sent_write: bool = False) -> None:
        """Report that a cancelled call has timed out. A connection does this for the calls that it has sent."""
        self._has_reported_timeout = True
        self._waited_s = 0.0
        self._on_timeout(steady_s(), is_sent_write)

    def watch_unsent(self, arrivals: int, until_s: float) -> None:
        """Report the timeout of a cancelled call that had no connection yet, unless the node sends something first.

        Arguments:
            arrivals: the value of :attr:`arrivals` when the call began.
            until_s: when the attempt would have timed out.
        """
        if was_blocked(until_s):  # the attempt to connect has timed out too, so even a healthy node sends nothing
            return
        now_s = steady_s()
        # Other code may have blocked the loop until now, so give it time to connect.
        due_s = max(until_s, now_s + GRACE_S)

        def report_if_still_silent() -> None:
            if self.arrivals == arrivals and not was_blocked(due_s):
                self.report()

        timers.call_later(asyncio.get_running_loop(), due_s - now_s, report_if_still_silent)

    def add_wait(self, arrivals: int, began_s: float, until_s: float, is_sent_write: bool = False) -> None:
        """Add a cancelled call's wait to the total, and report a timeout once that is as long as one attempt.

        A timer cannot do this under WSGI, where each async view has its own event loop, which ends with the view.

        Arguments:
            arrivals: the value of :attr:`arrivals` when the call began.
            began_s, until_s: when the attempt began, and when it would have timed out.
            is_sent_write: whether the call is a write that the node may have received.
        """
        # The wait says nothing against a node that has sent data meanwhile, or if the loop was blocked.
        if self.arrivals != arrivals or was_blocked(until_s):
            return
        now_s = steady_s()
        self._waited_s += now_s - max(began_s, self._counted_until_s)  # of calls that overlap, only one counts
        self._counted_until_s = now_s
        if self._waited_s >= until_s - began_s:
            self.report(is_sent_write)
