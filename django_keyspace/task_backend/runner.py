"""Claims due tasks and runs them, one at a time. ``run_tasks()`` uses this as it is, and the worker builds on it."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

from django.conf import settings
from django.tasks import TaskResult
from django.utils import timezone, translation

from django_keyspace.exceptions import KeyspaceError, NoSpace, NotSupported, ValueTooLarge
from django_keyspace.kv.access.choice import access_to
from django_keyspace.kv.access.storage import storage_of
from django_keyspace.kv.access.store_access import StoreAccess
from django_keyspace.task_backend.attempts import Attempt, announce
from django_keyspace.task_backend.errors import release_frames
from django_keyspace.task_backend.history import Fill
from django_keyspace.task_backend.holds import release_own_holds
from django_keyspace.task_backend.index import Picker
from django_keyspace.task_backend.models import StoredTask
from django_keyspace.task_backend.options import Options
from django_keyspace.task_backend.room import Room
from django_keyspace.task_backend.running import outage_handler
from django_keyspace.task_backend.time_limits import TimeLimiter
from django_keyspace.task_backend.transitions import Claim, ClaimLost, Ending, Outcome, write
from django_keyspace.task_backend.worker_ids import new_worker_id

logger = logging.getLogger("django_keyspace.tasks")

_SHARED_COMMIT_TRIES: Final = 4
"""After so many lost races, an outcome is stored without a claim."""


class Runner:
    """Runs the tasks of one entry of ``TASKS`` in the caller's thread.

    Arguments:
        sender: the backend's class, for signals.
        queue_names: None for all queues.

    Attributes:
        worker_id: what ``TaskResult.worker_ids`` shows.
        claims: those whose leases need renewal.
        attempt_count: how many tasks it has started.
        limiter: None if time limits do not apply.
    """

    def __init__(self, options: Options, sender: type, queue_names: Sequence[str] | None = None) -> None:
        self.options = options
        self.sender = sender
        self.storage = storage_of(StoredTask, options.alias)
        if type(access_to(self.storage)) is not StoreAccess:
            raise NotSupported("Tasks cannot run inside kv.atomic(). Run them after the block has committed.")
        self.room = Room(self.storage)
        self.worker_id = new_worker_id()
        self.claims: tuple[Claim, ...] = ()
        self.attempt_count = 0
        self.limiter: TimeLimiter | None = None
        self._fill = Fill(self.room)
        self._picker = Picker(self.storage, options.backend, queue_names, options.queue_names)

    def wants_task(self) -> bool:
        """Return whether to claim another task."""
        return True

    def wait_out(self, error: KeyspaceError) -> None:
        """Deal with an error of the store. If this returns, the call is repeated."""
        raise error

    def run_attempt(self, attempt: Attempt) -> Outcome:
        """Call a task."""
        token = outage_handler.set(self.wait_out)
        try:
            return attempt.run(self.limiter)
        finally:
            outage_handler.reset(token)

    def note_claims(self, *claims: Claim) -> None:
        """Note the claims that are stored, or are about to be."""
        self.claims = claims

    def run_due_tasks(self) -> Iterator[TaskResult[Any, Any]]:
        """Run tasks until none is due or wanted, and yield the result of each attempt."""
        release_own_holds(self.options)
        next_claim = None
        while (claim := self._claim_task(next_claim)) and claim.task:
            with _restoring_locale():
                result, next_claim = self._run_claimed(claim, Attempt(claim.task, self.sender))
            if result is not None:
                yield result

    def _run_claimed(self, claim: Claim, attempt: Attempt) -> tuple[TaskResult[Any, Any] | None, Claim | None]:
        """Run, store and announce an attempt. Returns its result, and what :meth:`_end_attempt` returns."""
        ending = Ending(claim, self.run_attempt(attempt))
        self.attempt_count += attempt.task is not None
        if ending.outcome.error is not None:
            ending.outcome = self._fill.fitted(ending.outcome, attempt.stored)
        release_own_holds(self.options)
        next_claim = self._end_attempt(attempt, ending)
        error = ending.outcome.error
        result = None
        if ending.task is None:
            logger.warning(
                "Task id=%s path=%s was deleted or taken from this worker, so the outcome of this attempt is dropped",
                attempt.stored.id,
                attempt.stored.path,
                exc_info=error,
            )
        else:
            result = announce(ending.task, attempt.task, error, self.sender)
        release_frames(error)
        return result, next_claim

    def _claim_task(self, claim: Claim | None) -> Claim | None:
        """Return a stored claim, or None if no task is due or wanted. ``claim`` has been tried already, if it is given."""
        while claim is None or claim.task is None:
            try:
                claim = (claim or self._pick()) if self.wants_task() else None
                if claim is None:
                    self.note_claims()
                    return None
                self.note_claims(claim)
                self.room.write(self.options, [claim])
            except ClaimLost:
                self._picker.note_loss()
                claim = None
            except KeyspaceError as error:
                self.wait_out(error)  # and then repeat the same claim, which may have been stored
        self._picker.note_win()
        return claim

    def _pick(self, other_than: bytes = b"") -> Claim | None:
        """Return a claim for a due task, which is yet to be written.

        ``other_than`` is the key of the task that is ending. It is due again if it was rescued from this very worker.
        """
        while picked := self._picker.pick():
            key, record = picked
            if key == other_than:
                break
            if record is not None:
                return Claim(key, record, self.worker_id)
            self._picker.note_loss()
        return None

    def _end_attempt(self, attempt: Attempt, ending: Ending) -> Claim | None:
        """Store an outcome. Returns a claim for the next task if one is stored, or may be.

        Fast path: both share one commit, which halves a busy worker's syncs.
        """
        next_claim = None
        for _ in range(_SHARED_COMMIT_TRIES):
            try:
                next_claim = self._pick(other_than=ending.key) if self.wants_task() else None
                if next_claim is None:
                    break
                self.note_claims(ending.claim, next_claim)
                write(self.storage, self.options, [next_claim, ending])
                break
            except ClaimLost:
                self._picker.note_loss()
                next_claim = None
            except KeyspaceError:  # it recurs in the single writes, which deal with it
                break
        self._end_alone(attempt, ending)
        if next_claim is None:
            self.note_claims()
        else:
            self.note_claims(next_claim)
        return next_claim

    def _end_alone(self, attempt: Attempt, ending: Ending) -> None:
        """Store an outcome, unless it is stored already or its claim is lost."""
        while ending.task is None:
            try:
                self.room.write(self.options, [ending])
                return
            except (NoSpace, ValueTooLarge) as refusal:
                if smaller_outcome := attempt.smaller(ending.outcome, refusal):
                    ending.outcome = smaller_outcome
                else:
                    self.wait_out(refusal)
            except KeyspaceError as error:
                self.wait_out(error)


@contextmanager
def _restoring_locale() -> Iterator[None]:
    """Undo a task's change of the language and the time zone. What was not activated before is not activated now."""
    language = translation.get_language()
    zone = timezone.get_current_timezone()
    try:
        yield
    finally:
        if translation.get_language() != language:
            _activate_language(language)
        if timezone.get_current_timezone() is not zone:
            timezone.deactivate()
            if timezone.get_current_timezone() is not zone:
                timezone.activate(zone)


def _activate_language(language: str | None) -> None:
    if language is None:
        translation.deactivate_all()
    elif language == settings.LANGUAGE_CODE:
        translation.deactivate()
    else:
        translation.activate(language)
