"""Reads the status of queues. It counts entries of the index, and loads only the tasks that are running."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime

from django.conf import settings
from django.tasks import DEFAULT_TASK_QUEUE_NAME
from django.utils import timezone

from django_keyspace.kv.access.storage import Storage, storage_of
from django_keyspace.task_backend.cron import next_moment_s, read_schedules
from django_keyspace.task_backend.index import TaskIndex
from django_keyspace.task_backend.models import (
    FAILED,
    READY,
    RUNNING,
    SUCCESSFUL,
    StoredTask,
    StoredWorker,
    microseconds,
    now_us,
)
from django_keyspace.task_backend.options import Options
from django_keyspace.task_backend.status import QueueStatus, RunningTask, ScheduleStatus, TaskStatus, WorkerStatus
from django_keyspace.task_backend.worker_ids import host_and_pid


@dataclass(slots=True)
class _Tally:
    """The figures of a queue so far.

    Attributes:
        started_us, finished_us: the latest start of a task that is still running, and the latest end of a task.
    """

    due: int = 0
    deferred: int = 0
    running: int = 0
    failed: int = 0
    wait_us: int = 0
    started_us: int = 0
    finished_us: int = 0


def read_queues(options: Options) -> TaskStatus:
    """Return the status of an entry without its schedules, which would import the site's tasks."""
    storage = storage_of(StoredTask, options.alias)
    workers = _read_workers(options)
    names = {*(options.queue_names or [DEFAULT_TASK_QUEUE_NAME])}
    names.update(name for worker in workers for name in worker.queue_names or ())
    tallies = defaultdict(_Tally, {name: _Tally() for name in names})
    _count_waiting(storage, options, tallies)
    # In the order in which a task passes them, so that a busy worker's progress cannot slip between two reads.
    running = _read_running(storage, options, tallies)
    _count_finished(storage, options, tallies)
    queues = {
        name: QueueStatus(
            due=tally.due,
            deferred=tally.deferred,
            running=tally.running,
            failed=tally.failed,
            wait_seconds=tally.wait_us / 1_000_000,
            workers=sum(_serves(worker, name) for worker in workers),
            is_stalled=_is_stalled(name, tallies, workers, options),
        )
        for name, tally in sorted(tallies.items())
    }
    return TaskStatus(frozendict(queues), running, workers)


def read_next_runs(options: Options) -> tuple[ScheduleStatus, ...]:
    """Return the schedules of an entry. Raises InvalidSettings."""
    statuses = []
    for schedule in read_schedules(options):
        moment_s = next_moment_s(schedule.cron, now_us() / 1_000_000)
        next_run = None
        if moment_s != float("inf"):
            next_run = datetime.fromtimestamp(moment_s, timezone.get_default_timezone())
            if not settings.USE_TZ:
                next_run = next_run.replace(tzinfo=None)
        statuses.append(ScheduleStatus(schedule.name, schedule.task.module_path, schedule.cron, next_run))
    return tuple(statuses)


def _read_workers(options: Options) -> tuple[WorkerStatus, ...]:
    statuses = []
    for worker in StoredWorker.objects.using(options.alias).filter(backend=options.backend).order_by("id"):
        host, pid = host_and_pid(worker.id)
        queue_names = None if worker.queue_names is None else tuple(worker.queue_names)
        statuses.append(WorkerStatus(worker.id, host, pid, queue_names, worker.concurrency, worker.started_at))
    return tuple(statuses)


def _count_waiting(storage: Storage, options: Options, tallies: dict[str, _Tally]) -> None:
    index = TaskIndex(storage)
    moment_us = now_us()
    for lane in index.lanes([READY, options.backend], 1):
        tally = tallies[index.queue_name_of(lane)]
        tally.due += index.count_due(lane, moment_us)
        tally.deferred += index.count_later(lane, moment_us)
        tally.wait_us = max(tally.wait_us, moment_us - lane.due_us_of(lane.entries[0]))


def _read_running(storage: Storage, options: Options, tallies: dict[str, _Tally]) -> tuple[RunningTask, ...]:
    running = {}  # a renewal moves an entry, so that the listing may meet it twice
    held_keys = set()
    for key, record in TaskIndex(storage).records([RUNNING, options.backend]):
        task = storage.codec.instance(record)
        if task.status != RUNNING or key in running or key in held_keys:
            continue
        tally = tallies[task.queue_name]
        if task.is_held:
            held_keys.add(key)
            tally.deferred += 1
            continue
        host, pid = host_and_pid(task.worker_ids[-1])
        running[key] = RunningTask(task.id, task.path, task.queue_name, task.last_attempted_at, host, pid)
        tally.running += 1
        tally.started_us = max(tally.started_us, microseconds(task.last_attempted_at.timestamp()))
    return tuple(sorted(running.values(), key=lambda task: task.started_at))


def _count_finished(storage: Storage, options: Options, tallies: dict[str, _Tally]) -> None:
    index = TaskIndex(storage)
    for status in (SUCCESSFUL, FAILED):
        for lane in index.lanes([status, options.backend], 1):
            tally = tallies[index.queue_name_of(lane)]
            tally.finished_us = max(tally.finished_us, index.last_due_us(lane))
            if status == FAILED:
                tally.failed += index.count_later(lane, -1)


def _serves(worker: WorkerStatus, queue_name: str) -> bool:
    return worker.queue_names is None or queue_name in worker.queue_names


def _is_stalled(name: str, tallies: dict[str, _Tally], workers: Sequence[WorkerStatus], options: Options) -> bool:
    """Return whether a queue has waited for too long, and is not merely behind other work."""
    if options.stalled_after_s is None:
        return False
    patience_us = microseconds(options.stalled_after_s)
    if tallies[name].wait_us < patience_us:
        return False
    progress_us = 0
    for other_name, other in tallies.items():
        other_workers = [worker for worker in workers if _serves(worker, other_name)]
        if other_name == name or any(_serves(worker, name) for worker in other_workers):
            progress_us = max(progress_us, other.started_us, other.finished_us)
        elif not other_workers:
            # A worker without a record is busy there, as with --batch. It may turn to this queue next.
            progress_us = max(progress_us, other.started_us)
    return now_us() - progress_us >= patience_us
