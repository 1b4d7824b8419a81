"""The stored form of tasks, schedules and workers. Only sites that use the backend import this module.

Workers of two releases share these objects. A new index would need ``keyspace_reindex``, so the one index stays as it is.
Moments that workers compare are microseconds since the epoch, which mean the same under every ``TIME_ZONE``.
"""

import time
from typing import Any, Final

from django.db import models
from django.tasks import TaskResultStatus

import django_keyspace.kv  # noqa: F401 - before its submodules, or two importing threads can deadlock
from django_keyspace.kv.model import Model
from django_keyspace.task_entries import tasks_alias

READY: Final = "READY"
RUNNING: Final = "RUNNING"
FAILED: Final = "FAILED"
SUCCESSFUL: Final = "SUCCESSFUL"

INDEX_FIELDS: Final = ("status", "backend", "queue_name", "rank", "due_us")


def now_us() -> int:
    """Return the wall clock's microseconds since the epoch."""
    return time.time_ns() // 1000


def microseconds(seconds: float) -> int:
    """Convert a duration or a timestamp."""
    return round(seconds * 1_000_000)


class StoredTask(Model):
    """A task with its result.

    Attributes:
        id: a UUID that begins with the time of enqueuing.
        path: the dotted path of the ``Task``.
        args, kwargs, return_value: JSON text, which unlike a ``JSONField`` takes any integer and any string.
        rank: the negated priority.
        due_us: when a ready task may start, when a running one's lease ends, and when a finished one ended.
        claim: the random token of the latest attempt. It is empty if that attempt was taken from its worker.
            A held task has the kind of its hold here.
        is_overdue: the attempt's lease has ended once without a renewal.
        failures, losses: how many attempts have raised, and how many have lost their workers.
        unknown_since_us: since when workers have been unable to import the task.
    """

    id: Any = models.TextField(primary_key=True)
    path: Any = models.TextField("task")
    args: Any = models.TextField()
    kwargs: Any = models.TextField()
    backend: Any = models.TextField()
    queue_name: Any = models.TextField("queue")
    rank: Any = models.IntegerField()
    run_after: Any = models.DateTimeField(null=True)

    status: Any = models.TextField(choices=TaskResultStatus.choices, default=READY)
    enqueued_at: Any = models.DateTimeField()
    started_at: Any = models.DateTimeField(null=True)
    last_attempted_at: Any = models.DateTimeField(null=True)
    finished_at: Any = models.DateTimeField(null=True)
    return_value: Any = models.TextField(null=True)
    errors: Any = models.JSONField(default=list)
    worker_ids: Any = models.JSONField(default=list)

    due_us: Any = models.BigIntegerField()
    claim: Any = models.TextField(default="")
    is_overdue: Any = models.BooleanField(default=False)
    failures: Any = models.IntegerField(default=0)
    losses: Any = models.IntegerField(default=0)
    unknown_since_us: Any = models.BigIntegerField(null=True)

    class Meta:
        """The admin offers no way to add a task."""

        app_label = "django_keyspace"
        using = tasks_alias() or "default"
        indexes = [INDEX_FIELDS]
        default_permissions = ("view", "change", "delete")
        verbose_name = "task"

    def __str__(self) -> str:
        return f"{self.path} ({self.id})"

    @property
    def is_held(self) -> bool:
        """Whether the task waits for its SQL transaction. It is stored as running, so that no worker claims it."""
        return bool(self.status == RUNNING and self.started_at is None)

    @property
    def is_hold_lost(self) -> bool:
        """Whether the task has failed because its hold has run out."""
        return bool(self.status == FAILED and self.started_at is None)

    @property
    def first_due_us(self) -> int:
        """The task's original place among those of its priority."""
        moments = filter(None, [self.enqueued_at, self.run_after])
        return microseconds(max(moment.timestamp() for moment in moments))


class StoredSchedule(Model):
    """When a schedule of the settings last fired, or else when a worker first saw its expression.

    Attributes:
        cron: the expression with its time zone, which 0.20.0 leaves out. A suffix marks a removed schedule.
    """

    backend: Any = models.TextField()
    name: Any = models.TextField()
    cron: Any = models.TextField()
    fired_us: Any = models.BigIntegerField()

    class Meta:
        """Schedules have no page in the admin."""

        app_label = "django_keyspace"
        using = tasks_alias() or "default"
        key = ("backend", "name")
        default_permissions = ()
        verbose_name = "schedule"


class StoredWorker(Model):
    """A resident worker. The object expires unless that worker renews it.

    Attributes:
        queue_names: None for all queues.
    """

    id: Any = models.TextField(primary_key=True)
    backend: Any = models.TextField()
    queue_names: Any = models.JSONField(null=True)
    concurrency: Any = models.IntegerField()
    started_at: Any = models.DateTimeField()

    class Meta:
        """Workers have no page in the admin."""

        app_label = "django_keyspace"
        using = tasks_alias() or "default"
        default_permissions = ()
        verbose_name = "worker"
