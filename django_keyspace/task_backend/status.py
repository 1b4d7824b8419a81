"""What ``task_status()`` returns."""

from dataclasses import dataclass
from datetime import datetime


@dataclass(frozen=True, slots=True)
class QueueStatus:
    """The tasks of one queue.

    Attributes:
        due: how many could start now.
        deferred: how many wait for their ``run_after``, their next attempt or their SQL transaction.
        running, failed: how many have that status.
        wait_seconds: for how long the oldest due task has been due, or 0.
        workers: how many resident workers serve the queue.
        is_stalled: a task has waited for ``stalled_after``, and the queue's workers have started or finished none in that time.
    """

    due: int
    deferred: int
    running: int
    failed: int
    wait_seconds: float
    workers: int
    is_stalled: bool


@dataclass(frozen=True, slots=True)
class RunningTask:
    """A task that a worker has claimed.

    Attributes:
        path: the dotted path of its function.
        started_at: when this attempt began.
        host, pid: the process that runs it. Both are None under a worker of 0.20.0.
    """

    id: str
    path: str
    queue_name: str
    started_at: datetime
    host: str | None
    pid: int | None


@dataclass(frozen=True, slots=True)
class WorkerStatus:
    """A ``keyspace_worker`` without ``--batch``. One that was killed stays listed for up to 30 seconds.

    Attributes:
        host, pid: its first process, which takes the signals.
        queue_names: None if it serves all queues.
        concurrency: how many tasks it runs at once.
    """

    id: str
    host: str | None
    pid: int | None
    queue_names: tuple[str, ...] | None
    concurrency: int
    started_at: datetime


@dataclass(frozen=True, slots=True)
class ScheduleStatus:
    """An entry of the option ``schedules``.

    Attributes:
        path: the dotted path of its task.
        next_run: its next moment, or None if no later date matches.
    """

    name: str
    path: str
    cron: str
    next_run: datetime | None


@dataclass(frozen=True, slots=True)
class TaskStatus:
    """The state of an entry of ``TASKS``.

    Attributes:
        queues: by name. They are the entry's ``QUEUES``, and any others that have tasks or workers.
        running: the longest first.
    """

    queues: frozendict[str, QueueStatus]
    running: tuple[RunningTask, ...]
    workers: tuple[WorkerStatus, ...]
    schedules: tuple[ScheduleStatus, ...] = ()
