"""Validates the option ``schedules``, and computes when each one fires."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

from django.tasks import Task
from django.tasks.exceptions import InvalidTask
from django.utils import timezone

from django_keyspace._utils.quoting import shown
from django_keyspace._utils.signatures import signature_of
from django_keyspace.task_backend.errors import InvalidSettings
from django_keyspace.task_backend.json_text import to_json
from django_keyspace.task_backend.loading import import_task
from django_keyspace.task_backend.options import Options, checked_dict

_KEYS: Final = ("task", "cron", "args", "kwargs")
_NAME_MAX: Final = 100
_SHORT_NAMES: Final = frozendict(
    {
        "@hourly": "0 * * * *",
        "@daily": "0 0 * * *",
        "@midnight": "0 0 * * *",
        "@weekly": "0 0 * * 0",
        "@monthly": "0 0 1 * *",
        "@yearly": "0 0 1 1 *",
        "@annually": "0 0 1 1 *",
    }
)
_SPACED_COMMA: Final = re.compile(r"\s*,\s*")
_RANGE_TO_SUNDAY: Final = re.compile(r"\b(mon|tue|wed|thu|fri|sat|[1-6])-(?:sun|0)\b", re.IGNORECASE)
"""Sunday is both 0 and 7, and only the latter can end such a range."""


@dataclass(frozen=True, slots=True)
class Schedule:
    """One entry of the option ``schedules``."""

    name: str
    task: Task[Any, Any]
    cron: str
    args: list[Any]
    kwargs: dict[str, Any]


def next_moment_s(cron: str, after_s: float) -> float:
    """Return the timestamp of an expression's first moment after another, in ``TIME_ZONE``. Infinity if there is none."""
    from cronsim import CronSim

    fields = _fields_of(cron)
    # From the minute before, since the present one may have later seconds.
    start = datetime.fromtimestamp(after_s - 60, timezone.get_default_timezone())
    seconds = sorted(CronSim(" ".join(fields), start).seconds)
    # cronsim follows cron's rules for daylight saving only with five fields.
    minutes = CronSim(" ".join(fields[-5:]), start)
    timestamps = (minute.timestamp() + second for minute in minutes for second in seconds)
    # In the hour that repeats when the clocks go back, cronsim may also begin with a moment of its first pass.
    return next((timestamp for timestamp in timestamps if timestamp > after_s), float("inf"))


def _fields_of(cron: str) -> list[str]:
    """Return the fields of an expression as people write it, in the form that cronsim takes."""
    text = _SHORT_NAMES.get(cron.strip().lower(), cron)
    fields = _SPACED_COMMA.sub(",", text).split()
    if fields:
        fields[-1] = _RANGE_TO_SUNDAY.sub(r"\1-7", fields[-1])
    return fields


def read_schedules(options: Options) -> list[Schedule]:
    """Return the schedules of an entry of ``TASKS``. This imports their tasks. Raises InvalidSettings."""
    where = f"TASKS[{options.backend!r}]['OPTIONS']['schedules']"
    if not isinstance(options.schedules, Mapping):
        raise InvalidSettings(f"{where} must be a dict of schedules by name, not {shown(options.schedules, 80)}.")
    schedules = []
    for name, entry in options.schedules.items():
        if not isinstance(name, str) or len(name) > _NAME_MAX:
            raise InvalidSettings(f"{where}: a name is text of at most {_NAME_MAX} characters, not {shown(name, 80)}.")
        entry_where = f"{where}[{name!r}]"
        values = checked_dict(entry_where, entry, _KEYS)
        task = _checked_task(f"{entry_where}['task']", values.get("task"), options.backend)
        cron = _checked_cron(f"{entry_where}['cron']", values.get("cron"))
        args, kwargs = _checked_arguments(entry_where, task, values.get("args", []), values.get("kwargs", {}))
        schedules.append(Schedule(name, task, cron, args, kwargs))
    return schedules


def _checked_task(where: str, path: object, backend: str) -> Task[Any, Any]:
    if not isinstance(path, str):
        raise InvalidSettings(f"{where} must be a dotted path, such as 'shop.tasks.digest', not {shown(path, 80)}.")
    try:
        return import_task(path).using(backend=backend)
    except (ImportError, InvalidTask) as error:
        raise InvalidSettings(f"{where} is {path!r}, which cannot be enqueued: {error}") from error


def _checked_cron(where: str, cron: object) -> str:
    try:
        from cronsim import CronSimError
    except ImportError as error:
        raise InvalidSettings(f"{where} needs cronsim. Run: pip install 'django-keyspace[cron]'") from error
    form = "Write the minute, hour, day, month and weekday, such as '30 3 * * *'. The second may come before them."
    if not isinstance(cron, str):
        raise InvalidSettings(f"{where} is {shown(cron, 80)}. {form}")
    if cron.strip().startswith("@") and cron.strip().lower() not in _SHORT_NAMES:
        raise InvalidSettings(f"{where} is {cron!r}. The short names are: {', '.join(_SHORT_NAMES)}.")
    try:
        first_moment_s = next_moment_s(cron, timezone.now().timestamp())
    except CronSimError as error:
        raise InvalidSettings(f"{where} is {cron!r}: {error}. {form}") from error
    if first_moment_s == float("inf"):
        raise InvalidSettings(f"{where} is {cron!r}, which no date matches. {form}")
    return cron


def _checked_arguments(where: str, task: Task[Any, Any], args: Any, kwargs: Any) -> tuple[list[Any], dict[str, Any]]:
    if not isinstance(args, list | tuple) or not isinstance(kwargs, Mapping):
        raise InvalidSettings(f"{where}: 'args' must be a list, and 'kwargs' a dict.")
    context = [None] if task.takes_context else []
    try:
        args, kwargs = json.loads(to_json([args, kwargs]))
        # A decorator may supply some of the arguments that the signature shows.
        if not hasattr(task.func, "__wrapped__"):
            signature_of(task.func).bind(*context, *args, **kwargs)
    except (TypeError, ValueError) as error:
        raise InvalidSettings(f"{where}: {task.module_path} cannot take these arguments: {error}.") from error
    return args, kwargs
