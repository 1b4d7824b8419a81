"""A backend for ``django.tasks``, whose tasks are objects of a durable alias. See docs/howto/tasks.md.

The package is not called ``tasks``, because Celery imports that module from every installed app. Importing it defines
no model, since a site may use ``@retry`` with another backend.
"""

from django_keyspace.task_backend.backend import KeyspaceBackend, run_tasks, task_status
from django_keyspace.task_backend.errors import TimeLimitExceeded, TransactionLost, WorkerLost
from django_keyspace.task_backend.retries import retry
from django_keyspace.task_backend.status import QueueStatus, RunningTask, ScheduleStatus, TaskStatus, WorkerStatus
from django_keyspace.task_backend.time_limits import time_limit

__all__ = [
    "KeyspaceBackend",
    "QueueStatus",
    "RunningTask",
    "ScheduleStatus",
    "TaskStatus",
    "TimeLimitExceeded",
    "TransactionLost",
    "WorkerLost",
    "WorkerStatus",
    "retry",
    "run_tasks",
    "task_status",
    "time_limit",
]
