"""Stores a new task. That creates one object, and reads no other, so blocks that enqueue tasks do not conflict."""

from __future__ import annotations

import secrets
import uuid
from functools import partial
from typing import Any, Final

from django.tasks import Task, TaskResult
from django.tasks.exceptions import InvalidTask
from django.utils import timezone

from django_keyspace.exceptions import OUTAGES, NoSpace, ValueTooLarge
from django_keyspace.kv.access.choice import access_to
from django_keyspace.kv.access.storage import Storage, storage_of
from django_keyspace.kv.errors import DuplicateValue
from django_keyspace.task_backend.holds import store_following_sql
from django_keyspace.task_backend.json_text import to_json
from django_keyspace.task_backend.loading import import_task
from django_keyspace.task_backend.models import StoredTask, now_us
from django_keyspace.task_backend.options import Options
from django_keyspace.task_backend.results import result_of
from django_keyspace.task_backend.room import Room
from django_keyspace.task_backend.running import outage_handler

_GROWTH_BYTES: Final = 64 * 1024
"""The room that a task's object needs for its attempts and their errors."""
_RANDOM_BITS: Final = 80
_LEAD_MAX_MS: Final = 60_000
"""How far the time in ids may run ahead of the clock."""

_last_id_ms = 0


def store_task(options: Options, task: Task[Any, Any], args: Any, kwargs: Any) -> TaskResult[Any, Any]:
    """Store a validated task, and return its result. See ``KeyspaceBackend.enqueue()`` for the errors."""
    storage = storage_of(StoredTask, options.alias)
    access_to(storage).require_writable()
    _require_importable(task)
    stored = StoredTask(
        id=_new_id(),
        path=task.module_path,
        args=_arguments_text(task, args),
        kwargs=_arguments_text(task, kwargs),
        backend=options.backend,
        queue_name=task.queue_name,
        rank=-int(task.priority),
        run_after=task.run_after,
        enqueued_at=timezone.now(),
    )
    stored.due_us = stored.first_due_us
    size_bytes = len(stored.args) + len(stored.kwargs)
    value_bytes_max = storage.alias_state.config.store.value_bytes_max
    size_max = max(value_bytes_max - _GROWTH_BYTES, value_bytes_max // 2)
    if size_bytes > size_max:
        raise ValueTooLarge(
            f"The arguments of {task.module_path} take {size_bytes:,} bytes, and the limit is {size_max:,}. The task was "
            "not enqueued. Store the data first and pass its key, or raise the alias's value_bytes_max."
        )
    store_following_sql(storage, options, stored, partial(_insert, storage, stored, size_bytes))
    return result_of(stored, task)


def _insert(storage: Storage, stored: StoredTask, size_bytes: int) -> None:
    """Store a new task. If a running task enqueues it, wait out an outage."""
    wait_out = outage_handler.get()
    while True:
        try:
            Room(storage).add_task(partial(stored.save, force_insert=True, using=storage.alias), size_bytes)
            return
        except DuplicateValue:  # an earlier write has arrived after all
            return
        except OUTAGES as error:
            # Waiting for room could be endless, since it may be this worker that has to make it.
            if wait_out is None or isinstance(error, NoSpace):
                raise
            wait_out(error)


def _require_importable(task: Task[Any, Any]) -> None:
    try:
        import_task(task.module_path)
    except ImportError as error:
        raise InvalidTask(
            f"A worker could not find this task, because {task.module_path} does not name it. Define it at the top "
            "level of a module, with @task above any decorator that wraps the function."
        ) from error


def _arguments_text(task: Task[Any, Any], arguments: object) -> str:
    try:
        return to_json(arguments)
    except (TypeError, ValueError) as error:
        error.add_note(f"The arguments of {task.module_path} must be JSON values. Pass an object by its key.")
        raise


def _new_id() -> str:
    """Return the milliseconds since the epoch and random bits, as a UUID. An automatic id would cost another sync."""
    global _last_id_ms
    id_ms = now_us() // 1000
    # Ids decide the order of tasks that are due at the same moment, as they all are while a test freezes the clock.
    if 0 <= _last_id_ms - id_ms < _LEAD_MAX_MS:
        id_ms = _last_id_ms + 1
    _last_id_ms = id_ms
    return str(uuid.UUID(int=id_ms << _RANDOM_BITS | secrets.randbits(_RANDOM_BITS)))
