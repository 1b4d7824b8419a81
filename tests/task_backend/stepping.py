"""Workers that a test moves one step at a time."""

from typing import Any

from django_keyspace.task_backend.backend import keyspace_backend


def new_runner(queue_names: list[str] | None = None) -> Any:
    from django_keyspace.task_backend.runner import Runner

    backend = keyspace_backend("default")
    return Runner(backend._options, type(backend), queue_names)


def new_worker() -> Any:
    from django_keyspace.task_backend.worker import Worker

    backend = keyspace_backend("default")
    return Worker(backend._options, type(backend), None, None)


def new_upkeep(runner: Any = None) -> Any:
    from django_keyspace.task_backend.upkeep import Upkeep

    return Upkeep(runner or new_runner())


def claim_and_stall() -> Any:
    """Return a runner that has claimed a task, and does nothing more."""
    runner = new_runner()
    assert runner._claim_task(None)
    return runner


def stored_tasks() -> Any:
    from django_keyspace.task_backend.models import StoredTask

    return StoredTask.objects.all()
