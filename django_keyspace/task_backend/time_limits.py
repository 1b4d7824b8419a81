"""``@time_limit``, and how a worker ends a task that exceeds its limit.

A function gets an exception from an alarm, and a coroutine is cancelled. Neither reaches a task that is stuck in C code or
ignores them. So in a supervised process, a watchdog ends the whole process a third of a lease later.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from datetime import timedelta
from inspect import iscoroutinefunction
from typing import Any, Final

from asgiref.sync import async_to_sync
from django.db import connections
from django.tasks import Task

from django_keyspace._platform.supervision import HAS_ALARM, Watchdog, alarm
from django_keyspace._utils.quoting import shown
from django_keyspace._utils.units import duration_s
from django_keyspace.exceptions import InvalidArgument
from django_keyspace.task_backend.errors import TimeLimitExceeded
from django_keyspace.task_backend.loading import function_of
from django_keyspace.task_backend.options import DURATION_MAX_S, DURATION_MIN_S, Options

_LIMIT: Final = "_keyspace_time_limit"
"""The attribute of a task's function that has its limit in seconds, or None if it is exempt."""
_GRACE_PER_LEASE: Final = 1 / 3
_CANCEL_TIMEOUT_S: Final = 2.0


def time_limit[Target](seconds: float | timedelta | None) -> Callable[[Target], Target]:
    """End each attempt of a task that lasts too long. Put this decorator above or below ``@task``. Other backends ignore it.

    The attempt fails with ``TimeLimitExceeded``, whose traceback shows where the task was. ``@retry`` applies.

    Arguments:
        seconds: the limit, in place of the option ``time_limit``. None exempts the task from that option.
    Raises:
        InvalidArgument: an argument is invalid.
    """
    limit_s = duration_s(seconds)
    is_valid = limit_s is not None and DURATION_MIN_S <= limit_s <= DURATION_MAX_S
    if seconds is not None and not is_valid:
        raise InvalidArgument(
            f"@time_limit takes a number of seconds or a timedelta, from {DURATION_MIN_S} seconds to ten years, or None, "
            f"not {shown(seconds, 80)}. For example, write @time_limit(60)."
        )

    def decorate(target: Target) -> Target:
        function = function_of(target)
        if function is None:
            raise InvalidArgument(f"@time_limit decorates a task or its function, not {shown(target, 80)}.")
        setattr(function, _LIMIT, limit_s)
        return target

    return decorate


def limit_s_of(task: Task[Any, Any], options: Options) -> float | None:
    """Return the seconds for which an attempt of a task may run, or None."""
    limit_s: float | None = getattr(task.func, _LIMIT, options.time_limit_s)
    return limit_s


class TimeLimiter:
    """Calls tasks within their limits.

    Arguments:
        watchdog: None in a process that nothing would replace.

    Attributes:
        has_interrupted: whether a task has exceeded its limit. Threads of that task may still be running.
    """

    def __init__(self, options: Options, watchdog: Watchdog | None = None) -> None:
        self.has_interrupted = False
        self._options = options
        self._watchdog = watchdog

    def call(self, task: Task[Any, Any], args: list[Any], kwargs: dict[str, Any]) -> object:
        """Return what a task returns. Raises TimeLimitExceeded, and whatever the task raises."""
        limit_s = limit_s_of(task, self._options)
        if limit_s is None:
            return task.call(*args, **kwargs)
        grace_s = self._options.lease_s * _GRACE_PER_LEASE
        if iscoroutinefunction(task.func):
            with self._watching(limit_s + grace_s):
                return async_to_sync(self._await_within)(limit_s, task, args, kwargs)
        if not HAS_ALARM or threading.current_thread() is not threading.main_thread():
            with self._watching(limit_s):
                return task.call(*args, **kwargs)

        def interrupt() -> None:
            _cancel_queries()
            raise self._exceeded(limit_s)

        with self._watching(limit_s + grace_s), alarm(limit_s, interrupt):
            return task.call(*args, **kwargs)

    async def _await_within(
        self, limit_s: float, task: Task[Any, Any], args: list[Any], kwargs: dict[str, Any]
    ) -> object:
        try:
            async with asyncio.timeout(limit_s) as timeout:
                return await task.acall(*args, **kwargs)
        except TimeoutError as error:
            if not timeout.expired():  # the task's own
                raise
            # The cause is the cancellation, whose traceback shows where the coroutine was waiting.
            raise self._exceeded(limit_s) from error.__cause__

    def _exceeded(self, limit_s: float) -> TimeLimitExceeded:
        self.has_interrupted = True
        return TimeLimitExceeded(f"The task has exceeded its time limit of {limit_s:g} s.")

    def _watching(self, seconds: float) -> AbstractContextManager[None]:
        return contextlib.nullcontext() if self._watchdog is None else self._watchdog.watching(seconds)


def _cancel_queries() -> None:
    """Cancel this thread's queries in PostgreSQL. It would go on with them, and keep their locks, after a disconnect."""
    for connection in connections.all(initialized_only=True):
        # Only psycopg 3 has this method. Other drivers wait in C code, where no alarm reaches them.
        if cancel := getattr(connection.connection, "cancel_safe", None):
            # The task must end even if the server does not answer.
            with contextlib.suppress(connection.Database.Error):  # type: ignore[attr-defined]
                cancel(timeout=_CANCEL_TIMEOUT_S)


def error_from_stacks(stacks: str) -> TimeLimitExceeded:
    """Return the error of an attempt whose process the watchdog has ended, from what that has written."""
    _heading, _, threads_text = stacks.partition("\n")
    # The main thread, which runs the task, is written last.
    threads = reversed(threads_text.strip().split("\n\n"))
    sites_threads = [thread for thread in threads if "[keyspace-" not in thread.partition("\n")[0]]
    message = "The task has exceeded its time limit, so its process was ended. Its threads were here:"
    return TimeLimitExceeded("\n\n".join([message, *sites_threads]))
