"""A backend for ``django.tasks``, whose tasks are objects of a durable alias. See docs/howto/tasks.md.

The package is not called ``tasks``, because Celery imports that module from every installed app. Importing it defines
no model, since a site may use ``@retry`` with another backend.
"""

from django_keyspace.task_backend.backend import KeyspaceBackend, run_tasks
from django_keyspace.task_backend.errors import WorkerLost
from django_keyspace.task_backend.retries import retry

__all__ = ["KeyspaceBackend", "WorkerLost", "retry", "run_tasks"]
