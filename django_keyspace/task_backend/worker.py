"""A process that runs tasks. It polls for them, waits out outages, and stops at a signal."""

import atexit
import contextlib
import logging
import os
import sys
from collections.abc import Sequence
from typing import Final, NamedTuple, NoReturn

from django.db import close_old_connections, connections, reset_queries

from django_keyspace._platform import steady_s
from django_keyspace._platform.supervision import Watchdog
from django_keyspace._utils.rate_limited_log import RateLimitedLog
from django_keyspace.backend.per_request.serving import note_work
from django_keyspace.exceptions import OUTAGES, KeyspaceError
from django_keyspace.kv.errors import Conflict
from django_keyspace.store.stores.maintenance import pause_locking_upkeep
from django_keyspace.task_backend.attempts import Attempt
from django_keyspace.task_backend.errors import TimeLimitExceeded
from django_keyspace.task_backend.options import Options
from django_keyspace.task_backend.presence import Presence
from django_keyspace.task_backend.runner import Runner
from django_keyspace.task_backend.slots import Phase, Slot
from django_keyspace.task_backend.stopping import StopSignals
from django_keyspace.task_backend.time_limits import TimeLimiter
from django_keyspace.task_backend.transitions import Claim, Outcome
from django_keyspace.task_backend.upkeep import Upkeep

logger = logging.getLogger("django_keyspace.tasks")
_log = RateLimitedLog(logger, 30)

_OUTAGE_PAUSE_S: Final = 0.5
_STOP_POLL_S: Final = 0.2
_EXIT_HANDLERS_S: Final = 10.0


class Assignment(NamedTuple):
    """What the command line asks of a worker.

    Attributes:
        queue_names: None for all queues.
        interval_s: the pause whenever no task is due.
        is_batch: exit then instead.
        max_tasks: exit after so many attempts. None for no limit.
    """

    queue_names: Sequence[str] | None = None
    interval_s: float = 0.1
    is_batch: bool = False
    max_tasks: int | None = None


class _Worker(Runner):
    """What a worker does with and without a supervisor."""

    def __init__(self, options: Options, sender: type, assignment: Assignment, signals: StopSignals) -> None:
        super().__init__(options, sender, assignment.queue_names)
        self._assignment = assignment
        self._signals = signals

    def _poll(self) -> None:
        """Run tasks until no more are wanted, or a batch is done."""
        note_work()
        while self.wants_task():
            for _ in self.run_due_tasks():
                pass
            try:
                self.room.restore_reserve()
            except KeyspaceError as error:
                self.wait_out(error)
            if self._assignment.is_batch or not self.wants_task():
                return
            self._idle()

    def _idle(self) -> None:
        self._signals.sleep(self._assignment.interval_s)

    def wants_task(self) -> bool:
        max_tasks = self._assignment.max_tasks
        return not self._signals.received and (max_tasks is None or self.attempt_count < max_tasks)

    def wait_out(self, error: KeyspaceError) -> None:
        if not isinstance(error, (*OUTAGES, Conflict)):
            raise error
        _log.log(logging.WARNING, (type(error),), f"The worker waits for its store: {error}")
        self._signals.sleep(_OUTAGE_PAUSE_S)

    def run_attempt(self, attempt: Attempt) -> Outcome:
        """Call a task, and treat the SQL connections as Django does around a request."""
        _refresh_connections()
        outcome = super().run_attempt(attempt)
        # The interrupt may have left a connection in the middle of a query.
        _refresh_connections(closes_all=isinstance(outcome.error, TimeLimitExceeded))
        return outcome


class LoneWorker(_Worker):
    """A worker without a supervisor, which does its own upkeep in threads."""

    def __init__(self, options: Options, sender: type, assignment: Assignment) -> None:
        super().__init__(options, sender, assignment, StopSignals(fatal_count=2))
        self.limiter = TimeLimiter(options)
        self._upkeep = Upkeep(options, sender, self.room, lambda: self.claims)

    def work(self, presence: Presence | None) -> None:
        """Run tasks. A first signal lets the running task finish, and a second ends the process."""
        with self._signals.handling(), self._upkeep.running(presence):
            self._poll()


class SupervisedWorker(_Worker):
    """A child of ``supervisor.py``. It claims tasks and stores their outcomes, and leaves the upkeep to its supervisor."""

    limiter: TimeLimiter

    def __init__(self, options: Options, sender: type, assignment: Assignment, slot: Slot) -> None:
        # Terminals and systemd signal all processes of a worker, and only the supervisor may decide to kill a task.
        super().__init__(options, sender, assignment, StopSignals(fatal_count=None))
        self._slot = slot
        self._watchdog = Watchdog(slot.file.fileno())
        self.limiter = TimeLimiter(options, self._watchdog)

    def work(self) -> None:
        """Run tasks, and tell the supervisor why this process exits."""
        process_id = os.getpid()
        with self._signals.handling():
            self._slot.enter(Phase.WORKING)
            try:
                self._poll()
            except Exception:
                if os.getpid() == process_id:  # a task's forked child shares the slot
                    self._slot.enter(Phase.BROKEN)
                raise
            self._slot.enter(Phase.DRAINED if self.wants_task() else Phase.RETIRED)
            if self.limiter.has_interrupted:
                self._exit_without_threads()

    def wants_task(self) -> bool:
        return super().wants_task() and not self._slot.is_stop_requested and not self.limiter.has_interrupted

    def note_claims(self, *claims: Claim) -> None:
        super().note_claims(*claims)
        self._slot.note_claims([(claim.token, claim.key) for claim in claims])
        pause_locking_upkeep(bool(claims))

    def _idle(self) -> None:
        ends_s = steady_s() + self._assignment.interval_s
        while self.wants_task() and (left_s := ends_s - steady_s()) > 0:
            self._signals.sleep(min(left_s, _STOP_POLL_S))

    def _exit_without_threads(self) -> NoReturn:
        """Run the exit handlers, such as Sentry's, and exit. Python would first wait for the threads of the hung task."""
        with self._watchdog.watching(_EXIT_HANDLERS_S):
            atexit._run_exitfuncs()
            for stream in (sys.stdout, sys.stderr):
                with contextlib.suppress(OSError, ValueError):  # it is closed
                    stream.flush()
            os._exit(0)


def _refresh_connections(closes_all: bool = False) -> None:
    reset_queries()
    try:
        if closes_all:
            connections.close_all()
        else:
            close_old_connections()
    except Exception:  # the task's outcome must still be stored
        logger.exception("A database connection could not be closed.")
