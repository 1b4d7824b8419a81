"""The state of an open ``kv.atomic()`` block, and the context variable through which saves and queries find it.

Whatever a block changes in memory has an entry in its *undo log*: pending writes, calls on keys, signals, callbacks and
the state of objects. A savepoint is a position in that log. Reads are never undone, since the code after a failed inner
block may rely on what that block has seen.
"""

import asyncio
import os
import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

from django_keyspace.backend.batch import Atomic
from django_keyspace.backend.cache import KeyspaceCache
from django_keyspace.backend.direct_writes import TransactionGuard
from django_keyspace.backend.sync_async.shielding import call_in_thread
from django_keyspace.backend.tagging import computations
from django_keyspace.backend.tagging.transactions import Invalidate, ObjectTransaction, watch
from django_keyspace.exceptions import InvalidArgument, UnknownOutcome
from django_keyspace.kv.access.key_calls import KeyCalls
from django_keyspace.kv.access.object_states import ObjectStates
from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.access.view import Condition, View
from django_keyspace.kv.schema.index_status import IndexState
from django_keyspace.operations import MODELS_BASE, Call
from django_keyspace.operations.steps import Steps
from django_keyspace.store.records.record import unchanged


class Announcement(Protocol):
    """What follows a write once it is committed, such as its signal. ``error`` is given if it may have been."""

    def announce(self, error: UnknownOutcome | None = None) -> None: ...

    async def aannounce(self, error: UnknownOutcome | None = None) -> None: ...


class PlannedSchema(NamedTuple):
    """The schema by which a model's writes were planned.

    Attributes:
        stored_names: the names under which its fields were packed.
    """

    state: IndexState
    stored_names: list[str]


@dataclass(eq=False, slots=True)
class Savepoint:
    """One level of nested blocks. The outermost has no parent."""

    transaction: Transaction
    parent: Savepoint | None
    undo_position: int
    is_open: bool = True
    has_failed: bool = False

    def encloses(self, other: Savepoint | None) -> bool:
        """Return whether another level is this one, or lies inside it."""
        while other is not None and other is not self:
            other = other.parent
        return other is self


_innermost: Final[ContextVar[Savepoint | None]] = ContextVar("django_keyspace_transaction", default=None)


def open_transaction() -> Transaction | None:
    """Return the transaction of the caller's block, or None."""
    savepoint = _innermost.get()
    if savepoint is None:
        return None
    transaction = savepoint.transaction
    # Tasks and forked children inherit the variable. A task that is still in an inner block must not write on its own.
    is_inside = transaction.is_open or savepoint.is_open
    return transaction if is_inside and transaction.process_id == os.getpid() else None


def _is_in_failed_block() -> bool:
    """Return whether the caller is in a block that was rolled back, or was started in one."""
    savepoint = _innermost.get()
    while savepoint is not None and not savepoint.has_failed:
        savepoint = savepoint.parent
    return savepoint is not None


def _failed_block_error() -> InvalidArgument:
    return InvalidArgument(
        "This task or thread was started in a kv.atomic() block that has failed, so it cannot write. If its work is no "
        "part of that block, start it before the block, or in kv.on_commit()."
    )


def _is_on_event_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def planned_schema(storage: Storage, state: IndexState) -> PlannedSchema:
    """Return the schema by which this process would plan a write now."""
    stored_names = storage.codec.fields.as_stored(dict.fromkeys(storage.meta.plans))
    return PlannedSchema(state, list(stored_names))


class Transaction:
    """Everything that an outermost block and its inner blocks have read and written.

    Models get it from :func:`open_transaction`. The cache and Celery's broker, which lie below ``kv``, know it as the
    ``ObjectBlock`` of ``backend/direct_writes.py``.

    Arguments:
        cache: that of the alias.
        is_repeated: whether the block's function runs again after a conflict.
        may_guess: whether this is its first attempt, so that a wrong guess would only cause another.

    Attributes:
        keys: the calls and conditions on keys.
        key_conditions: an ordered set of conditions on the keys that were read through the cache.
        schemas: the written models, each with the schema of its first write.
        queried_indexes: the names of the indexes that queries have read, by model.
        announcements, callbacks: what follows the commit, in this order.
        confirms_writes: whether the block has looked for objects that it would write. If it writes none, it still tells
            its caller that they are stored, as ``get_or_create()`` does for a repeated request.
        has_handed_over: whether a Celery task has sent its successor from the block. Another run would do that job's
            work twice.
        lock: the block's tasks may run in several threads.
    """

    def __init__(self, alias: str, cache: KeyspaceCache, is_repeated: bool, may_guess: bool) -> None:
        self.alias = alias
        self.cache = cache
        self.may_guess = may_guess
        self.process_id = os.getpid()
        self.is_open = True
        self.is_committed = False
        self.view = View(MODELS_BASE + cache._database)
        self.keys = KeyCalls(cache, self)
        self.objects = ObjectStates(self.on_rollback, is_repeated)
        self.key_conditions: dict[Condition, None] = {}
        self.schemas: dict[Storage, PlannedSchema] = {}
        self.queried_indexes: defaultdict[Storage, set[str]] = defaultdict(set)
        self.announcements: list[Announcement] = []
        self.callbacks: list[Callable[[], object]] = []
        self.confirms_writes = False
        self.has_handed_over = False
        self.lock = threading.RLock()
        self._jobs: list[None] = []  # a list, so that a failed inner block takes its jobs back
        self._undo_log: list[tuple[Savepoint | None, Callable[[], object]]] = []
        self._open_inner_blocks = 0
        self._has_lost_writes = False
        self._uncommitted = _UncommittedData(self)
        self._outermost = Savepoint(self, None, 0)
        self._has_ended = False
        self._waiters: list[Future[None]] = []

    # ------------------------------------------------------------------------------------------- blocks

    def begin(self) -> None:
        """Make the saves, queries and cache calls of this context join the transaction."""
        self._guard = TransactionGuard(self.cache, self)
        watch(self._uncommitted)
        _innermost.set(self._outermost)

    def close(self) -> None:
        """End the outermost block. The transaction takes no more writes, and has to be committed or rolled back."""
        # The guard comes first, so that a thread which finds the transaction closed also finds that it has outlived it.
        self._guard.close()
        with self.lock:
            self.is_open = self._outermost.is_open = False
        _innermost.set(None)
        self.keys._close()

    def end(self) -> None:
        """Roll back unless the transaction is committed, and tell the tasks that wait for its outcome."""
        with self.lock:
            if not self.is_committed:
                self.roll_back(self._outermost)
            self._has_ended = True
        for waiter in self._waiters:
            waiter.set_result(None)

    def require_committed(self) -> None:
        """Raise InvalidArgument unless the block that the caller has outlived is committed. Waits for the commit."""
        if not self._has_ended:
            if _is_on_event_loop():  # it may be the loop that sends the commit
                raise InvalidArgument(
                    "This task was started in a kv.atomic() block that is still committing, and a sync call cannot "
                    "wait for that. Use the call's async version, or start the task after the block."
                )
            self._outcome().result()
        if _is_in_failed_block():
            raise _failed_block_error()

    def call_if_committed(self, callback: Callable[[], object]) -> None:
        """Call a function after :meth:`require_committed`. On an event loop, which cannot wait, it follows the commit."""
        with self.lock:
            if not self._has_ended and _is_on_event_loop() and not _is_in_failed_block():
                self.callbacks.append(callback)
                return
        self.require_committed()
        callback()

    async def await_outcome(self) -> None:
        """Wait until the transaction is committed or rolled back."""
        if not self._has_ended:
            await asyncio.wrap_future(self._outcome())

    def _outcome(self) -> Future[None]:
        waiter: Future[None] = Future()
        waiter.set_running_or_notify_cancel()  # so that a cancelled task cannot cancel it before end() sets its result
        with self.lock:
            if self._has_ended:
                waiter.set_result(None)
            else:
                self._waiters.append(waiter)
        return waiter

    def refuse_overlapping_tasks(self) -> None:
        """Raise InvalidArgument if the pending writes are not those of whole inner blocks."""
        if self._has_lost_writes or self._open_inner_blocks:
            raise InvalidArgument(
                "An inner kv.atomic() block has failed while another task was writing, or is still open in another task. "
                "Nothing was written. Await inner blocks one after the other."
            )

    @contextmanager
    def savepoint(self) -> Iterator[None]:
        """Run an inner block, and undo its changes if it raises."""
        with self.lock:
            self.require_open()
            savepoint = Savepoint(self, _innermost.get(), len(self._undo_log))
            self._open_inner_blocks += 1
        _innermost.set(savepoint)
        try:
            yield
            self.require_open()
        except BaseException:
            self.roll_back(savepoint)
            raise
        finally:
            with self.lock:
                self._open_inner_blocks -= 1
            savepoint.is_open = False
            _innermost.set(savepoint.parent)

    def roll_back(self, savepoint: Savepoint) -> None:
        """Undo the changes since a savepoint. The tasks that were started since then cannot write any more."""
        with self.lock:
            savepoint.has_failed = True
            while len(self._undo_log) > savepoint.undo_position:
                origin, undo = self._undo_log.pop()
                if not savepoint.encloses(origin):  # a concurrent task believes that its change stands
                    self._has_lost_writes = True
                undo()

    def require_open(self) -> None:
        """Raise InvalidArgument if a block has failed, or the outermost has ended, in the middle of a task's work."""
        if _is_in_failed_block():
            raise _failed_block_error()
        if not self.is_open:
            raise InvalidArgument(
                "The kv.atomic() block ended while this task was still writing in it, so the write was dropped. "
                "Await the task inside the block, or start it in kv.on_commit()."
            )

    def on_rollback(self, undo: Callable[[], object]) -> None:
        """Add an entry to the undo log."""
        self._undo_log.append((_innermost.get(), undo))

    def append[T](self, items: list[T], item: T) -> None:
        """Append to a list, until a rollback."""
        with self.lock:
            self.require_open()
            items.append(item)
            self.on_rollback(items.pop)

    def on_commit(self, callback: Callable[[], object]) -> None:
        """Call a function after the commit."""
        self.append(self.callbacks, callback)

    # ------------------------------------------------------------------------------------------- keys and Celery's jobs

    @contextmanager
    def joined_by(self, inner: Atomic) -> Iterator[None]:
        """Run an inner ``cache.atomic()`` block as a savepoint, and take over its calls."""
        with self.savepoint():
            yield
            self.keys._take_over(inner)

    def guard_keys(self, keys: Sequence[bytes], records: Sequence[bytes | None]) -> None:
        """Make the commit depend on the records that the cache has read under some stored keys."""
        conditions = map(unchanged, keys, records)
        with self.lock:
            self.key_conditions.update(dict.fromkeys(conditions))

    def has_missed(self, key: bytes) -> bool:
        """Return whether the commit depends on the absence of a stored key."""
        return unchanged(key, None) in self.key_conditions

    def forget_miss(self, key: bytes) -> None:
        """Let the commit no longer depend on the absence of a stored key."""
        with self.lock:
            self.key_conditions.pop(unchanged(key, None), None)

    @property
    def has_jobs(self) -> bool:
        """Whether one of Celery's jobs waits for the commit."""
        return bool(self._jobs)

    def note_job(self) -> None:
        """Note that one of Celery's jobs waits for the commit."""
        self.append(self._jobs, None)

    # ------------------------------------------------------------------------------------------- objects

    def read(self, keys: Sequence[bytes], is_for_write: bool = False) -> Steps[list[bytes | None]]:
        """Return the records under some keys of the store as the block sees them, and guard them."""
        rows = yield from self.view.fetch(keys)
        with self.lock:
            self.view.guard(rows, is_for_write)
            self.confirms_writes |= is_for_write
        return [row.visible for row in rows]

    def apply(self, storage: Storage, state: IndexState, call: Call) -> list[bytes | None] | None:
        """Apply a writer's ``atomic`` call to the pending writes. The keys of its conditions must have been read.

        Returns:
            The records that the call reads back. None if another task of the block has written one of its keys.
        """
        _, conditions, calls = call
        with self.lock:
            self.require_open()
            # The store checks the conditions of the schema, at the commit.
            if not all(self.view.holds(condition) for _, condition in conditions[len(state.conditions) :]):
                return None
            writes = self.view.writes_of(calls)
            self.on_rollback(partial(self.view.restore, self.view.write(writes)))
            if storage not in self.schemas:
                self.schemas[storage] = planned_schema(storage, state)
                self.on_rollback(partial(self.schemas.pop, storage))
        self._uncommitted.add(storage.meta.label_lower)
        name, _, keys, *_ = calls[-1]
        return [writes[key].record for key in keys] if name == "get_many" else []


class RepeatedInvalidation(NamedTuple):
    """Repeats an invalidation that was made inside the block. Others may have cached the old data again since."""

    invalidate: Invalidate
    names: Collection[str]

    def announce(self, error: UnknownOutcome | None = None) -> None:
        """Invalidate the tags, whether or not the outcome of the commit is known."""
        self.invalidate(self.names)

    async def aannounce(self, error: UnknownOutcome | None = None) -> None:
        """Async version of :meth:`announce`."""
        await call_in_thread(self.announce)


class _UncommittedData(ObjectTransaction):
    """Keeps tagged values out of the cache while they may show data that the store does not have.

    Attributes:
        names: the class tags of the written models.
    """

    def __init__(self, transaction: Transaction) -> None:
        super().__init__(None, _invalidate_nothing)
        self._transaction = transaction

    def add(self, class_tag: str) -> None:
        self.names.add(class_tag)
        computations.hold_back(self)

    def invalidate_at_commit(self, names: Collection[str], invalidate: Invalidate) -> None:
        self._transaction.append(self._transaction.announcements, RepeatedInvalidation(invalidate, names))

    def concerns(self, names: Collection[str]) -> bool:
        return any(name.partition(":")[0] in self.names for name in names)

    def is_waiting(self) -> bool:
        return self._transaction.is_open and self._transaction.process_id == os.getpid()

    def is_open(self) -> bool:
        return self.is_waiting() and (bool(self.names) or self._transaction.view.has_repeated_reads)

    def is_committed(self) -> bool:
        return self._transaction.is_committed


def _invalidate_nothing(names: Collection[Any]) -> None:
    """The transaction's announcements invalidate the tags."""
