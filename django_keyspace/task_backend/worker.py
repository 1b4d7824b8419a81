"""The process of ``manage.py keyspace_worker``. It polls for tasks, waits out outages, and stops at a signal."""

import contextlib
import logging
import queue
import signal
import threading
from collections.abc import Iterator, Sequence
from typing import Any, Final

from django.db import close_old_connections, reset_queries

from django_keyspace._platform import register_at_fork
from django_keyspace._utils.rate_limited_log import RateLimitedLog
from django_keyspace.backend.per_request.serving import note_work
from django_keyspace.exceptions import OUTAGES, KeyspaceError
from django_keyspace.kv.errors import Conflict
from django_keyspace.task_backend.attempts import Attempt
from django_keyspace.task_backend.options import Options
from django_keyspace.task_backend.runner import Runner
from django_keyspace.task_backend.transitions import Outcome
from django_keyspace.task_backend.upkeep import Upkeep

logger = logging.getLogger("django_keyspace.tasks")
_log = RateLimitedLog(logger, 30)

_STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)
_OUTAGE_PAUSE_S: Final = 0.5


class Worker(Runner):
    """Runs tasks until it is stopped.

    Arguments:
        max_tasks: it stops after so many attempts. None for no limit.
    """

    def __init__(
        self, options: Options, sender: type, queue_names: Sequence[str] | None, max_tasks: int | None
    ) -> None:
        super().__init__(options, sender, queue_names)
        self._max_tasks = max_tasks
        self._is_stopping = False
        # Unlike an Event, this queue is safe to use in a signal handler.
        self._wakeups: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._upkeep = Upkeep(self)

    def work(self, interval_s: float, is_batch: bool) -> None:
        """Run tasks, and pause for ``interval_s`` whenever none is due. With ``is_batch``, return then instead."""
        note_work()
        with self._stopping_at_signals(), self._upkeep.running():
            while self.wants_task():
                for _ in self.run_due_tasks():
                    pass
                try:
                    self.room.restore_reserve()
                except KeyspaceError as error:
                    self.wait_out(error)
                if is_batch or not self.wants_task():
                    return
                self._sleep(interval_s)

    def wants_task(self) -> bool:
        return not self._is_stopping and (self._max_tasks is None or self.attempt_count < self._max_tasks)

    def wait_out(self, error: KeyspaceError) -> None:
        if not isinstance(error, (*OUTAGES, Conflict)):
            raise error
        _log.log(logging.WARNING, (type(error),), f"The worker waits for its store: {error}")
        self._sleep(_OUTAGE_PAUSE_S)

    def run_attempt(self, attempt: Attempt) -> Outcome:
        """Call a task, and treat the SQL connections as Django does around a request."""
        _refresh_connections()
        outcome = super().run_attempt(attempt)
        _refresh_connections()
        return outcome

    def _sleep(self, seconds: float) -> None:
        with contextlib.suppress(queue.Empty):
            self._wakeups.get(timeout=seconds)

    @contextlib.contextmanager
    def _stopping_at_signals(self) -> Iterator[None]:
        """Let the running task finish after a first signal. A second one ends the process."""
        if threading.current_thread() is not threading.main_thread():  # only that thread may set handlers
            yield
            return
        former_handlers: dict[int, Any] = {number: signal.signal(number, self._stop) for number in _STOP_SIGNALS}

        def restore_handlers() -> None:
            while former_handlers:
                signal.signal(*former_handlers.popitem())

        # A child that a task forks would otherwise ignore its first SIGTERM.
        register_at_fork(after_in_child=restore_handlers)
        try:
            yield
        finally:
            restore_handlers()

    def _stop(self, number: int, frame: object) -> None:
        """Handle a signal. This runs in the middle of a task or a write, so it neither raises nor takes a lock."""
        self._is_stopping = True
        self._wakeups.put(None)
        for stop_signal in _STOP_SIGNALS:
            signal.signal(stop_signal, signal.SIG_DFL)


def _refresh_connections() -> None:
    reset_queries()
    try:
        close_old_connections()
    except Exception:  # the task's outcome must still be stored
        logger.exception("A database connection could not be closed.")
