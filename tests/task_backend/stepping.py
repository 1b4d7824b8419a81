"""Workers that a test moves one step at a time."""

from collections.abc import Callable
from typing import Any

from django_keyspace.task_backend.backend import keyspace_backend


def new_runner(queue_names: list[str] | None = None) -> Any:
    from django_keyspace.task_backend.runner import Runner

    backend = keyspace_backend("default")
    return Runner(backend._options, type(backend), queue_names)


def new_worker() -> Any:
    from django_keyspace.task_backend.worker import Assignment, LoneWorker

    backend = keyspace_backend("default")
    return LoneWorker(backend._options, type(backend), Assignment())


def new_upkeep(runner: Any = None) -> Any:
    from django_keyspace.task_backend.upkeep import Upkeep

    runner = runner or new_runner()
    return Upkeep(runner.options, runner.sender, runner.room, lambda: runner.claims)


def claim_and_stall() -> Any:
    """Return a runner that has claimed a task, and does nothing more."""
    runner = new_runner()
    assert runner._claim_task(None)
    return runner


def stored_tasks() -> Any:
    from django_keyspace.task_backend.models import StoredTask

    return StoredTask.objects.all()


def intercept(monkeypatch: Any, hook: Callable[..., Any]) -> None:
    """Pass the operations on tasks through ``hook(send, *call)``."""
    storage = new_runner().storage
    send = storage._send_operation
    monkeypatch.setattr(storage, "_send_operation", lambda *call: hook(send, *call))
