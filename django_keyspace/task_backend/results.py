"""Turns stored tasks into Django's ``TaskResult``."""

from __future__ import annotations

import dataclasses
import json
import re
from typing import Any, Final

from django.tasks import Task, TaskResult, TaskResultStatus
from django.tasks.base import TaskError
from django.tasks.exceptions import TaskResultDoesNotExist

from django_keyspace._utils.quoting import shown
from django_keyspace.kv.access.choice import access_to
from django_keyspace.kv.access.storage import storage_of
from django_keyspace.kv.reads.by_key import load
from django_keyspace.task_backend.loading import import_task
from django_keyspace.task_backend.models import READY, StoredTask
from django_keyspace.task_backend.options import Options

RESULT_ID: Final = re.compile(r"[0-9a-f-]{36}")


def read_result(options: Options, result_id: object) -> TaskResult[Any, Any]:
    """Return the result with an id, which may be a ``UUID``. Raises TaskResultDoesNotExist."""
    storage = storage_of(StoredTask, options.alias)
    stored = None
    if RESULT_ID.fullmatch(str(result_id)):
        stored = storage._run(load(access_to(storage), storage.meta.make_key(str(result_id))))
    if stored is None:
        raise TaskResultDoesNotExist(f"There is no task with the id {shown(result_id, 80)}, or its result has expired.")
    return result_of(stored, task_of(stored))


def task_of(stored: StoredTask) -> Task[Any, Any]:
    """Return a stored task's ``Task`` as it was enqueued. Raises what :func:`import_task` raises."""
    defined = import_task(stored.path)
    values = {field.name: getattr(defined, field.name) for field in dataclasses.fields(defined)}
    values.update(
        priority=-stored.rank, backend=stored.backend, queue_name=stored.queue_name, run_after=stored.run_after
    )
    # using() would validate the task again, and strand it if a deploy has removed its queue from the settings.
    task = object.__new__(type(defined))
    for name, value in values.items():
        object.__setattr__(task, name, value)
    return task


def result_of(stored: StoredTask, task: Task[Any, Any]) -> TaskResult[Any, Any]:
    """Return the result of a stored task. It shares no list with that object."""
    result: TaskResult[Any, Any] = TaskResult(
        task=task,
        id=stored.id,
        status=TaskResultStatus(READY if stored.is_held else stored.status),
        enqueued_at=stored.enqueued_at,
        started_at=stored.started_at,
        finished_at=stored.finished_at,
        last_attempted_at=stored.last_attempted_at,
        args=json.loads(stored.args),
        kwargs=json.loads(stored.kwargs),
        backend=stored.backend,
        errors=[TaskError(**error) for error in stored.errors],
        worker_ids=[] if stored.is_held else list(stored.worker_ids),
    )
    if stored.return_value is not None:
        object.__setattr__(result, "_return_value", json.loads(stored.return_value))
    return result
