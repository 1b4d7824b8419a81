"""What a worker does beside its tasks: it renews leases, rescues the tasks of dead workers, fires schedules, and makes room."""

import logging
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final

from django.db import connections

from django_keyspace._platform import steady_s
from django_keyspace._platform.threads import DaemonThread
from django_keyspace._utils.rate_limited_log import RateLimitedLog
from django_keyspace.exceptions import OUTAGES, KeyspaceError, NoSpace
from django_keyspace.task_backend.attempts import announce_stored
from django_keyspace.task_backend.cron import read_schedules
from django_keyspace.task_backend.history import History
from django_keyspace.task_backend.index import TaskIndex, read_existing
from django_keyspace.task_backend.models import RUNNING, StoredTask, now_us
from django_keyspace.task_backend.options import Options
from django_keyspace.task_backend.presence import Presence
from django_keyspace.task_backend.room import Room
from django_keyspace.task_backend.schedules import Scheduler, store_definitions
from django_keyspace.task_backend.transitions import Claim, Renewal, Rescue
from django_keyspace.task_backend.worker_ids import host_and_pid

logger = logging.getLogger("django_keyspace.tasks")
_log = RateLimitedLog(logger, 30)
_lost_holds_log = RateLimitedLog(logging.getLogger("django.tasks"), 3600)
"""Django mails this logger's errors. A killed import must cause one mail, so its tasks send no ``task_finished`` either."""

_RENEWALS_PER_LEASE: Final = 3
_RESCUES_PER_LANE: Final = 500
_PAUSE_AFTER_FAILURE_S: Final = 1.0
_SCHEDULE_PAUSE_MAX_S: Final = 10.0
"""The wall clock may jump while the thread sleeps."""


class Upkeep:
    """The background work of one worker. Raises InvalidSettings for a faulty schedule.

    Arguments:
        sender: the backend's class, for signals.
        current_claims: returns the claims whose leases need renewal.
    """

    def __init__(
        self, options: Options, sender: type, room: Room, current_claims: Callable[[], Sequence[Claim]]
    ) -> None:
        self._options = options
        self._sender = sender
        self._room = room
        self._current_claims = current_claims
        self._lease_s = options.lease_s
        self._index = TaskIndex(room.storage)
        self._history = History(options, room)
        self._schedulers = [Scheduler(options, schedule) for schedule in read_schedules(options)]
        self._stopping = threading.Event()
        self._outage_s = float("-inf")
        self._definitions_due_s = float("-inf")

    @contextmanager
    def running(self, presence: Presence | None) -> Iterator[None]:
        """Do the work once, so that even a short-lived worker does its share, and then go on in the background.

        Each kind of work has a thread of its own, because rescues and schedules call the site's receivers, which may be slow.

        Arguments:
            presence: None for a worker that is not resident.
        """
        works = {"leases": self._renew, "upkeep": self._rescue_and_fire, "history": self._history.trim}
        if presence is not None:
            works["presence"] = presence.renew
        threads = [
            DaemonThread(target=self._repeat, args=[work, self._try(work)], name=f"keyspace-{name}")
            for name, work in works.items()
        ]
        for thread in threads:
            thread.start()
        process_id = os.getpid()
        try:
            yield
        finally:
            self._stopping.set()
            for thread in threads:
                thread.join()
            if presence is not None and os.getpid() == process_id:  # a task's forked child may exit through here
                with suppress(KeyspaceError):  # the record then expires
                    presence.remove()

    def _repeat(self, work: Callable[[], float], pause_s: float) -> None:
        while not self._stopping.wait(pause_s):
            pause_s = self._try(work)
            connections.close_all()  # those that receivers have opened in this thread

    def _try(self, work: Callable[[], float]) -> float:
        """Do some work, and return the seconds until its next turn. No error may end the thread."""
        try:
            return work()
        except KeyspaceError as error:
            # A full store refuses schedules and the worker's record for long, but renewals make room.
            if isinstance(error, OUTAGES) and not isinstance(error, NoSpace):
                self._outage_s = steady_s()
            _log.log(logging.WARNING, (type(error),), f"The upkeep of tasks has failed, and will be retried: {error}")
        except Exception:
            logger.exception("The upkeep of tasks has failed, and will be retried.")
        return min(_PAUSE_AFTER_FAILURE_S, self._lease_s / _RENEWALS_PER_LEASE)

    def _renew(self) -> float:
        for claim in self._current_claims():
            renewal = Renewal(claim)
            self._room.write(self._options, [renewal])
            if renewal.task is not None:
                claim.record = renewal.record  # spares the ending a conflict
        return self._lease_s / _RENEWALS_PER_LEASE

    def _rescue_and_fire(self) -> float:
        works = [self._rescue, *(scheduler.fire_if_due for scheduler in self._schedulers), self._store_definitions]
        return min(*map(self._try, works), _SCHEDULE_PAUSE_MAX_S)

    def _store_definitions(self) -> float:
        if steady_s() >= self._definitions_due_s:
            store_definitions(self._options, self._schedulers)
            self._definitions_due_s = steady_s() + _SCHEDULE_PAUSE_MAX_S
        return self._definitions_due_s - steady_s()

    def _rescue(self) -> float:
        with self._noticing_stalls():
            lanes = self._index.lanes([RUNNING, self._options.backend], _RESCUES_PER_LANE)
            keys = [lane.key_of(entry) for lane in lanes for entry in lane.due_entries(now_us())]
            records = read_existing(self._room.storage, keys)
        own_keys = {claim.key for claim in self._current_claims()} if records else set()
        changed_count = 0
        for key, record in records:
            if key in own_keys:
                continue
            # An outage may also have kept a living worker from renewing during its second lease.
            rescue = Rescue(key, record, may_take=steady_s() - self._outage_s > self._lease_s)
            with self._noticing_stalls():
                self._room.write(self._options, [rescue])
            if rescue.task is not None:
                changed_count += 1
                self._announce(rescue, rescue.task)
        has_more = changed_count >= _RESCUES_PER_LANE  # as after a killed import
        return 0 if has_more else self._lease_s / _RENEWALS_PER_LEASE

    @contextmanager
    def _noticing_stalls(self) -> Iterator[None]:
        """Count slow calls as an outage. The client waits out a short one, and raises nothing."""
        began_s = steady_s()
        yield
        if steady_s() - began_s > self._lease_s / _RENEWALS_PER_LEASE:
            self._outage_s = steady_s()

    def _announce(self, rescue: Rescue, stored: StoredTask) -> None:
        if stored.is_hold_lost:
            message = (
                f"The process {rescue.holder_id} has not reported the outcome of an SQL transaction, so the tasks that it "
                f"enqueued there fail with TransactionLost, such as id={stored.id} path={stored.path}. Retry them in the "
                "admin if their rows were committed."
            )
            _lost_holds_log.log(logging.ERROR, host_and_pid(rescue.holder_id), message)
        elif stored.status != RUNNING:
            announce_stored(stored, rescue.error, self._sender)
