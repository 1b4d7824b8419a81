"""Calls a claimed task, decides what becomes of it, and sends Django's signals."""

from __future__ import annotations

import logging
import os
import signal
from typing import Any, Final

from django.tasks import Task, TaskContext, TaskResult
from django.tasks.base import TaskError
from django.tasks.signals import task_finished, task_started

from django_keyspace.task_backend.errors import summarized, with_error, without_tracebacks
from django_keyspace.task_backend.json_text import to_json
from django_keyspace.task_backend.models import FAILED, READY, SUCCESSFUL, StoredTask, microseconds, now_us
from django_keyspace.task_backend.results import result_of, task_of
from django_keyspace.task_backend.retries import wait_before_retry_s
from django_keyspace.task_backend.time_limits import TimeLimiter
from django_keyspace.task_backend.transitions import Outcome, finished

logger = logging.getLogger("django_keyspace.tasks")

_UNKNOWN_FOR_US: Final = microseconds(600)
"""How long a task that cannot be imported waits for a worker with newer code."""
_UNKNOWN_PAUSE_MIN_US: Final = microseconds(2)
_UNKNOWN_PAUSE_MAX_US: Final = microseconds(20)
_WAIT_MAX_S: Final = 100 * 365 * 86_400
_SMALL_RESULT_BYTES: Final = 1000
"""Up to this size, an error would need about as much room as the return value."""


class Attempt:
    """One run of a claimed task.

    Arguments:
        stored: the task as its claim has left it.
        sender: the backend's class, for signals.

    Attributes:
        task: Django's task, or None if it cannot be imported.
    """

    def __init__(self, stored: StoredTask, sender: type) -> None:
        self.stored = stored
        self.task: Task[Any, Any] | None = None
        self._sender = sender

    def run(self, limiter: TimeLimiter | None = None) -> Outcome:
        """Call the task's function, and return the outcome to store. Without a limiter, it may take any time."""
        try:
            self.task = task_of(self.stored)
        except (Exception, SystemExit) as error:
            return self._unknown(error)
        result = result_of(self.stored, self.task)
        task_started.send_robust(self._sender, task_result=result)
        process_id = os.getpid()
        try:
            return_value = _call(result, limiter)
        except BaseException as error:
            # A child that the task has forked must exit, and not go on as a second worker.
            if os.getpid() != process_id or _is_interrupt(error):
                raise
            return self._raised(error, result)
        try:
            return Outcome(finished(SUCCESSFUL) | {"return_value": to_json(return_value), "unknown_since_us": None})
        except Exception as error:
            error.add_note("The task has run, but its return value is not a JSON value.")
            return self._failed(error)

    def ended_by(self, error: BaseException) -> Outcome:
        """Return the outcome of an attempt that another process has run, as if the task had raised an error."""
        self.task = _task_or_none(self.stored)
        if self.task is None:
            return self._failed(error)
        return self._raised(error, result_of(self.stored, self.task))

    def smaller(self, outcome: Outcome, refusal: Exception) -> Outcome | None:
        """Return an outcome to store in place of one that the store has refused for its size. None if there is none."""
        if len(outcome.changes.get("return_value", "")) > _SMALL_RESULT_BYTES:
            refusal.add_note("The task has run, but its return value cannot be stored.")
            return self._failed(refusal)
        errors = outcome.changes.get("errors", self.stored.errors)
        for fewer_errors in (summarized(errors), without_tracebacks(errors)):
            if fewer_errors != errors:
                return outcome._replace(changes=outcome.changes | {"errors": fewer_errors})
        return None

    def _failed(self, error: BaseException) -> Outcome:
        errors = with_error(self.stored.errors, error)
        return Outcome(finished(FAILED) | {"errors": errors, "unknown_since_us": None}, error)

    def _raised(self, error: BaseException, result: TaskResult[Any, Any]) -> Outcome:
        failures = self.stored.failures + 1
        changes = self._failed(error).changes | {"failures": failures}
        result.errors.append(TaskError(**changes["errors"][-1]))  # for the backoff to see
        wait_s = wait_before_retry_s(result, error, failures)
        if wait_s is not None:
            changes.update(status=READY, finished_at=None, due_us=now_us() + microseconds(min(wait_s, _WAIT_MAX_S)))
        return Outcome(changes, error)

    def _unknown(self, error: BaseException) -> Outcome:
        """Put back a task that cannot be imported. During a deploy, new code enqueues tasks that old workers lack."""
        stored = self.stored
        since_us = stored.unknown_since_us or now_us()
        waited_us = now_us() - since_us
        if waited_us >= _UNKNOWN_FOR_US:
            return self._failed(error)
        pause_us = min(max(waited_us, _UNKNOWN_PAUSE_MIN_US), _UNKNOWN_PAUSE_MAX_US)
        changes = {"status": READY, "due_us": now_us() + pause_us, "unknown_since_us": since_us}
        # The task has not started, so this claim does not count as an attempt.
        changes["worker_ids"] = stored.worker_ids[:-1]
        if not changes["worker_ids"]:
            changes.update(started_at=None, last_attempted_at=None)
        if stored.unknown_since_us is not None:
            return Outcome(changes)  # the error is stored and logged already
        return Outcome(changes | {"errors": with_error(stored.errors, error)}, error)


def _task_or_none(stored: StoredTask) -> Task[Any, Any] | None:
    try:
        return task_of(stored)
    except Exception:  # this process has other code than the one that ran the task
        return None


def _call(result: TaskResult[Any, Any], limiter: TimeLimiter | None) -> object:
    context: list[object] = [TaskContext(task_result=result)] if result.task.takes_context else []
    if limiter is None:
        return result.task.call(*context, *result.args, **result.kwargs)
    return limiter.call(result.task, [*context, *result.args], result.kwargs)


def _is_interrupt(error: BaseException) -> bool:
    """Return whether an error may be Ctrl-C. A worker has its own handler, so there it comes from the task."""
    return isinstance(error, KeyboardInterrupt) and signal.getsignal(signal.SIGINT) is signal.default_int_handler


def announce_stored(stored: StoredTask, error: BaseException | None, sender: type) -> None:
    """Like :func:`announce`, for an attempt of another process."""
    announce(stored, _task_or_none(stored), error, sender)


def announce(
    stored: StoredTask, task: Task[Any, Any] | None, error: BaseException | None, sender: type
) -> TaskResult[Any, Any] | None:
    """Send ``task_finished`` for the stored end of an attempt, or log why the task waits again.

    Returns:
        The result, or None if the task cannot be imported.
    """
    result = None if task is None else result_of(stored, task)
    if stored.status == READY:
        if error is not None:
            wait_s = max(stored.due_us - now_us(), 0) / 1_000_000
            logger.warning(
                "Task id=%s path=%s is tried again in %.0f s", stored.id, stored.path, wait_s, exc_info=error
            )
    elif result is None:
        logger.error("Task id=%s path=%s state=%s", stored.id, stored.path, stored.status, exc_info=error)
    elif error is None:
        task_finished.send_robust(sender, task_result=result)
    else:
        traceback = error.__traceback__
        try:
            raise error
        except BaseException:  # Django's receiver logs the exception that is being handled
            error.__traceback__ = traceback
            task_finished.send_robust(sender, task_result=result)
    return result
