"""Finds a task by its dotted path, and the function of a task."""

from __future__ import annotations

from types import FunctionType
from typing import Any

from django.tasks import Task
from django.utils.module_loading import import_string


def import_task(path: str) -> Task[Any, Any]:
    """Return the task with a path. Raises ImportError if there is none, and whatever importing its module raises."""
    task = import_string(path)
    # What the store names must not be able to call any other function.
    if not isinstance(task, Task):
        raise ImportError(f"{path} is not a task. Decorate it with django.tasks.task.")
    return task


def function_of(target: object) -> FunctionType | None:
    """Return the function that a decorator above or below ``@task`` marks, or None if the target has none."""
    function = target.func if isinstance(target, Task) else target
    return function if isinstance(function, FunctionType) else None
