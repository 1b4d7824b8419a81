"""Fires a schedule once across all workers. The task commits with the time of the firing, so there is no leader."""

import contextlib
from collections.abc import Sequence
from typing import Final

from django.utils import timezone

from django_keyspace import kv
from django_keyspace.task_backend.cron import Schedule, next_moment_s
from django_keyspace.task_backend.models import StoredSchedule, now_us
from django_keyspace.task_backend.options import Options

_REMOVED: Final = " (removed)"
"""Ends the stored definition of a schedule that some worker's settings lack."""
_RESTART_MAX_S: Final = 3600
"""For so long, such a schedule still makes up for a moment. Its own workers may only be restarting, beside others."""


class Scheduler:
    """One worker's part in a schedule.

    Attributes:
        definition: what decides the schedule's moments, as it is stored.
    """

    def __init__(self, options: Options, schedule: Schedule) -> None:
        self._options = options
        self._schedule = schedule
        self._next_s: float | None = None
        self.name = schedule.name
        self.definition = f"{schedule.cron} TZ={timezone.get_default_timezone_name()}"

    @property
    def has_looked(self) -> bool:
        """Whether this worker has compared the stored schedule with its own."""
        return self._next_s is not None

    def fire_if_due(self) -> float:
        """Enqueue the task if a moment has come since the last firing. Returns the seconds until the next moment."""
        if self._next_s is None or self._next_s <= now_us() / 1_000_000:
            # After a conflict, another worker has been faster, and the next call reads what it has stored.
            with contextlib.suppress(kv.Conflict):
                with kv.atomic(using=self._options.alias):
                    next_s = self._fire()
                self._next_s = next_s
        return max((self._next_s or 0) - now_us() / 1_000_000, 0)

    def _fire(self) -> float:
        """Compare the stored schedule with the clock, and act on that. Returns the timestamp of the next moment."""
        schedule = self._schedule
        key = {"backend": self._options.backend, "name": schedule.name}
        stored = StoredSchedule.objects.using(self._options.alias).filter(**key).first()
        moment_us = now_us()
        if stored is not None and not self._starts_anew(stored, moment_us / 1_000_000):
            due_s = next_moment_s(schedule.cron, stored.fired_us / 1_000_000)
            if due_s > moment_us / 1_000_000:
                return due_s
            schedule.task.enqueue(*schedule.args, **schedule.kwargs)
        stored = stored or StoredSchedule(**key)
        stored.cron = self.definition
        stored.fired_us = moment_us
        stored.save(using=self._options.alias)
        return next_moment_s(schedule.cron, moment_us / 1_000_000)

    def _starts_anew(self, stored: StoredSchedule, now_s: float) -> bool:
        """Return whether the schedule has changed or returned, and so has missed nothing."""
        # Only a worker's first look counts, or the old and the new workers of a deploy would keep resetting each other.
        if self.has_looked:
            return False
        cron = self._schedule.cron
        if stored.cron.removesuffix(_REMOVED) not in (self.definition, cron):  # 0.20.0 stores no time zone
            return True
        overdue_s = now_s - next_moment_s(cron, stored.fired_us / 1_000_000)
        return stored.cron.endswith(_REMOVED) and overdue_s > _RESTART_MAX_S


def store_definitions(options: Options, schedulers: Sequence[Scheduler]) -> None:
    """Store which schedules this worker's settings have, so that a later worker notices one that has changed or returned.

    During a deploy, old and new workers overwrite each other, and those that remain have the last word. The time of the
    last firing stays, so the workers that have a schedule go on firing it.
    """
    schedulers_by_name = {scheduler.name: scheduler for scheduler in schedulers}
    stored_schedules = StoredSchedule.objects.using(options.alias).filter(backend=options.backend)
    for stored in stored_schedules.all():
        scheduler = schedulers_by_name.get(stored.name)
        if scheduler is not None and not scheduler.has_looked:
            continue
        definition = stored.cron.removesuffix(_REMOVED) + _REMOVED if scheduler is None else scheduler.definition
        if stored.cron != definition:
            stored_schedules.filter(name=stored.name).update(cron=definition)
