"""Keeps some worker processes running, and does their upkeep. It runs no task, so no task can keep it from renewing a lease.

Children are started anew, and not forked. Each thus has its own store, SQL connections, threads and exit handlers.
"""

import contextlib
import logging
import signal
import subprocess
import threading
from collections.abc import Sequence
from typing import Final, NamedTuple

from django.db import connections

from django_keyspace._platform.processes import KILL_SIGNAL
from django_keyspace._utils.rate_limited_log import RateLimitedLog
from django_keyspace.exceptions import KeyspaceError
from django_keyspace.kv.access.storage import storage_of
from django_keyspace.task_backend.attempts import Attempt, announce_stored
from django_keyspace.task_backend.errors import WorkerLost
from django_keyspace.task_backend.models import StoredTask
from django_keyspace.task_backend.options import Options
from django_keyspace.task_backend.presence import Presence
from django_keyspace.task_backend.room import Room
from django_keyspace.task_backend.slots import NotedClaim, Phase, Slot
from django_keyspace.task_backend.stopping import StopSignals
from django_keyspace.task_backend.time_limits import error_from_stacks
from django_keyspace.task_backend.transitions import Claim, Ending, Outcome, after_loss
from django_keyspace.task_backend.upkeep import Upkeep
from django_keyspace.task_backend.worker_ids import new_worker_id

logger = logging.getLogger("django_keyspace.tasks")
_log = RateLimitedLog(logger, 30)

_POLL_S: Final = 0.1


class ChildFailed(Exception):
    """A child has failed outside a task. Its replacement would probably fail too."""


class _Child(NamedTuple):
    process: subprocess.Popen[bytes]
    slot: Slot


class _Death(NamedTuple):
    """A child that has ended during an attempt.

    Attributes:
        cause: completes the sentence "The process ...".
        stacks: what its watchdog has written, if that has ended it.
    """

    claims: list[NotedClaim]
    process_id: int
    cause: str
    stacks: str


class Supervisor:
    """The first process of ``keyspace_worker``. It must run in the main thread.

    Arguments:
        sender: the backend's class, for signals.
        arguments: those of Python that start a child.
    """

    def __init__(self, options: Options, sender: type, arguments: Sequence[str], concurrency: int) -> None:
        self.worker_id = new_worker_id()
        self._options = options
        self._sender = sender
        self._arguments = arguments
        self._wanted_count = concurrency
        self._storage = storage_of(StoredTask, options.alias)
        self._room = Room(self._storage)
        self._upkeep = Upkeep(options, sender, self._room, self._current_claims)
        self._signals = StopSignals(fatal_count=3, on_signal=self._on_signal)
        self._children: list[_Child] = []
        self._slots_lock = threading.Lock()  # keeps a slot open while the upkeep reads it
        self._deaths: list[_Death] = []
        self._failure: str | None = None

    def work(self, presence: Presence | None) -> None:
        """Supervise children until they are stopped, or have drained their queues. Raises ChildFailed."""
        with self._signals.handling(), self._upkeep.running(presence):
            try:
                self._supervise()
            finally:  # only an error leaves children
                self._kill_children()
        if self._failure is not None:
            raise ChildFailed(self._failure)
        if len(self._signals.received) > 1:
            self._signals.die_of_last_signal()

    @property
    def _is_stopping(self) -> bool:
        return bool(self._signals.received) or self._failure is not None

    def _on_signal(self) -> None:
        """Let the tasks finish after a first signal. After a second, kill them, so that the loop requeues them."""
        if len(self._signals.received) == 1:
            self._stop_children()
        else:
            self._kill_children()

    def _supervise(self) -> None:
        has_reported_stop = False
        while True:
            self._reap_children()
            # Before the replacements start, which with --batch would otherwise find nothing to do.
            endings = self._end_attempts()
            if self._is_stopping:
                self._stop_children()  # one may have started since the signal
            else:
                self._start_children()
            self._announce(endings)
            if not self._children:
                return
            if self._is_stopping and not has_reported_stop and any(child.slot.claims() for child in self._children):
                has_reported_stop = True
                logger.warning("The worker stops when its tasks have finished. Another signal kills them.")
            self._signals.sleep(_POLL_S)

    def _start_children(self) -> None:
        while len(self._children) < self._wanted_count:
            try:
                slot = Slot.create()
                self._children.append(_Child(slot.start_child(self._arguments), slot))
            except OSError as error:
                self._failure = f"A worker process could not be started: {error}."
                return

    def _stop_children(self) -> None:
        for child in self._children:
            child.slot.request_stop()
            # It has no task yet, and its start may be slow or hang.
            if child.slot.phase == Phase.STARTING:
                child.process.terminate()

    def _kill_children(self) -> None:
        for child in self._children:
            child.process.kill()

    def _reap_children(self) -> None:
        for child in [child for child in self._children if child.process.poll() is not None]:
            with self._slots_lock:
                self._children.remove(child)
            with contextlib.closing(child.slot):
                self._note_exit(child)

    def _note_exit(self, child: _Child) -> None:
        """Note the attempts that a child has left, and decide whether it is replaced."""
        code = child.process.returncode
        cause = _cause_of_exit(code)
        phase = child.slot.phase
        claims = child.slot.claims()
        if claims:
            self._deaths.append(_Death(claims, child.process.pid, cause, child.slot.stacks()))
        if self._is_stopping:
            return
        has_crashed_idle = phase == Phase.WORKING and not claims and code != -KILL_SIGNAL
        if phase == Phase.DRAINED:
            self._wanted_count -= 1
        elif phase == Phase.STARTING:
            self._failure = (
                f"The worker process {child.process.pid} {cause} while it was starting. It repeats this command, and so "
                "loads the site again. If that cannot be done twice, as when it binds a port, pass --concurrency 0."
            )
        elif phase == Phase.BROKEN or has_crashed_idle:
            self._failure = f"The worker process {child.process.pid} {cause} outside a task."
        elif phase == Phase.WORKING and not claims:
            logger.warning("The idle worker process %d %s, and is replaced.", child.process.pid, cause)

    def _current_claims(self) -> list[Claim]:
        with self._slots_lock:
            noted_claims = [claim for child in self._children for claim in child.slot.claims()]
        return self._read_claims(noted_claims)

    def _read_claims(self, noted_claims: Sequence[NotedClaim]) -> list[Claim]:
        records = self._storage._run(self._storage.committed.read_many(key for _, key in noted_claims))
        return [
            Claim(key, record, self.worker_id, token)
            for (token, key), record in zip(noted_claims, records, strict=True)
            if record is not None
        ]

    def _end_attempts(self) -> list[Ending]:
        """Store the end of the attempts of dead children, and return those. In an outage, the next call tries again."""
        endings: list[Ending] = []
        try:
            while self._deaths:
                death = self._deaths[0]
                for claim in self._read_claims(death.claims):
                    task = self._storage.codec.instance(claim.record)
                    if claim.is_held(task):
                        endings.append(Ending(claim, self._outcome_of(death, task)))
                        self._room.write(self._options, endings[-1:])
                del self._deaths[0]
        except KeyspaceError as error:
            _log.log(logging.WARNING, (type(error),), f"The task of a dead process cannot be requeued yet: {error}")
        return endings

    def _outcome_of(self, death: _Death, task: StoredTask) -> Outcome:
        if death.stacks:
            return Attempt(task, self._sender).ended_by(error_from_stacks(death.stacks))
        error = WorkerLost(f"The process of the worker {task.worker_ids[-1]} {death.cause}.")
        return Outcome(after_loss(task, error), error)

    def _announce(self, endings: Sequence[Ending]) -> None:
        for ending in endings:
            if ending.task is not None:
                announce_stored(ending.task, ending.outcome.error, self._sender)
        if endings:
            connections.close_all()  # those that a backoff or a receiver has opened


def _cause_of_exit(code: int) -> str:
    if code >= 0:
        return f"has exited with code {code}"
    names = {member.value: member.name for member in signal.Signals}
    return f"was killed by {names.get(-code, f'signal {-code}')}"
