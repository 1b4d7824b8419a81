"""The changes of a stored task. Each is a conditional write that looks at the task as it is stored at that moment.

    READY --Claim--> RUNNING --Ending--> SUCCESSFUL, FAILED or READY
                     RUNNING --Renewal--> RUNNING
                     RUNNING --Rescue--> RUNNING and overdue --Rescue--> READY or FAILED
    FAILED --Revival--> READY
    FAILED --Shedding--> FAILED

A task of an SQL transaction begins as *held*, which is RUNNING without a start: see ``holds.py``.

    held --Release--> READY          held --Withdrawal--> deleted          held --HoldRenewal--> held
    held --Rescue--> held and overdue --Rescue--> FAILED, from which Release and Withdrawal still lead away

A claim stores a random token, and its worker changes the task only while that token is there. This shuts out a worker
whose task was rescued, and makes it safe to repeat a write whose outcome is unknown.
"""

import secrets
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from django.utils import timezone

from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.writes.conditional_edits import DELETION, Edit, edit_objects
from django_keyspace.task_backend.errors import TransactionLost, WorkerLost, with_error, without_tracebacks
from django_keyspace.task_backend.models import FAILED, READY, RUNNING, StoredTask, microseconds, now_us
from django_keyspace.task_backend.options import DURATION_MIN_S, Options

type Changes = dict[str, Any]
"""New values by the names of their fields."""

LOSSES_MAX: Final = 3
"""A task fails when it has lost so many workers, since it is probably what kills them."""
_SQL_HOLD: Final = "hold:sql"
_BLOCK_HOLD: Final = "hold:block"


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
        reads_back: False if no caller needs ``task``, which then stays None.
    """

    reads_back = True

    def __init__(self, key: bytes, record: bytes) -> None:
        self.key = key
        self.record = record
        self.task: StoredTask | None = None

    def changes(self, task: StoredTask, options: Options) -> Changes | None:
        """Return the changes to a task, or None to leave it alone. This is called again after each conflict."""
        raise NotImplementedError

    def edit(self, task: StoredTask, options: Options) -> Edit | None:
        """Return the changes with the timeout that follows from them."""
        changes = self.changes(task, options)
        if changes is None:
            return None
        return Edit(changes, _timeout_s(changes.get("status", task.status), options))


class Claim(Transition):
    """Begins an attempt.

    Arguments:
        token: that of an existing claim, which a supervisor renews or ends for its child.
    """

    def __init__(self, key: bytes, record: bytes, worker_id: str, token: str | None = None) -> None:
        super().__init__(key, record)
        self.token = token or secrets.token_hex(8)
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
        self.claim = claim

    def changes(self, task: StoredTask, options: Options) -> Changes | None:
        if self.claim.is_held(task):
            return self.outcome.changes
        if task.claim == self.claim.token:  # an earlier write has arrived after all
            self.task = task
        return None


class Rescue(Transition):
    """Deals with a task whose lease has ended.

    After an outage all leases have ended, although their workers live. So the first rescue only grants another lease,
    in which a living worker renews its own. The second takes the task from its worker.

    Arguments:
        may_take: False allows only the first step.

    Attributes:
        error: why the task was taken, if it has got an error for that.
        holder_id: the process from which it was taken.
    """

    def __init__(self, key: bytes, record: bytes, may_take: bool) -> None:
        super().__init__(key, record)
        self._may_take = may_take
        self.error: WorkerLost | TransactionLost | None = None
        self.holder_id = ""

    def changes(self, task: StoredTask, options: Options) -> Changes | None:
        if task.status != RUNNING or task.due_us > now_us():
            return None
        if not task.is_overdue:
            return _new_lease(options) | {"is_overdue": True}
        if not self._may_take:
            return None
        self.holder_id = task.worker_ids[-1]
        if task.is_held:
            return self._end_hold(task)
        self.error = WorkerLost(
            f"The worker {self.holder_id} has stopped renewing its lease. It was killed, was cut off from the "
            "store, or was blocked for two leases."
        )
        return after_loss(task, self.error)

    def _end_hold(self, task: StoredTask) -> Changes:
        if task.claim == _BLOCK_HOLD:
            return _released(task)
        # Running it could do harm. After a rollback, SQLite gives the ids in its arguments to other rows.
        self.error = TransactionLost(
            f"The process {self.holder_id} has enqueued this task in an SQL transaction, and has not reported that "
            "transaction's outcome. The task has not run. Retry it if the rows were committed, or else delete it."
        )
        return _released(task) | finished(FAILED) | {"errors": with_error([], self.error)}


class Revival(Transition):
    """Grants a failed task another attempt."""

    def changes(self, task: StoredTask, options: Options) -> Changes | None:
        if task.status != FAILED:
            return None
        return {"status": READY, "due_us": now_us(), "finished_at": None}


class Shedding(Transition):
    """Drops the tracebacks of a failed task."""

    reads_back = False

    def edit(self, task: StoredTask, options: Options) -> Edit | None:
        errors = without_tracebacks(task.errors)
        if task.status != FAILED or errors == task.errors:
            return None
        timeout_s = options.failure_timeout_s
        if timeout_s is not None:  # it still counts from the failure
            timeout_s = max(timeout_s - (now_us() - task.due_us) / 1_000_000, DURATION_MIN_S)
        return Edit({"errors": errors}, timeout_s)


class HoldRenewal(Transition):
    """Gives a held task a new lease."""

    reads_back = False

    def __init__(self, key: bytes, record: bytes, lease_s: float) -> None:
        super().__init__(key, record)
        self._lease_s = lease_s

    def changes(self, task: StoredTask, options: Options) -> Changes | None:
        return _new_lease(options._replace(lease_s=self._lease_s)) if task.is_held else None


class Release(Transition):
    """Lets a held task start, also if its enqueuer was so slow that the task has failed meanwhile."""

    reads_back = False

    def changes(self, task: StoredTask, options: Options) -> Changes | None:
        return _released(task) if task.is_held or task.is_hold_lost else None


class Withdrawal(Transition):
    """Deletes a task whose transaction has rolled back, unless a test has run it."""

    reads_back = False

    def edit(self, task: StoredTask, options: Options) -> Edit | None:
        return DELETION if task.started_at is None else None


def held(options: Options, holder_id: str, is_of_block: bool) -> Changes:
    """Return the changes that hold a new task.

    A worker of 0.20.0 takes a hold that has run out for a lost attempt. The worker's id and the losses are there so that
    it comes to the same end: it requeues the task of a block, and fails any other.
    """
    return _new_lease(options) | {
        "status": RUNNING,
        "claim": _BLOCK_HOLD if is_of_block else _SQL_HOLD,
        "worker_ids": [holder_id],
        "losses": 0 if is_of_block else LOSSES_MAX - 1,
    }


def _released(task: StoredTask) -> Changes:
    """Return the changes that make a task look as if it had never been held."""
    return {
        "status": READY,
        "due_us": task.first_due_us,
        "claim": "",
        "is_overdue": False,
        "worker_ids": [],
        "losses": 0,
        "errors": [],
        "finished_at": None,
    }


def after_loss(task: StoredTask, error: WorkerLost) -> Changes:
    """Return the changes that take a running task from its worker."""
    losses = task.losses + 1
    changes = {"claim": "", "is_overdue": False, "losses": losses, "errors": with_error(task.errors, error)}
    if losses >= LOSSES_MAX:
        return changes | finished(FAILED)
    return changes | {"status": READY, "due_us": task.first_due_us}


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
        return transition.edit(task, options)

    def on_stored(key: bytes, task: StoredTask) -> None:
        by_key[key].record = task._state.record
        by_key[key].task = task

    records = {key: transition.record for key, transition in by_key.items()}
    reads_back = any(transition.reads_back for transition in transitions)
    edit_objects(storage, records, choose_edit, on_stored if reads_back else None)


def _timeout_s(status: str, options: Options) -> float | None:
    """Return the timeout of a task with a status. Only finished tasks expire."""
    if status in (READY, RUNNING):
        return None
    return options.failure_timeout_s if status == FAILED else options.result_timeout_s


def delete_results(storage: Storage, keys: Sequence[bytes]) -> None:
    """Delete successful tasks. No transition leads away from that status, so this needs no condition."""
    records = storage._run(storage.committed.read_many(keys))
    edit_objects(storage, dict(zip(keys, records, strict=True)), lambda key, task: None if task is None else DELETION)
