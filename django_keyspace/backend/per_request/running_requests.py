"""Tells whether a call belongs to a running request.

A request is one mutable object, which the tasks and threads that inherit its context share. So they all notice its end.
"""

import functools
from contextvars import ContextVar
from typing import Final

from django.core.signals import request_finished, request_started

from django_keyspace._platform import register_at_fork


class RunningRequest:
    """A request that Django has announced with ``request_started``.

    Attributes:
        has_declared_tags: it has called ``depends_on()``.
        waited_s: how long it has waited for slow calls.
    """

    __slots__ = ("_waited_until_s", "has_declared_tags", "is_running", "waited_s")

    def __init__(self) -> None:
        self.is_running = True
        self.has_declared_tags = False
        self.waited_s = self._waited_until_s = 0.0

    def note_wait(self, began_s: float, now_s: float) -> None:
        """Count the time of a slow call, except where it overlaps an earlier one."""
        self.waited_s += now_s - max(began_s, self._waited_until_s)
        self._waited_until_s = now_s


_own_request: Final[ContextVar[RunningRequest | None]] = ContextVar("django_keyspace_request", default=None)


@functools.cache
def watch() -> None:
    """Start following requests. One that is already running counts as none."""
    request_started.connect(_start)
    request_finished.connect(_finish)
    register_at_fork(after_in_child=_finish)


def current() -> RunningRequest | None:
    """Return the running request of this thread or task, or None."""
    request = _own_request.get()
    return request if request is not None and request.is_running else None


def _start(**details: object) -> None:
    """Receive ``request_started``, and make a new request the current one."""
    _finish()  # a server may have failed to close the previous response
    _own_request.set(RunningRequest())


def _finish(**details: object) -> None:
    """End the current request."""
    if (request := current()) is not None:
        request.is_running = False
