"""Makes a task follow the SQL transaction that enqueues it.

The task is stored at once, so that an outage raises inside the transaction. But it is *held*: stored as running, under a
lease that its enqueuer renews. The commit *releases* it, and a rollback *withdraws* it. If the enqueuer dies in between,
the lease runs out, and a worker fails the task: see ``Rescue`` in ``transitions.py``.

A task of ``kv.atomic()`` belongs to that block's objects, which an SQL rollback keeps. So it is released either way.
"""

import logging
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import batched, groupby
from typing import Any, Final

from django_keyspace import kv
from django_keyspace._platform import steady_s
from django_keyspace._utils.rate_limited_log import RateLimitedLog
from django_keyspace.backend.direct_writes import allowing_direct_writes
from django_keyspace.backend.tagging.transactions import (
    in_test_case,
    on_commit_after_invalidations,
    savepoints_of_test_case,
)
from django_keyspace.backend.writes.lock_renewal import Renewal
from django_keyspace.exceptions import KeyspaceError, UnknownOutcome
from django_keyspace.kv.access.rollbacks import without_rollback_warning
from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.access.transaction import open_transaction
from django_keyspace.task_backend.index import read_existing
from django_keyspace.task_backend.models import StoredTask
from django_keyspace.task_backend.options import Options
from django_keyspace.task_backend.room import Room
from django_keyspace.task_backend.sql_watch import TransactionWatch, followed_connection, open_watches, watch_of
from django_keyspace.task_backend.transitions import HoldRenewal, Release, Transition, Withdrawal, held
from django_keyspace.task_backend.worker_ids import new_worker_id

_log = RateLimitedLog(logging.getLogger("django_keyspace.tasks"), 30)

_TASKS_PER_COMMIT: Final = 200
_RENEWAL_MARGIN: Final = 0.7
"""A hold is renewed when less than this share of a lease is left. The thread looks three times in a lease."""

type _Change = Callable[[bytes, bytes], Transition]
"""Makes a transition from a task's key and record."""


@dataclass(slots=True)
class _Hold:
    """A task that was enqueued in a transaction.

    Attributes:
        is_of_block: it was enqueued in ``kv.atomic()``.
        is_held: False in tests, where the task is ready at once, and only a rollback is followed.
        spared_savepoints: those of a ``TestCase``, which resets the store by itself.
        began_s, ends_s: when it was enqueued, and when its lease ends, on the steady clock.
    """

    key: bytes
    storage: Storage
    options: Options
    is_of_block: bool
    is_held: bool
    spared_savepoints: Sequence[str]
    began_s: float
    ends_s: float


def store_following_sql(storage: Storage, options: Options, stored: StoredTask, insert: Callable[[], None]) -> None:
    """Call a function that stores a new task, and hold that task if the caller is in a transaction."""
    connection = followed_connection(options.follows_database)
    if connection is None:
        insert()
        return
    began_s = steady_s()
    hold = _Hold(
        key=storage.meta.make_key(stored.id),
        storage=storage,
        options=options,
        is_of_block=open_transaction() is not None,
        is_held=not in_test_case(connection),
        spared_savepoints=savepoints_of_test_case(connection),
        began_s=began_s,
        ends_s=began_s + options.lease_s,
    )
    if hold.is_held:
        for name, value in held(options, new_worker_id(), hold.is_of_block).items():
            setattr(stored, name, value)
    try:
        with without_rollback_warning():
            insert()
    except BaseException as error:
        # The caller takes the task for refused, but it may be stored.
        if isinstance(error, UnknownOutcome) or not isinstance(error, KeyspaceError):
            _Settlement(withdrawn=[hold]).repeat_in_background()
        raise
    holds: _Holds = watch_of(connection) or _Holds(connection)
    holds.add(hold)
    if hold.is_of_block and hold.is_held:
        kv.on_commit(partial(holds.release_if_ended, hold))


def release_own_holds(options: Options) -> None:
    """Release the tasks that this thread holds. A test's own transaction never commits, but its tasks should run."""
    if not open_watches:  # fast path: a worker asks after each task
        return
    connection = followed_connection(options.follows_database)
    if connection is not None and (holds := watch_of(connection)):
        holds.release_early()


class _Holds(TransactionWatch):
    """The tasks of one transaction."""

    def __init__(self, connection: Any) -> None:
        super().__init__(connection)
        self._is_of_test_case = in_test_case(connection)
        self._holds: list[_Hold] = []
        self._block_holds: list[_Hold] = []
        self._renewals_by_lease: dict[float, Renewal] = {}

    def add(self, hold: _Hold) -> None:
        (self._block_holds if hold.is_of_block else self._holds).append(hold)
        lease_s = hold.options.lease_s
        if hold.is_held and lease_s not in self._renewals_by_lease:
            self._renewals_by_lease[lease_s] = Renewal(self._renew, lease_s)

    def position(self) -> int:
        return len(self._holds)

    def on_savepoint_rollback(self, savepoint_id: str, position: int) -> None:
        undone_holds = self._holds[position:]
        del self._holds[position:]
        _Settlement(withdrawn=[hold for hold in undone_holds if savepoint_id not in hold.spared_savepoints]).run()

    def on_commit(self) -> None:
        # A task must not find cached values that its transaction has outdated.
        on_commit_after_invalidations(self.connection, _Settlement(released=self._held()).run)

    def on_rollback(self) -> None:
        if not self._is_of_test_case:
            _Settlement(released=self._block_holds, withdrawn=self._holds).run()

    def on_unknown_outcome(self) -> None:
        """The other tasks fail when their leases have run out."""
        _Settlement(released=self._block_holds).run()

    def remove(self) -> None:
        super().remove()
        for renewal in self._renewals_by_lease.values():
            renewal.stop()

    def release_if_ended(self, hold: _Hold) -> None:
        """Release the task of a block that has just committed. If it enclosed the transaction, that found no task."""
        if self.has_ended:
            _Settlement(released=[hold]).run()

    def release_early(self) -> None:
        holds = self._held()
        _write(holds, Release)
        for hold in holds:
            hold.is_held = False

    def _held(self) -> list[_Hold]:
        return [hold for hold in self._holds + self._block_holds if hold.is_held]

    def _renew(self) -> bool:
        """Extend the leases that end soon. They grow with their age, so that a long import rewrites each task seldom."""
        now_s = steady_s()
        ending_holds = [hold for hold in self._held() if hold.ends_s - now_s < hold.options.lease_s * _RENEWAL_MARGIN]
        for holds in batched(ending_holds, _TASKS_PER_COMMIT, strict=False):
            lease_s = max(hold.options.lease_s + now_s - hold.began_s for hold in holds)
            _write(holds, partial(HoldRenewal, lease_s=lease_s))
            for hold in holds:
                hold.ends_s = now_s + lease_s
        return not self.has_ended


class _Settlement:
    """Releases some tasks and withdraws others. Both are safe to repeat."""

    def __init__(self, released: Sequence[_Hold] = (), withdrawn: Sequence[_Hold] = ()) -> None:
        self._released = released
        self._withdrawn = withdrawn

    def run(self) -> None:
        """Try now. An error is only logged, since the caller would take it for the failure of its transaction."""
        try:
            self._try()
        except KeyspaceError as error:
            message = f"The tasks of an SQL transaction could not follow its end, which will be retried: {error}"
            _log.log(logging.WARNING, (type(error),), message)
            self.repeat_in_background()

    def repeat_in_background(self) -> None:
        # A renewal without a lease is due at each tick of its thread, until its function returns False.
        self._repetition = Renewal(self._try, lease_s=0)
        _unfinished_settlements.add(self)

    def _try(self) -> bool:
        _write(self._withdrawn, Withdrawal)  # first, since that makes room
        _write(self._released, Release)
        _unfinished_settlements.discard(self)
        return False


_unfinished_settlements: Final[set[_Settlement]] = set()
"""Keeps them alive, since the thread of renewals refers to them only weakly."""


def _write(holds: Iterable[_Hold], change: _Change) -> None:
    """Change the tasks that exist. This takes no part in a block that the caller has open."""
    for _, holds_of_backend in groupby(holds, lambda hold: hold.options.backend):
        for part in batched(holds_of_backend, _TASKS_PER_COMMIT, strict=False):
            storage = part[0].storage
            keys = [hold.key for hold in part]
            with allowing_direct_writes(), without_rollback_warning():
                transitions = [change(key, record) for key, record in read_existing(storage, keys)]
                Room(storage).write(part[0].options, transitions)
