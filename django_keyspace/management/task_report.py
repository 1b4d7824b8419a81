"""The part of ``keyspace_status`` about the queues of ``django.tasks``. Sites without the backend import nothing of it."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final

from django.core.management.base import CommandError
from django.utils import timezone

from django_keyspace.exceptions import KeyspaceError
from django_keyspace.management.base import Options
from django_keyspace.task_entries import named_aliases, tasks_alias
from django_keyspace.tools.cluster.health import Health, Verdict
from django_keyspace.tools.output.tables import counted, duration, plain, table
from django_keyspace.tools.targets import UnusedStore, target_from

if TYPE_CHECKING:
    from django_keyspace.task_backend.status import QueueStatus, RunningTask, TaskStatus

_QUEUE_HEADS: Final = ("queue", "due", "deferred", "running", "failed", "longest wait", "workers")
_RUNNING_HEADS: Final = ("running task", "id", "queue", "for", "host", "pid")
_WORKER_HEADS: Final = ("worker's host", "pid", "queues", "concurrency", "up")
_SCHEDULE_HEADS: Final = ("schedule", "task", "cron", "next run")
_NOTHING: Final = "-"


class TaskReport:
    """The status of all entries of ``TASKS``, unless the command's flags name another store than theirs.

    Attributes:
        statuses, errors: by the name of the entry.
    """

    def __init__(self, options: Options) -> None:
        self.statuses: dict[str, TaskStatus] = {}
        self.errors: dict[str, str] = {}
        alias = None if options["location"] else tasks_alias()
        if alias is None or options["using"] not in (None, alias):
            return
        from django_keyspace.task_backend import task_status

        for backend in named_aliases():
            try:
                target_from({"using": alias})  # a report must not create the store
                self.statuses[backend] = task_status(backend)
            except UnusedStore:
                return
            except (KeyspaceError, CommandError) as error:
                self.errors[backend] = str(error)

    def as_json(self) -> dict[str, Any]:
        """Return the entry ``tasks`` of the output of ``--json``, or nothing."""
        entries = {backend: _plain_data(status) for backend, status in self.statuses.items()}
        entries |= {backend: {"error": error} for backend, error in self.errors.items()}
        return {"tasks": entries} if entries else {}

    def lines(self) -> Iterator[str]:
        """Yield the tables of each entry."""
        for backend, status in self.statuses.items():
            yield ""
            yield plain(f"Tasks of TASKS[{backend!r}]:")
            yield from table(_QUEUE_HEADS, [_queue_row(name, queue) for name, queue in status.queues.items()])
            for heads, rows in _further_tables(status):
                if rows:
                    yield ""
                    yield from table(heads, rows)

    def warnings(self) -> list[str]:
        """Return a sentence for each stalled queue, and for each entry that cannot be read."""
        warnings = [
            f"The tasks of TASKS[{backend!r}] cannot be read: {error}" for backend, error in self.errors.items()
        ]
        for backend, status in self.statuses.items():
            warnings += _about_stalls(backend, status)
        return warnings


def task_findings(alias: str) -> Iterator[Verdict]:
    """Yield a warning for each stalled queue, if an alias holds the site's tasks. Its store must exist."""
    if alias != tasks_alias():
        return
    from django_keyspace.task_backend.backend import queue_status

    for backend in named_aliases():
        try:
            warnings = _about_stalls(backend, queue_status(backend))
        except KeyspaceError as error:
            warnings = [f"The tasks of TASKS[{backend!r}] cannot be read: {error}"]
        for warning in warnings:
            yield Verdict(Health.WARNING, warning)


def _about_stalls(backend: str, status: TaskStatus) -> list[str]:
    return [
        f"The queue {name!r} of TASKS[{backend!r}] is stalled, with {counted(queue.due, 'due task')} and a wait of "
        f"{duration(queue.wait_seconds * 1000)}. {_likely_cause(name, queue, status)}"
        for name, queue in status.queues.items()
        if queue.is_stalled
    ]


def _likely_cause(name: str, queue: QueueStatus, status: TaskStatus) -> str:
    suspects = [task for task in status.running if task.queue_name == name]
    if not suspects and not queue.workers:
        return "No worker serves it: start manage.py keyspace_worker."
    # Its workers may hang in the task of another queue.
    suspects = suspects or list(status.running)
    if not suspects:
        return "Its workers take no tasks: see their log."
    task = suspects[0]
    process = "" if task.host is None else f" in process {task.pid} on {task.host}"
    return f"{task.path} (id {task.id}) has been running for {_since(task.started_at)}{process}."


def _queue_row(name: str, queue: QueueStatus) -> list[str]:
    counts = [f"{count:,}" for count in (queue.due, queue.deferred, queue.running, queue.failed)]
    wait = duration(queue.wait_seconds * 1000) if queue.due else _NOTHING
    return [name, *counts, wait, str(queue.workers)]


def _running_row(task: RunningTask) -> list[str]:
    return [
        task.path,
        task.id,
        task.queue_name,
        _since(task.started_at),
        task.host or _NOTHING,
        str(task.pid or _NOTHING),
    ]


def _further_tables(status: TaskStatus) -> Iterator[tuple[tuple[str, ...], list[list[str]]]]:
    yield _RUNNING_HEADS, list(map(_running_row, status.running))
    worker_rows = []
    for worker in status.workers:
        queues = "all" if worker.queue_names is None else ",".join(worker.queue_names)
        worker_rows.append(
            [str(worker.host), str(worker.pid), queues, str(worker.concurrency), _since(worker.started_at)]
        )
    yield _WORKER_HEADS, worker_rows
    schedule_rows = []
    for schedule in status.schedules:
        next_run = _NOTHING if schedule.next_run is None else schedule.next_run.isoformat(" ", "seconds")
        schedule_rows.append([schedule.name, schedule.path, schedule.cron, next_run])
    yield _SCHEDULE_HEADS, schedule_rows


def _since(moment: datetime) -> str:
    return duration(max(timezone.now().timestamp() - moment.timestamp(), 0) * 1000)


def _plain_data(value: Any) -> Any:
    """Return a status, or a part of one, as JSON values."""
    if dataclasses.is_dataclass(value):
        return {field.name: _plain_data(getattr(value, field.name)) for field in dataclasses.fields(value)}
    if isinstance(value, frozendict):
        return {name: _plain_data(item) for name, item in value.items()}
    if isinstance(value, tuple):
        return list(map(_plain_data, value))
    return value.isoformat() if isinstance(value, datetime) else value
