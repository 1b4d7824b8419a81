"""``@retry``, and the wait before a task's next attempt."""

from __future__ import annotations

import inspect
import logging
import random
from collections.abc import Callable
from datetime import timedelta
from typing import Any, Final, NamedTuple, overload

from django.tasks import TaskResult

from django_keyspace._utils.quoting import shown
from django_keyspace._utils.units import checked_integer
from django_keyspace.backend.arguments.timeouts import checked_seconds
from django_keyspace.exceptions import InvalidArgument
from django_keyspace.task_backend.loading import function_of

logger = logging.getLogger("django_keyspace.tasks")

type Backoff = Callable[[BaseException, Any], float | timedelta | None]

_POLICY: Final = "_keyspace_retry"
"""The attribute of a task's function that has its :class:`_Policy`."""
_FIRST_WAIT_S: Final = 5
_WAIT_MAX_S: Final = 3600
_DOUBLINGS_MAX: Final = 10
_RANDOM: Final = random.SystemRandom()  # tasks may seed the global generator


class _Policy(NamedTuple):
    max_attempts: int
    backoff: Backoff | None


@overload
def retry[Target](function: Target, /) -> Target: ...
@overload
def retry[Target](*, max_attempts: int = 5, backoff: Backoff | None = None) -> Callable[[Target], Target]: ...
def retry(function: Any = None, /, *, max_attempts: int = 5, backoff: Backoff | None = None) -> Any:
    """Run a task again if it raises. Put this decorator above or below ``@task``. Other backends ignore it.

    Arguments:
        max_attempts: how many attempts may raise before the task fails. Attempts that lose their worker do not count.
        backoff: a function of the exception and the ``TaskResult``. It returns the seconds until the next attempt, or
            None to give up. By default, the wait doubles from five seconds to an hour, and varies at random.
    Raises:
        InvalidArgument: an argument is invalid.
    """
    checked_integer("max_attempts", max_attempts, least=1, then=".")
    if backoff is not None and (not callable(backoff) or inspect.iscoroutinefunction(backoff)):
        raise InvalidArgument(
            f"backoff must be a sync function, not {shown(backoff, 80)}. For a fixed wait, write "
            "backoff=lambda exception, task_result: 60."
        )

    def decorate(target: Any) -> Any:
        task_function = function_of(target)
        if task_function is None:
            raise InvalidArgument(
                f"@retry decorates a task or its function, not {shown(target, 80)}. Its arguments are keywords: "
                "@retry(max_attempts=3)."
            )
        setattr(task_function, _POLICY, _Policy(max_attempts, backoff))
        return target

    return decorate if function is None else decorate(function)


def wait_before_retry_s(result: TaskResult[Any, Any], error: BaseException, failures: int) -> float | None:
    """Return the seconds until a task's next attempt, or None if it gets none. ``failures`` includes this error."""
    policy: _Policy | None = getattr(result.task.func, _POLICY, None)
    if policy is None or failures >= policy.max_attempts:
        return None
    if policy.backoff is not None:
        try:
            wait = policy.backoff(error, result)
            return None if wait is None else checked_seconds("The result of backoff", wait, 0)
        except Exception:
            logger.exception("The backoff of %s has failed, so the default one applies.", result.task.module_path)
    wait_s: float = _FIRST_WAIT_S * 2 ** min(failures - 1, _DOUBLINGS_MAX)
    # Tasks that have failed together must not all return at the same moment.
    return min(wait_s * _RANDOM.uniform(1, 1.25), _WAIT_MAX_S)
