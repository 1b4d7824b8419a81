"""Lets async work finish although its caller is cancelled, as a view is when its visitor leaves."""

import asyncio
import contextvars
import logging
from collections.abc import Callable, Coroutine
from typing import Any, Final

from asgiref.sync import sync_to_async

from django_keyspace.client import timers

logger = logging.getLogger("django_keyspace.backend")


GRACE_S: Final = 0.25
"""A cancelled caller waits this long for the work. That is usually enough, and a site's timeout still works in an outage."""

_unattended: Final[set[asyncio.Task[Any]]] = set()
"""The tasks whose callers have left. An event loop refers to its tasks only weakly."""


class _LastingTask[R](asyncio.Task[R]):
    """A task that ``asyncio.run()`` waits for at its end, instead of cancelling it. Under WSGI, each view has such an end."""

    def cancel(self, msg: object = None) -> bool:
        return False


async def run_to_completion[R](work: Coroutine[Any, Any, R]) -> R:
    """Await a coroutine in a task of its own, which no cancellation interrupts, and return its result.

    A cancelled caller waits up to ``GRACE_S`` for the work, and then raises ``CancelledError`` in any case. The work continues,
    and an error in it is logged.
    """
    context = contextvars.copy_context()
    task = _LastingTask(work, context=context)
    try:
        # Unlike "await task", this does not pass a cancellation on to the task.
        await asyncio.wait([task])
    except asyncio.CancelledError:
        task.add_done_callback(_log_error)
        try:
            await timers.wait(task, GRACE_S)
        finally:
            # An event loop refers to its tasks only weakly, so keep this one alive until it is done.
            _unattended.add(task)
            task.add_done_callback(_unattended.discard)
        raise
    for variable, value in context.items():  # as if the work had run in the caller's task
        variable.set(value)
    return task.result()


def leave_running(work: Coroutine[Any, Any, None]) -> None:
    """Run the clean-up of a cancelled caller in a task of its own, and do not wait for it."""
    task = _LastingTask(work)
    task.add_done_callback(_log_error)
    _unattended.add(task)
    task.add_done_callback(_unattended.discard)


def has_caller_left() -> bool:
    """Return whether the running task is work of :func:`run_to_completion` that has outlasted its caller."""
    return asyncio.current_task() in _unattended


async def call_in_thread[R](function: Callable[[], R]) -> R:
    """Like ``sync_to_async(function)()``, but it also works once the caller's request has ended, and its thread with it.

    The function runs in the request's thread if that is still possible, and otherwise in a thread of the event loop's pool.
    """
    has_begun = False

    def call_in_request_thread() -> R:
        nonlocal has_begun
        has_begun = True
        return function()

    if not has_caller_left():
        try:
            return await sync_to_async(call_in_request_thread)()
        except RuntimeError:
            # asgiref refuses the call if the caller has outlasted its request, as under asyncio.shield(). If the function has
            # begun, the error is its own.
            if has_begun:
                raise
    return await sync_to_async(_outside_request, thread_sensitive=False)(function)


def _outside_request[R](function: Callable[[], R]) -> R:
    from django.db import close_old_connections  # a cache needs no database otherwise

    try:
        return function()
    finally:
        close_old_connections()  # as at the end of a request


def _log_error(task: asyncio.Task[Any]) -> None:
    if task.cancelled():
        return
    error = task.exception()
    if error is not None:
        logger.warning("A call has failed after its caller was cancelled: %r", error, exc_info=error)
