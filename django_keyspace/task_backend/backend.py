"""``KeyspaceBackend``, ``run_tasks()`` and ``task_status()``.

They import the modules that use the models only when called: ``@task`` creates a backend while apps are still loading.
"""

from __future__ import annotations

import dataclasses
from datetime import datetime
from functools import cached_property, partial
from typing import Any, Final

from django.core import checks
from django.tasks import Task, TaskResult, task_backends
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.exceptions import InvalidTask
from django.tasks.signals import task_enqueued

from django_keyspace._utils.quoting import shown
from django_keyspace.task_backend import sql_watch  # noqa: F401 - it must see forks before the first enqueue()
from django_keyspace.task_backend.errors import InvalidSettings
from django_keyspace.task_backend.options import Options, read_options
from django_keyspace.task_backend.status import TaskStatus

_QUEUE_NAME_MAX: Final = 100
"""The index orders only by the beginning of a very long entry."""


class KeyspaceBackend(BaseTaskBackend):
    """The ``BACKEND`` of an entry of ``TASKS``. It stores tasks in a durable alias, for ``manage.py keyspace_worker``."""

    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        self._queues_as_written = params.get("QUEUES", [])
        super().__init__(alias, params)

    @cached_property
    def _options(self) -> Options:
        """The validated settings. The constructor leaves them alone, so that the system checks can report them."""
        return read_options(self.alias, self.options, self._queues_as_written)

    def validate_task(self, task: Task[Any, Any]) -> None:
        """Raise ``InvalidTask`` unless the backend can run a task."""
        if not isinstance(task.run_after, datetime | None):
            raise InvalidTask(
                f"run_after must be a datetime, such as timezone.now() + timedelta(hours=1), not {shown(task.run_after, 80)}."
            )
        if not isinstance(task.queue_name, str) or len(task.queue_name) > _QUEUE_NAME_MAX:
            raise InvalidTask(
                f"queue_name must be text of at most {_QUEUE_NAME_MAX} characters, not {shown(task.queue_name, 80)}."
            )
        super().validate_task(task)

    def enqueue(self, task: Task[Any, Any], args: Any, kwargs: Any) -> TaskResult[Any, Any]:
        """Store a task, and return its result.

        Inside ``kv.atomic()``, the task commits or vanishes with the block. Otherwise it follows an open SQL transaction.

        Raises:
            TypeError: an argument is not a JSON value.
            InvalidTask: a worker could not import the task.
            NoSpace, ValueTooLarge: the store is full, or the arguments are too large.
            NotSupported: a ``kv.atomic()`` block of another alias is open.
        """
        from django_keyspace import kv
        from django_keyspace.task_backend.enqueuing import store_task

        options = self._options
        self.validate_task(task)
        result = store_task(options, task, args, kwargs)
        kv.on_commit(partial(task_enqueued.send, type(self), task_result=result))
        return result

    def get_result(self, result_id: str) -> TaskResult[Any, Any]:
        """Return a task's result. Raises ``TaskResultDoesNotExist`` if the id is unknown, or the result has expired."""
        from django_keyspace.task_backend.results import read_result

        return read_result(self._options, result_id)

    def check(self, **kwargs: Any) -> list[checks.CheckMessage]:
        """Report invalid options and schedules to the system checks."""
        from django_keyspace.task_backend.cron import read_schedules

        try:
            options = self._options
        except InvalidSettings as error:
            return [checks.Error(str(error), id="keyspace.E201")]
        try:
            read_schedules(options)
        except InvalidSettings as error:
            return [checks.Error(str(error), id="keyspace.E202")]
        return []


def keyspace_backend(name: str) -> KeyspaceBackend:
    """Return the backend of an entry of ``TASKS``. Raises InvalidSettings if there is none, or it is another package's."""
    if name not in task_backends:
        raise InvalidSettings(f"There is no entry {name!r} in TASKS. Choices are: {', '.join(task_backends)}.")
    backend = task_backends[name]
    if not isinstance(backend, KeyspaceBackend):
        raise InvalidSettings(
            f"TASKS[{name!r}] uses {type(backend).__name__}. Set its BACKEND to "
            "django_keyspace.task_backend.KeyspaceBackend, or name another entry."
        )
    return backend


def run_tasks(backend: str = "default") -> list[TaskResult[Any, Any]]:
    """Run the due tasks of all queues in the caller's thread, and those that they enqueue. This is meant for tests.

    A task that raises is retried or fails as under a worker. Schedules do not fire, and time limits do not apply.

    Arguments:
        backend: an entry of ``TASKS``.
    Returns:
        A ``TaskResult`` for each attempt, in the order of the attempts. Its status is ``READY`` if a retry will follow.
    Raises:
        NotSupported: a ``kv.atomic()`` block is open.
    """
    task_backend = keyspace_backend(backend)
    options = task_backend._options
    from django_keyspace.task_backend.runner import Runner

    return list(Runner(options, type(task_backend)).run_due_tasks())


def queue_status(backend: str) -> TaskStatus:
    """Like :func:`task_status`, but without the schedules, which would import the site's tasks."""
    options = keyspace_backend(backend)._options
    from django_keyspace.task_backend.survey import read_queues

    return read_queues(options)


def task_status(backend: str = "default") -> TaskStatus:
    """Return the queues, running tasks, workers and schedules of an entry of ``TASKS``.

    The figures come from several reads, so a task that moves meanwhile may be counted twice or not at all.

    Raises:
        ImproperlyConfigured: there is no such entry, or its options are invalid.
    """
    options = keyspace_backend(backend)._options
    from django_keyspace.task_backend.survey import read_next_runs, read_queues

    return dataclasses.replace(read_queues(options), schedules=read_next_runs(options))
