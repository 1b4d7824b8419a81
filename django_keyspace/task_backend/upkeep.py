"""What a worker does beside its tasks: it renews its leases, rescues the tasks of dead workers, and fires schedules."""

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from django.db import connections

from django_keyspace._platform import steady_s
from django_keyspace._platform.threads import DaemonThread
from django_keyspace._utils.rate_limited_log import RateLimitedLog
from django_keyspace.exceptions import OUTAGES, KeyspaceError
from django_keyspace.task_backend.attempts import announce
from django_keyspace.task_backend.cron import read_schedules
from django_keyspace.task_backend.index import TaskIndex
from django_keyspace.task_backend.models import RUNNING, StoredTask, now_us
from django_keyspace.task_backend.results import task_of
from django_keyspace.task_backend.runner import Runner
from django_keyspace.task_backend.schedules import Scheduler
from django_keyspace.task_backend.transitions import Renewal, Rescue

logger = logging.getLogger("django_keyspace.tasks")
_log = RateLimitedLog(logger, 30)

_RENEWALS_PER_LEASE: Final = 3
_RESCUES_PER_LANE: Final = 500
_PAUSE_AFTER_FAILURE_S: Final = 1.0
_SCHEDULE_PAUSE_MAX_S: Final = 10.0
"""The wall clock may jump while the thread sleeps."""


class Upkeep:
    """The background work of one worker. Raises InvalidSettings for a faulty schedule."""

    def __init__(self, runner: Runner) -> None:
        self._runner = runner
        self._lease_s = runner.options.lease_s
        self._index = TaskIndex(runner.storage)
        self._schedulers = [Scheduler(runner.options, schedule) for schedule in read_schedules(runner.options)]
        self._stopping = threading.Event()
        self._outage_s = float("-inf")

    @contextmanager
    def running(self) -> Iterator[None]:
        """Do the work once, so that even a short-lived worker does its share, and then go on in the background.

        Renewals have a thread of their own, because the other work calls the site's receivers, which may be slow.
        """
        threads = [
            DaemonThread(target=self._repeat, args=[work, self._try(work)], name=f"keyspace-{name}")
            for name, work in [("leases", self._renew), ("upkeep", self._rescue_and_fire)]
        ]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            self._stopping.set()
            for thread in threads:
                thread.join()

    def _repeat(self, work: Callable[[], float], pause_s: float) -> None:
        while not self._stopping.wait(pause_s):
            pause_s = self._try(work)
            connections.close_all()  # those that receivers have opened in this thread

    def _try(self, work: Callable[[], float]) -> float:
        """Do some work, and return the seconds until its next turn. No error may end the thread."""
        try:
            return work()
        except KeyspaceError as error:
            if isinstance(error, OUTAGES):
                self._outage_s = steady_s()
            _log.log(logging.WARNING, (type(error),), f"The upkeep of tasks has failed, and will be retried: {error}")
        except Exception:
            logger.exception("The upkeep of tasks has failed, and will be retried.")
        return min(_PAUSE_AFTER_FAILURE_S, self._lease_s / _RENEWALS_PER_LEASE)

    def _renew(self) -> float:
        for claim in self._runner.claims:
            renewal = Renewal(claim)
            self._runner.write_with_room([renewal])
            if renewal.task is not None:
                claim.record = renewal.record  # spares the ending a conflict
        return self._lease_s / _RENEWALS_PER_LEASE

    def _rescue_and_fire(self) -> float:
        pauses_s = [self._try(self._rescue), *(self._try(scheduler.fire_if_due) for scheduler in self._schedulers)]
        return min(*pauses_s, _SCHEDULE_PAUSE_MAX_S)

    def _rescue(self) -> float:
        runner = self._runner
        with self._noticing_stalls():
            lanes = self._index.lanes([RUNNING, runner.options.backend], _RESCUES_PER_LANE)
            keys = [lane.key_of(entry) for lane in lanes for entry in lane.due_entries(now_us())]
            records = runner.storage._run(runner.storage.committed.read_many(keys))
        own_keys = {claim.key for claim in runner.claims}
        for key, record in zip(keys, records, strict=True):
            if record is None or key in own_keys:
                continue
            # An outage may also have kept a living worker from renewing during its second lease.
            rescue = Rescue(key, record, may_take=steady_s() - self._outage_s > self._lease_s)
            with self._noticing_stalls():
                runner.write_with_room([rescue])
            if rescue.task is not None and rescue.task.status != RUNNING:
                self._announce(rescue.task, rescue.error)
        return self._lease_s / _RENEWALS_PER_LEASE

    @contextmanager
    def _noticing_stalls(self) -> Iterator[None]:
        """Count slow calls as an outage. The client waits out a short one, and raises nothing."""
        began_s = steady_s()
        yield
        if steady_s() - began_s > self._lease_s / _RENEWALS_PER_LEASE:
            self._outage_s = steady_s()

    def _announce(self, stored: StoredTask, error: BaseException | None) -> None:
        try:
            task = task_of(stored)
        except Exception:  # the log then has to do without the signal
            task = None
        announce(stored, task, error, self._runner.sender)
