"""Returns a job to its queue if its soft time limit has ended its wait to send its next attempt.

``Task.retry`` turns a failed send into ``Reject(requeue=False)``, which deletes the job despite ``acks_late``.
"""

import functools
import logging
from traceback import walk_tb
from typing import Any

from celery.exceptions import Reject, SoftTimeLimitExceeded
from celery.signals import task_postrun

from django_keyspace.backend.celery_writes import alias_in_url

logger = logging.getLogger("django_keyspace.backend")


@functools.cache  # once for each process, which opens many connections
def watch() -> None:
    """Look at the outcome of each task that this process or its forks run."""
    task_postrun.connect(_requeue_if_unsent)


def _requeue_if_unsent(task: Any = None, task_id: str = "", retval: object = None, **details: object) -> None:
    """After a task has run, requeue its job if it has ``acks_late``, and its retry timed out on this broker."""
    if not isinstance(retval, Reject):
        return
    if not task.acks_late:
        return
    if not _is_raised_by_retry(retval):
        return
    if alias_in_url(task.app.conf.broker_write_url) is None:  # a process may have several apps
        return
    if not isinstance(retval.reason, SoftTimeLimitExceeded):
        return
    retval.requeue = True  # the worker reads this exception after the signal
    logger.warning(
        "The task %s[%s] could not send its retry, and will run again: %r", task.name, task_id, retval.reason
    )


def _is_raised_by_retry(rejection: BaseException) -> bool:
    """Tell Celery's rejection from a task's own, which may give the same reason."""
    functions = [frame.f_code.co_qualname for frame, _ in walk_tb(rejection.__traceback__)]
    return functions[-1:] == ["Task.retry"]
