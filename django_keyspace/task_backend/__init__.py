"""A backend for ``django.tasks``, whose tasks are objects of a durable alias. See docs/howto/tasks.md.

The package is not called ``tasks``, because Celery imports that module from every installed app. Importing it defines
no model, since a site may use ``@retry`` with another backend.
"""

import django
from django.core.exceptions import ImproperlyConfigured

if django.VERSION < (6, 0):
    raise ImproperlyConfigured(
        f"django_keyspace.task_backend needs django.tasks, which came with Django 6.0, and this is Django "
        f"{django.get_version()}. Upgrade Django, or run your jobs with Celery and django_keyspace.celery_broker."
    )

from django_keyspace.task_backend.backend import KeyspaceBackend, run_tasks
from django_keyspace.task_backend.errors import WorkerLost
from django_keyspace.task_backend.retries import retry

__all__ = ["KeyspaceBackend", "WorkerLost", "retry", "run_tasks"]
