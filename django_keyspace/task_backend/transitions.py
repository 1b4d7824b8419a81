"""The changes of a stored task. Each is a conditional write that looks at the task as it is stored at that moment.

    READY --Claim--> RUNNING --Ending--> SUCCESSFUL, FAILED or READY
                     RUNNING --Renewal--> RUNNING
                     RUNNING --Rescue--> RUNNING and overdue --Rescue--> READY or FAILED
    FAILED --Revival--> READY

A claim stores a random token, and its worker changes the task only while that token is there. This shuts out a worker
whose task was rescued, and makes it safe to repeat a write whose outcome is unknown.
"""

import secrets
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from django.utils import timezone

from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.writes.conditional_edits import DELETION, Edit, edit_objects
from django_keyspace.task_backend.errors import WorkerLost, with_error
from django_keyspace.task_backend.models import FAILED, READY, RUNNING, StoredTask, microseconds, now_us
from django_keyspace.task_backend.options import Options

type Changes = dict[str, Any]
"""New values by the names of their fields."""

LOSSES_MAX: Final = 3
"""A task fails when it has lost so many workers, since it is probably what kills them."""


class Outcome(NamedTuple):
    """What the end of an attempt changes, and the exception that the attempt has raised, if any."""

    changes: Changes
    error: BaseException | None = None


class ClaimLost(Exception):
    """Another worker has claimed the task first, or it was deleted. Nothing was written."""


class Transition:
    """A change of one task.

    Attributes:
        key, record: the task's key, and the record that it is believed to have.
        task: the task after the change, or None while the change is not known to be stored.
    """

    def __init__(self, key: bytes, record: bytes) -> None:
        self.key = key
        self.record = record
        self.task: StoredTask | None = None

    def changes(self, task: StoredTask, options: Options) -> Changes | None:
        """Return the changes to a task, or None to leave it alone. This is called again after each conflict."""
        raise NotImplementedError


class Claim(Transition):
    """Begins an attempt."""

    def __init__(self, key: bytes, record: bytes, worker_id: str) -> None:
        super().__init__(key, record)
        self.token = secrets.token_hex(8)
        self._worker_id = worker_id

    def is_held(self, task: StoredTask) -> bool:
        """Return whether a task is running under this claim."""
        return bool(task.status == RUNNING and task.claim == self.token)

    def changes(self, task: StoredTask, options: Options) -> Changes | None:
        if self.is_held(task):  # an earlier write has arrived after all
            return _new_lease(options)
        if task.status != READY or task.due_us > now_us():
            raise ClaimLost
        now = timezone.now()
        return _new_lease(options) | {
            "status": RUNNING,
            "claim": self.token,
            "started_at": task.started_at or now,
            "last_attempted_at": now,
            "worker_ids": [*task.worker_ids, self._worker_id],
        }


class Renewal(Transition):
    """Extends the lease of a claim."""

    def __init__(self, claim: Claim) -> None:
        super().__init__(claim.key, claim.record)
        self._claim = claim

    def changes(self, task: StoredTask, options: Options) -> Changes | None:
        return _new_lease(options) if self._claim.is_held(task) else None


class Ending(Transition):
    """Stores the outcome of an attempt."""

    def __init__(self, claim: Claim, outcome: Outcome) -> None:
        super().__init__(claim.key, claim.record)
        self.outcome = outcome
        self._claim = claim

    def changes(self, task: StoredTask, options: Options) -> Changes | None:
        if self._claim.is_held(task):
            return self.outcome.changes
        if task.claim == self._claim.token:  # an earlier write has arrived after all
            self.task = task
        return None


class Rescue(Transition):
    """Deals with a task whose lease has ended.

    After an outage all leases have ended, although their workers live. So the first rescue only grants another lease,
    in which a living worker renews its own. The second takes the task from its worker.

    Arguments:
        may_take: False allows only the first step.
    """

    def __init__(self, key: bytes, record: bytes, may_take: bool) -> None:
        super().__init__(key, record)
        self._may_take = may_take
        self.error: WorkerLost | None = None

    def changes(self, task: StoredTask, options: Options) -> Changes | None:
        if task.status != RUNNING or task.due_us > now_us():
            return None
        if not task.is_overdue:
            return _new_lease(options) | {"is_overdue": True}
        if not self._may_take:
            return None
        self.error = WorkerLost(
            f"The worker {task.worker_ids[-1]} has stopped renewing its lease. It was killed, was cut off from the "
            "store, or was blocked for two leases."
        )
        losses = task.losses + 1
        changes = {"claim": "", "is_overdue": False, "losses": losses, "errors": with_error(task.errors, self.error)}
        if losses >= LOSSES_MAX:
            return changes | finished(FAILED)
        return changes | {"status": READY, "due_us": task.first_due_us}


class Revival(Transition):
    """Grants a failed task another attempt."""

    def changes(self, task: StoredTask, options: Options) -> Changes | None:
        if task.status != FAILED:
            return None
        return {"status": READY, "due_us": now_us(), "finished_at": None}


def finished(status: str) -> Changes:
    """Return the changes that give a task its final status."""
    return {"status": status, "finished_at": timezone.now(), "due_us": now_us()}


def _new_lease(options: Options) -> Changes:
    return {"due_us": now_us() + microseconds(options.lease_s), "is_overdue": False}


def write(storage: Storage, options: Options, transitions: Sequence[Transition]) -> None:
    """Apply transitions of different tasks: in one commit, or one by one after a conflict. See their ``task`` afterwards.

    A claim must come first, so that nothing is written if it raises :class:`ClaimLost`.
    """
    by_key = {transition.key: transition for transition in transitions}

    def choose_edit(key: bytes, task: StoredTask | None) -> Edit | None:
        transition = by_key[key]
        if task is None:  # deleted in the admin
            if isinstance(transition, Claim):
                raise ClaimLost
            return None
        changes = transition.changes(task, options)
        if changes is None:
            return None
        return Edit(changes, _timeout_s(changes.get("status", task.status), options))

    def on_stored(key: bytes, task: StoredTask) -> None:
        by_key[key].record = task._state.record
        by_key[key].task = task

    edit_objects(storage, {key: transition.record for key, transition in by_key.items()}, choose_edit, on_stored)


def _timeout_s(status: str, options: Options) -> float | None:
    """Return the timeout of a task with a status. Only finished tasks expire."""
    if status in (READY, RUNNING):
        return None
    return options.failure_timeout_s if status == FAILED else options.result_timeout_s


def delete_results(storage: Storage, keys: Sequence[bytes]) -> None:
    """Delete successful tasks. No transition leads away from that status, so this needs no condition."""
    records = storage._run(storage.committed.read_many(keys))
    edit_objects(storage, dict(zip(keys, records, strict=True)), lambda key, task: None if task is None else DELETION)
