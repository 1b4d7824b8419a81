"""A store in one process: reads, writes and upkeep. ``handle.py`` opens and closes it.

No user code runs inside a transaction, and no transaction is handed to user code.

:meth:`Store.write_many` orders the writes of an embedded store: it acquires the writer lock, decides the log time and
what must be evicted, applies the operations in one transaction and commits.

**Interrupts.** A signal handler (Ctrl-C, a time limit) can raise at any line. So each block cleans up inside its
``try``, and again in ``except BaseException``. Every cleanup step is safe to repeat.

**Reentrant writes.** A signal handler, a destructor or a logging filter may write in the middle of a write of its own
thread. The inner write aborts the outer transaction, commits its own, and returns its result. The outer write then
starts over, which is safe because operations depend only on the stored data.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from threading import get_ident
from time import monotonic, time_ns
from typing import Any, Final, TypeVar

import lmdb

from django_keyspace._platform import FILE_SPANS_MAP, REPLACES_OPEN_FILES
from django_keyspace._platform.process_id import process_id
from django_keyspace.exceptions import KeyspaceError, LockTimeout, NoSpace, StorageError
from django_keyspace.operations import MODELS_BASE, OPERATIONS, WITH_VALUE, Call
from django_keyspace.operations.collections import COMBINING
from django_keyspace.store import clock, collections, deduplication
from django_keyspace.store.apply import WRITES, apply
from django_keyspace.store.concurrency.exclusive_writes import ExclusiveWrites
from django_keyspace.store.concurrency.exit_guard import exit_guard
from django_keyspace.store.concurrency.locking import LockClosed, WriterLock
from django_keyspace.store.concurrency.transaction_gate import TransactionGate
from django_keyspace.store.concurrency.writer_thread import Done, WriterThread
from django_keyspace.store.environment import (
    META_CLEAN,
    META_FORMAT,
    META_KEY,
    META_OVERLAY,
    META_RETIRED,
    Environment,
    pack_meta,
    unpack_meta,
)
from django_keyspace.store.errors import (
    DAMAGE,
    LostDescriptors,
    OutgrownFile,
    RetiredFile,
    UnsyncedFile,
    explain,
)
from django_keyspace.store.files.backup import StoreCopy
from django_keyspace.store.files.compaction import renew
from django_keyspace.store.files.defragmentation import Defragmenter, Work
from django_keyspace.store.files.disk_space import DiskLimit, room_for_store
from django_keyspace.store.files.file_ownership import ignore_os_errors
from django_keyspace.store.files.folder import CHECKPOINT_FILE, Folder
from django_keyspace.store.files.recovery import PROGRESS_KEY, MaskedTransaction, delete_slice
from django_keyspace.store.files.startup import open_environment, open_with_lock
from django_keyspace.store.handle import StoreHandle
from django_keyspace.store.maintenance import Maintenance
from django_keyspace.store.options import Counters, StoreOptions
from django_keyspace.store.pieces import WHOLE_BYTES_MAX, RecordCache
from django_keyspace.store.queries import READS
from django_keyspace.store.replies import drop_excess
from django_keyspace.store.retention import expiry
from django_keyspace.store.retention.capacity import COMMIT_FIRST, Admission, grows, written_keys
from django_keyspace.store.retention.clearing import SLICE_RECORDS
from django_keyspace.store.stats import incidents
from django_keyspace.store.stats.call_counts import Reads, count_writes, reads_for
from django_keyspace.store.stats.slow_calls import SLOW_S, note_in_folder
from django_keyspace.store.write_transaction import WriteContext

logger = logging.getLogger("django_keyspace.store")

ATTEMPTS_MAX: Final = 40
"""The most attempts that a read or write makes after transient errors."""
T = TypeVar("T")
REFRESH_INTERVAL_MS: Final = 2000
_FORK_WAIT_S: Final = 0.1
_SYNCS_AHEAD_MAX: Final = 4
_SHORT_SYNC_S: Final = 0.1
_ATTEMPTS: Final = range(ATTEMPTS_MAX)
_SINGLE_WRITES: Final = frozenset(
    name
    for name, row in OPERATIONS.items()
    if row.writes and row.takes("key", "condition") and row.overlay == "keep" and row.bounds.stores != "expansion"
)
_WITH_VALUE: Final = _SINGLE_WRITES & WITH_VALUE
_NOT_DONE: Final[Any] = object()
_SYNC_FIRST: Final[Any] = object()


def _single_bytes(name: str, arguments: Sequence[Any]) -> int:
    """Return the size of the value that a single-record write stores.

    For other writes, return more than any store's room.
    """
    if name == "once":
        _, _, _, _, write, _ = arguments
        name, arguments = write[0], write[1:]
    if name in _WITH_VALUE:
        if (value := arguments[2]) is None:
            return 0
        _, _, payload = value
        return len(payload)
    if name == "collection_write":
        command, words = arguments[1], arguments[2]
        if command not in COMBINING:
            return collections.incoming_bytes(command, words)
    return 0 if name in _SINGLE_WRITES else 2**63


def _outcome(context: WriteContext, call: Call) -> Any:
    """Apply an operation, and return its result or its error."""
    try:
        return apply(context, call)
    except KeyspaceError as error:
        return error


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A state of the store that does not change while others write.

    Do not run user code while holding one: the map cannot grow and the process cannot fork while a transaction is open.
    Code that holds one for long must poll :meth:`is_wanted_back`, and release it when asked.

    Attributes:
        txn: LMDB's read transaction.
        environment: handles and limits.
        now_ms: the log time by which records are expired.
    """

    txn: Any
    environment: Environment
    now_ms: int
    gate: TransactionGate

    def is_wanted_back(self) -> bool:
        """Return whether another thread is waiting for this transaction to end."""
        return self.gate.is_shut


class Store:
    """A store in this process. Get one from ``registry.open_store``, which makes one per folder.

    Arguments:
        path: the folder, absolute.
        options: how to open it.

    Nothing is opened until the first operation.
    """

    boot: str | None = None
    """Overrides the host's boot id."""
    keeps_history = False
    """Whether commits are noted in the environment's ``history``."""
    may_lose_descriptors = True
    """Whether the program may close all descriptors, as a daemon does. A node's event loop would not survive that."""

    def __init__(self, path: str, options: StoreOptions) -> None:
        self.path = path
        self.options = options
        self.limits = options.limits
        self.counters = Counters()
        self._read_cache: RecordCache | None = None
        self.model_commits = 0  # lets the rollback of tests skip a store whose objects are unchanged
        self.handle = StoreHandle(path, self._open_files, self._after_opening, self._after_closing, self._after_fork)
        self._reset()

    @property
    def _lock_wait_s(self) -> float:
        return self.options.lock_wait_ms / 1000

    def _reset(self) -> None:
        """Reset to the state of a process that has not opened the store, as in a new process or a forked child."""
        self.folder = Folder(self.path, self.boot)
        self.gate = self.handle.gate
        self._active = self.gate.active
        self._disk_limit = DiskLimit(self.path, self.options.max_bytes)
        self._defragmenter = Defragmenter()
        self._kept_write = (0, 0)  # id and size of the last transaction that tried to commit non-evictable records
        self._caught_up_at = -1  # the number of writes when a full disk last moved the checkpoint
        self._floor_ms = 0  # the latest log time that this process has seen
        self._reads: Reads = READS  # replaced by counting versions while an operator watches the folder
        self._admission = Admission(self.path, self.options, self.counters)
        # LMDB's id of the next transaction, and the meta record.
        self._last_commit: tuple[int, tuple[int, ...]] = (0, ())
        self._sessions: deduplication.Sessions = {}  # as of that commit
        # Reused by single writes, under the writer lock. None until a general write has found no flag in the meta record.
        self._plain_context: WriteContext | None = None
        # The last log time that this process saw, and the host's monotonic clock at that time.
        self._seen_clock = (0, 0)
        self._writer = WriterThread(self)
        self._maintenance = Maintenance(self)
        self._next_refresh_ms = 0  # until then, reads use the wall clock as the log clock; 0 while the two differ
        self._next_file_check_ms = 0  # when a read next checks whether the data file was replaced

    @property
    def _environment(self) -> Environment | None:
        return self.handle.environment

    @property
    def _lock(self) -> WriterLock | None:
        return self.handle.lock

    def _opened(self) -> Environment:
        """Return the environment, and open it first if need be."""
        return self.handle.open()

    def _close(self, *, close_lock: bool = True) -> None:
        self.handle.close(close_lock=close_lock)

    def _open_files(self) -> tuple[Environment, WriterLock | None]:
        environment, lock = open_with_lock(
            self.folder, self.options, self._open_environment, on_lost=lambda: self._close(close_lock=False)
        )
        meta = environment.opening_meta
        self._floor_ms, self._seen_clock = meta.log_ms, (meta.log_ms, meta.boot_ms)
        return environment, lock

    def use_read_cache(self, cache: RecordCache | None) -> None:
        """Keep joined values in the read cache of an alias, whose option ``read_cache_bytes`` then limits them."""
        self._read_cache = cache
        if (environment := self._environment) is not None:
            environment.read_cache = cache

    def _after_opening(self) -> None:
        self.use_read_cache(self._read_cache)
        if self._lock is not None:
            self.fit_to_disk()
            self._watch_checkpoints()

    def _after_closing(self) -> None:
        self._plain_context, self._last_commit, self._sessions = None, (0, ()), {}
        exit_guard.forget(self)

    def _after_fork(self) -> None:
        exit_guard.forget(self)
        self._reset()

    def _watch_checkpoints(self) -> None:
        """Start the upkeep of a store that has checkpoints, even in a process that only reads: its writers may be gone."""
        if self._lock and not self._maintenance.is_running and os.access(self.folder.file(CHECKPOINT_FILE), os.F_OK):
            self._maintenance.start()

    def _open_environment(self) -> Environment:
        return open_environment(self.folder, self.options, self.counters)

    # --- error recovery

    def _recover(self, error: lmdb.Error, lock: WriterLock | None = None) -> None:
        """Handle an LMDB error: prepare for a retry, or raise the matching error of this package.

        Arguments:
            error: what LMDB raised; the transaction has ended.
            lock: the writer lock, if this thread holds it.
        """
        environment = self._environment
        if isinstance(error, lmdb.MapFullError) and lock is not None and environment is not None:
            if not environment.checkpoints.catch_up():  # which frees the pages of the last checkpoint
                self._grow_map(environment)
        elif isinstance(error, UnsyncedFile) and lock is not None:
            self._set_flag(META_CLEAN, self.folder.mark_clean, held=lock)
            self.folder.mark_keeps_records()  # so that commits which only make room are covered, too
        elif isinstance(error, lmdb.MapResizedError) and not FILE_SPANS_MAP:
            self.handle.resize(0)
        elif isinstance(error, OutgrownFile) and environment is not None:
            if renew(environment):
                self._close(close_lock=False)
        elif isinstance(error, RetiredFile | LostDescriptors | lmdb.MapResizedError):
            # If mapping sets the file's length, resizing needs the writer lock, which reopening acquires.
            self._close(close_lock=lock is None)
        elif isinstance(error, lmdb.PanicError):
            # LMDB could not write a meta page. It refuses everything until the environment is opened again.
            logger.error("Reopening %s after a failed write.", self.path)
            self._close(close_lock=lock is None)
        elif isinstance(error, DAMAGE):
            self._leave_damaged_file(error)
        elif isinstance(error, lmdb.ReadonlyError):  # see open_while_locked
            self._close(close_lock=lock is None)
        elif isinstance(error, lmdb.BadTxnError):
            # Only a reader can lose the race in Environment.begin_checked. Reopening shows whether the page is damaged.
            if lock is not None:
                self._close(close_lock=False)
        elif not (isinstance(error, lmdb.ReadersFullError) and self.check_readers()):
            trouble = explain(error, self.path)
            if lock is None or not isinstance(trouble, NoSpace):
                raise trouble from error
            if not self._make_room(lock):
                if not self._defragmenter.is_running:  # its own commits are not the site's writes
                    incidents.count(self.path, "no_space")
                raise trouble from error

    def _grow_map(self, environment: Environment) -> None:
        """Enlarge a full map. The caller holds the writer lock."""
        try:
            self.handle.resize(environment.grown_map_bytes())
        except lmdb.Error as error:
            self._close()  # LMDB has given up the old map already
            raise explain(error, self.path) from error

    def _make_room(self, lock: WriterLock) -> bool:
        """Make room after the disk has refused a write, usually by having the retry evict.

        Return False if that is futile.
        """
        environment = self._environment
        if environment is None or self.options.replicated:
            return False
        has_moved = environment.checkpoints.catch_up()
        if self._defragmenter.is_running:
            return has_moved
        # Once for each write: a large one commits evictions in every attempt, so the checkpoint could move forever.
        if has_moved and self._caught_up_at != self.counters.writes:
            self._caught_up_at = self.counters.writes
            return True
        if self._defragment(environment, lock) or environment is not self._environment:
            return True
        limit_bytes = self._disk_limit.after_refusal(environment.committed_bytes(), self.counters.writes)
        self._admission.shorten_eviction_rounds()
        if limit_bytes is not None:
            self._admission.limit_to(limit_bytes)
        return limit_bytes is not None

    def _defragment(self, environment: Environment, lock: WriterLock) -> bool:
        """Free adjacent pages if the refused write may have had a large non-evictable value. Return whether to retry."""
        (txn_id, size_bytes), self._kept_write = self._kept_write, (0, 0)
        if size_bytes <= WHOLE_BYTES_MAX or txn_id <= environment.lmdb.info()["last_txnid"]:
            return False

        def transact(work: Work) -> object:
            return self._write(lambda current: self._in_transaction(current, work), self._lock_wait_s, lock)

        return self._defragmenter.make_room(
            environment, size_bytes, self.counters.writes, transact, self._admission.evict_some
        )

    def capacity_bytes(self) -> int:
        """Return how much non-evictable data fits: ``max_bytes``, or less on a small disk."""
        with ignore_os_errors():
            return min(room_for_store(self.path), self.options.max_bytes)
        return self.options.max_bytes

    def fit_to_disk(self) -> bool:
        """Adjust the store's limit to the free disk space. Called when the store is opened, and periodically.

        Returns:
            True if the limit has changed.
        """
        environment = self._environment
        if environment is None or self.options.replicated:
            return False
        limit_bytes = self._disk_limit.measure(environment.committed_bytes)
        if limit_bytes is not None:
            self._admission.limit_to(limit_bytes)
        return limit_bytes is not None

    def _leave_damaged_file(self, error: lmdb.Error) -> None:
        """Handle damage in an open store: set the file aside under the writer lock, and close.

        The next call reopens it.
        """
        lock = self._lock
        is_outer = lock is not None and not lock.is_mine()

        def set_aside() -> None:
            environment = self._environment
            if environment is not None and self.folder.identity() == environment.identity:
                self.counters.damaged += 1
                if not REPLACES_OPEN_FILES and not self.folder.holds_kept_records():
                    self._close()
                self.folder.set_aside(str(error))

        self._with_lock(set_aside)
        self._close(close_lock=is_outer)

    def _with_lock(self, work: Callable[[], None], wait_s: float | None = None) -> None:
        """Call a function under the writer lock, which this thread may already hold.

        Does nothing if the store is closed.
        """
        lock = self._lock
        if lock is None:
            return
        if lock.is_mine():
            work()
            return
        try:
            lock.acquire(self._lock_wait_s if wait_s is None else wait_s)
            work()
            lock.release()
        except LockClosed:
            pass
        except BaseException:  # including one that a signal handler raises
            lock.release()
            raise

    def reopen_if_replaced(self) -> bool:
        """Close the store if its files were replaced or deleted, or its descriptors closed. Return True if so."""
        return self.handle.close_if_replaced()

    def write_anew(self) -> None:
        """After a failed sync: write the data again, while it is still in the page cache. Raises StorageError, LockTimeout."""
        self._with_lock(self.folder.write_anew)

    @contextlib.contextmanager
    def _inside(self, what: str) -> Any:
        """Enter the gate, and yield the environment, or None if the store is not open."""
        outer = self.gate.enter(what)
        try:
            yield self.handle.current
        except lmdb.Error as error:
            raise explain(error, self.path) from error
        finally:
            self.gate.leave(outer)

    def read_transaction(self, what: str, do: Callable[[Any, Environment], T]) -> T:
        """Call a function in a read transaction, and retry after transient errors.

        Arguments:
            what: describes the transaction to threads that wait for it.
            do: takes the transaction and its environment. It must be short and have no side effects.
        Raises:
            StorageError: the store cannot be opened or read.
        """
        for attempt in range(ATTEMPTS_MAX):
            if attempt == ATTEMPTS_MAX // 2:
                self._close()  # a persistent error may mean damage, which reopening detects
            environment = self._opened()
            outer, txn = self._active.get(get_ident()), None
            # A signal handler can raise at any line, so the cleanup is repeated in "except".
            try:
                self.gate.enter(what)
                if environment is self.handle.environment:
                    txn = environment.begin_read()
                    result = do(txn, environment)
                    txn.abort()
                    self.gate.leave(outer)
                    return result
                self.gate.leave(outer)
            except BaseException as error:
                if txn is not None:
                    txn.abort()
                self.gate.leave(outer)
                if not isinstance(error, lmdb.Error):
                    raise
                self._recover(error)
        raise StorageError(f"The store {self.path} could not be read in {ATTEMPTS_MAX} attempts. See the log for why.")

    @property
    def is_open(self) -> bool:
        """Return whether this process has the store open."""
        return self.handle.current is not None

    @property
    def last_used_ms(self) -> int:
        """The approximate log time at which the store was last opened or written."""
        environment = self._environment
        return max(self._floor_ms, 0 if environment is None else environment.opened_ms)

    def file_number(self) -> int:
        """Return the inode number of the data file that this process has open, or 0 if it has none open."""
        environment = self._environment
        return 0 if environment is None else environment.identity[1]

    def check_readers(self) -> int:
        """Free the reader slots of processes that have died. Returns how many."""
        with self._inside("reader check") as environment:
            return int(environment.lmdb.reader_check()) if environment is not None else 0

    def reader_table(self) -> tuple[str, int]:
        """Return the reader table as LMDB prints it, and the id of the last commit."""
        with self._inside("look at readers") as environment:
            if environment is None:
                return "", 0
            return str(environment.lmdb.readers()), int(environment.lmdb.info()["last_txnid"])

    # ------------------------------------------------------------------------------------------------ writing

    def write(self, name: str, *arguments: Any, wait_s: float | None = None) -> Any:
        """Apply one write operation in its own transaction.

        Arguments:
            name: a name of ``apply.WRITES``.
            *arguments: its arguments, already checked.
            wait_s: how long to wait for the writer lock; default: the option ``lock_wait_ms``.
        Returns:
            The operation's result.
        Raises:
            LocalError: the stored data does not allow the operation.
            LockTimeout, NoSpace, StorageError: the write failed. Nothing was changed.
        """
        result = self._write_one(name, arguments)
        if result is _NOT_DONE:
            (result,) = self._write_calls(((name, *arguments),), self._lock_wait_s if wait_s is None else wait_s)
        if isinstance(result, KeyspaceError):
            raise result
        return result

    def write_many(self, calls: Sequence[Call], *, wait_s: float | None = None) -> list[Any]:
        """Apply several operations in order, in one transaction. Each succeeds or fails independently.

        Arguments:
            calls: operations, already checked.
            wait_s: as in :meth:`write`.
        Returns:
            The result of each, or the :class:`KeyspaceError` of those that failed.
        Raises:
            LockTimeout, StorageError: no operation was applied.
        """
        if len(calls) == 1:
            (call,) = calls
            if (result := self._write_one(call[0], call[1:])) is not _NOT_DONE:
                return [result]
        return self._write_calls(calls, self._lock_wait_s if wait_s is None else wait_s)

    def _write_one(self, name: str, arguments: Sequence[Any]) -> Any:
        """Fast path: apply a single-record write if the lock is free and the store's size need not be checked.

        Returns:
            The operation's result or error; ``_NOT_DONE`` if nothing was changed and :meth:`_write_calls` has to do it.
        """
        handle = self.handle
        context, lock, active, ident = self._plain_context, handle.lock, self._active, get_ident()
        if context is None or lock is None or ident in active or handle.pid != process_id() or lock.is_mine():
            return _NOT_DONE
        write_name = name
        if name == "once":
            _, _, _, _, write, _ = arguments
            write_name = write[0]
        if (0 if write_name == "incr" else _single_bytes(name, arguments)) >= self._admission.room_bytes:
            return _NOT_DONE
        if self._reads is not READS or not self._maintenance.is_running:
            return _NOT_DONE
        result, began_s = _NOT_DONE, monotonic()
        try:
            if not lock.try_acquire():
                return _NOT_DONE
            active[ident] = "write"
            if (
                context.environment is handle.environment
                and not self.gate.is_shut
                and not (self.may_lose_descriptors and context.environment.readers.is_lost())
            ):
                result = self._transact_one(context, lock, name, arguments)
            active.pop(ident, None)
            lock.release()
        except BaseException:
            self._clean_up(lock, None)
            lock.release()
            raise
        if monotonic() - began_s >= SLOW_S:
            note_in_folder(self.path, ((name, *arguments),), monotonic() - began_s)
        return result

    def _transact_one(self, context: WriteContext, lock: WriterLock, name: str, arguments: Sequence[Any]) -> Any:
        """Run the transaction of :meth:`_write_one`, which cleans up after an interrupt."""
        result = _NOT_DONE
        try:
            txn = context.txn = (lock.begin or lock.bind(context.environment))()
            txn_id = txn.id()
            expected_id, meta = self._last_commit
            if expected_id != txn_id:
                meta, self._sessions = unpack_meta(txn.get(META_KEY)), {}
            version, flags, revision, log_ms, boot_ms = meta
            log_ms, boot_ms, context.log_time_ms = clock.log_time(log_ms, boot_ms)
            context.revision, context.sessions = revision + 1, self._sessions
            context.changed, context.written_bytes = False, 0
            if not ((flags and flags != META_CLEAN) or lock.overtaken or log_ms < self._floor_ms):
                if flags:
                    context.touched, context.needs_checkpoint = 1, False
                    context.environment.checkpoints.pin(txn, txn_id, self._admission.limit_bytes)
                if context.environment.changes.is_wanted:
                    context.environment.changes.note(context.revision, (name, *arguments))
                try:
                    result = WRITES[name](context, *arguments)
                except KeyspaceError as error:
                    result = error
            if context.changed:
                self._commit(context, txn_id, version, flags, boot_ms, log_ms)
                self.counters.writes += 1
            else:
                txn.commit()
            lock.begin.cache_clear()
        except lmdb.Error:
            self._clean_up(lock, None)
            return _NOT_DONE
        if flags & META_CLEAN:
            self._follow_up(context.environment)
        return result

    def _write_calls(self, calls: Sequence[Call], wait_s: float, held: WriterLock | None = None) -> list[Any]:
        """Implement :meth:`write_many`, with all waits and retries."""
        if self.handle.pid != process_id() and held is None:
            self._opened()  # open first, so that opening does not count as a slow write
        began_s = monotonic()
        results = self._write(lambda environment: self._transact(environment, calls), wait_s, held)
        if self._reads is not READS:
            count_writes(self._reads, calls, self)
        if monotonic() - began_s >= SLOW_S:
            note_in_folder(self.path, calls, monotonic() - began_s)
        return results

    def _write(self, run: Callable[[Environment], T], wait_s: float, held: WriterLock | None = None) -> T:
        """The write loop: lock, enter the gate, run, clean up, and retry after a transient error.

        A reentrant call takes the lock over from the outer call of its thread, which starts over afterwards.

        Arguments:
            run: makes one attempt. It may leave a transaction of :meth:`_begin_write` open when it raises.
            wait_s: how long to wait for the writer lock.
            held: the writer lock, if the caller holds it and keeps it.
        """
        handle, may_sync_ahead = self.handle, held is None
        acquire: Callable[[float], None]
        release: Callable[[], None]
        for attempt in _ATTEMPTS:
            environment = handle.environment if held or handle.pid == process_id() else self._opened()
            lock = handle.lock
            if held is not None and held is not lock:
                raise StorageError(
                    f"The store {self.path} was closed while it was locked. Nothing was changed. Try again."
                )
            if lock is None or environment is None:
                continue
            if held is not None:
                acquire, release = lock.resume, lambda: None
            elif lock.is_mine():
                lock.check_reentry()
                self._sessions = {}  # may hold changes of the outer transaction
                acquire, release = lock.enter_again, lock.leave_again
            else:
                acquire, release = partial(lock.acquire, restarts=attempt), lock.release
            outer = self._active.get(get_ident())  # a transaction that this call has interrupted
            # A signal handler can raise at any line, so the cleanup is repeated in "except".
            try:
                acquire(wait_s)
                self.gate.enter("write")
                result: T = self._attempt(run, environment, lock, outer, may_sync_ahead)
                self.gate.leave(outer)
                release()
                if result is not _NOT_DONE and result is not _SYNC_FIRST:
                    return result
            except LockClosed:
                continue
            except BaseException:
                self._clean_up(lock, outer)
                release()
                raise
            if result is _SYNC_FIRST:
                may_sync_ahead = False
                self._sync_ahead()
        raise StorageError(
            f"The store {self.path} could not be written in {ATTEMPTS_MAX} attempts. See the log for why."
        )

    def _attempt(
        self,
        run: Callable[[Environment], Any],
        environment: Environment,
        lock: WriterLock,
        outer: str | None,
        may_sync_ahead: bool,
    ) -> Any:
        """Make one attempt under the writer lock. Return ``_NOT_DONE`` or ``_SYNC_FIRST`` if it has to be retried."""
        try:
            return run(environment) if environment is self.handle.environment else _NOT_DONE
        except lmdb.Error as error:
            self._clean_up(lock, outer)
            if may_sync_ahead and isinstance(error, UnsyncedFile):
                return _SYNC_FIRST
            if not lock.overtaken:  # otherwise a reentrant write has aborted this one
                self._recover(error, lock)
            return _NOT_DONE

    def _clean_up(self, lock: WriterLock, outer: str | None) -> None:
        """Clean up after an exception in a write: abort the transaction, remove the pin and leave the gate."""
        if lock.is_mine():
            self._sessions, self._plain_context = {}, None  # both may hold changes of a transaction that was aborted
            self.handle.cancel_copies()  # an abort would wait for running copies
            lock.abort()
            if (environment := self._environment) is not None:
                environment.readers.unpin()
        self.gate.leave(outer)

    def _begin_write(self, environment: Environment) -> tuple[Any, WriterLock]:
        """Begin a write transaction within :meth:`_write`. ``lock.begin.cache_clear()`` must follow its commit."""
        lock = self.handle.lock
        if lock is None:
            raise lmdb.Error("The store was closed by a reentrant call.")
        environment.check_descriptors()
        txn = (lock.begin or lock.bind(environment))()
        lock.check_not_overtaken()
        return txn, lock

    def _transact(self, environment: Environment, calls: Sequence[Call]) -> list[Any]:
        """Apply operations in one transaction, after any eviction transactions that make room for them."""
        while True:
            commits = self.counters.commits
            results = self._in_transaction(environment, self._apply, calls)
            if results is not None:
                self.counters.writes += len(calls) if self.counters.commits != commits else 0
                return results

    def _in_transaction(self, environment: Environment, work: Callable[..., T], *arguments: Any) -> T:
        """Call ``work(context, *arguments)`` in a write transaction, and commit. For use within :meth:`_write`."""
        txn, lock = self._begin_write(environment)
        txn_id = txn.id()
        # The cached meta record is still current if no other process has committed since.
        expected_id, meta = self._last_commit
        if expected_id != txn_id:
            meta = unpack_meta(txn.get(META_KEY))
            if meta[1] & META_RETIRED:
                raise RetiredFile(f"The data file of {self.path} was replaced.")
        version, flags, revision, log_ms, boot_ms = meta
        if flags & ~META_CLEAN or version != META_FORMAT:
            self._plain_context = None
        elif self._plain_context is None:
            self._plain_context = WriteContext(None, environment, 0, 0, False)
        log_ms, boot_ms, now_ms = clock.log_time(log_ms, boot_ms)
        if log_ms < self._floor_ms:
            # Records that a reader in this process saw expire must not reappear.
            log_ms, now_ms = self._floor_ms, self._floor_ms if now_ms == log_ms else now_ms
        context = WriteContext(txn, environment, now_ms, revision + 1, flags & META_OVERLAY != 0)
        if expected_id == txn_id:
            context.sessions = self._sessions
        if flags & META_CLEAN:
            environment.checkpoints.pin(txn, txn_id, self._admission.limit_bytes)
        if version != META_FORMAT:
            context.txn = MaskedTransaction(txn, environment.recovery)
        result = work(context, *arguments)
        if version != META_FORMAT and txn.get(PROGRESS_KEY) is None:
            version = META_FORMAT
        if context.changed:
            self._commit(context, txn_id, version, flags, boot_ms, log_ms)
        else:
            txn.commit()  # writes nothing; an abort would wait for the end of a copy
        lock.begin.cache_clear()
        if flags & META_CLEAN:
            self._follow_up(environment)
        if context.changed and not self._maintenance.is_running:
            self._maintenance.start()
        return result

    def _apply(self, context: WriteContext, calls: Sequence[Call]) -> list[Any] | None:
        """Make room and apply operations. Return their results, or None if the evictions have to be committed first."""
        context.touched = sum(map(written_keys, calls))
        refusal = self._admission.admit(context, calls)
        if refusal is not None and refusal is not COMMIT_FIRST and self.fit_to_disk():
            refusal = self._admission.admit(context, calls)  # the disk has more room than a second ago
        if refusal is COMMIT_FIRST:
            context.changed = True
            return None
        results = (
            refusal
            if refusal is not None and grows(call) and not deduplication.is_kept(context, call)
            else _outcome(context, call)
            for call in calls
        )
        return drop_excess(results, self.options.reply_bytes_max)

    def _follow_up(self, environment: Environment) -> None:
        """Remove the pin after a commit, and take or request the checkpoint that the commit has asked for."""
        environment.readers.unpin()
        checkpoints = environment.checkpoints
        if checkpoints.is_urgent:
            # Already logged; the write is committed and must not run again.
            with contextlib.suppress(lmdb.Error, StorageError):
                checkpoints.catch_up()
        elif checkpoints.is_due:
            checkpoints.is_due = False
            self._maintenance.wake()

    def _commit(
        self, context: WriteContext, txn_id: int, version: int, flags: int, boot_ms: int, log_ms: int | None = None
    ) -> None:
        """Write the meta record and other per-transaction state, commit, and cache that state.

        Arguments:
            context: the transaction, at the revision and the log time that the store has after it.
            txn_id: LMDB's id of the transaction.
            version, flags, boot_ms: for the meta record: the format, the previous flags, and the host's monotonic
                clock.
            log_ms: the log clock, if it differs from the transaction's time.
        """
        txn = context.txn
        if log_ms is None:
            log_ms = context.log_time_ms
        if context.used_sessions:
            deduplication.flush(context)
        if context.kept:
            self._note_kept_records(context, flags)
        if flags & META_CLEAN:
            if not context.environment.checkpoints.cover(context, txn_id):
                self.folder.mark_dirty()
                flags ^= META_CLEAN
            elif self not in exit_guard.stores and self.options.durability == "interval":
                exit_guard.watch(self)
        if context.kept:
            self.model_commits += max(context.kept) >= MODELS_BASE
            context.kept, self._kept_write = {}, (txn_id, context.written_bytes)
        if context.has_overlay:
            flags |= META_OVERLAY
        elif flags:
            flags &= ~META_OVERLAY
        meta = (version, flags, context.revision, log_ms, boot_ms)
        txn.put(META_KEY, pack_meta(*meta))
        if context.environment.changes.is_wanted:
            context.environment.changes.commit(txn, context.revision, self.options.replicated)
        else:
            txn.commit()
        self._sessions = context.sessions
        # Set this after the sessions, so that a reentrant call between the two does not treat them as current.
        self._last_commit = txn_id + 1, meta
        self._floor_ms = log_ms
        self._admission.room_bytes -= context.written_bytes
        self.counters.commits += 1
        if self.keeps_history:
            context.environment.history.note(log_ms, context.revision)

    def _note_kept_records(self, context: WriteContext, flags: int) -> None:
        """Before a commit, record in the state file that the store holds non-evictable records."""
        if any(context.kept.values()):
            keeps = context.environment.change_kept_records(context.txn, context.kept)
            if keeps and not self.folder.state.keeps_records:
                # The flag is set first, so a kill or an interrupt can leave it in a store that still counts as unsynced.
                is_unsynced = not flags & META_CLEAN or self.folder.refresh().clean is False
                if is_unsynced and context.environment.checkpoints.is_possible():
                    raise UnsyncedFile("the cache has unsynced writes")
                self.folder.mark_keeps_records()

    @property
    def is_writing(self) -> bool:
        """Whether this thread holds the writer lock."""
        lock = self.handle.lock
        return lock is not None and lock.is_mine()

    def exclusive(self, wait_s: float) -> ExclusiveWrites:
        """Hold the writer lock during a ``with`` block, which gets a replacement for :meth:`write_many`.

        Arguments:
            wait_s: how long to wait for the lock.
        Raises:
            LockTimeout, StorageError: the lock could not be acquired.
        """
        return ExclusiveWrites(self, wait_s)

    def write_held(self, lock: WriterLock, calls: Sequence[Call]) -> list[Any]:
        """Like :meth:`write_many`, for the thread that has called :meth:`acquire_writer_lock`."""
        return self._write_calls(calls, self._lock_wait_s, lock)

    def acquire_writer_lock(self, wait_s: float) -> WriterLock:
        """Acquire the writer lock, which this thread does not hold."""
        for _ in range(ATTEMPTS_MAX):
            self._opened()
            lock = self._lock
            if lock is None:
                continue
            try:
                lock.acquire(wait_s)
                return lock
            except LockClosed:
                continue
            except BaseException:
                lock.release()
                raise
        raise StorageError(
            f"The store {self.path} could not be locked in {ATTEMPTS_MAX} attempts. See the log for why."
        )

    def _set_flag(
        self,
        flag: int,
        then: Callable[[], None] = lambda: None,
        wait_s: float | None = None,
        held: WriterLock | None = None,
    ) -> None:
        """Set a flag of the meta record, sync, and call ``then`` before the next write. Does nothing in a closed store."""
        if self._lock is None:
            return
        if held is None and self.is_writing:
            raise StorageError(f"The store {self.path} is being written by an outer call of this thread. Try again.")
        trusts_state = True

        def run(environment: Environment) -> None:
            nonlocal trusts_state
            txn, lock = self._begin_write(environment)
            environment.checkpoints.catch_up()
            meta = environment.read_meta(txn)
            # The commit also invalidates the checkpoints' stamp. A clean store needs none, and a power cut could tear
            # it.
            if not (trusts_state and meta.flags & flag and self.folder.refresh().clean):
                environment.write_meta(txn, meta._replace(flags=meta.flags | flag))
            txn.commit()
            lock.begin.cache_clear()
            environment.sync()
            lock.check_not_overtaken()
            trusts_state = False  # a reentrant write may come just before the state file is replaced
            then()
            lock.check_not_overtaken()

        self._write(run, self._lock_wait_s if wait_s is None else wait_s, held)

    # ------------------------------------------------------------------------------------------------ reading

    def read(self, name: str, *arguments: Any) -> Any:
        """Run one read operation.

        Arguments:
            name: a name of ``queries.READS``.
            *arguments: its arguments, already checked.
        Returns:
            The operation's result.
        Raises:
            StorageError: the store cannot be opened or read.
        """
        # Fast path: one flag, one process id check, one transaction. Every call here was measured.
        now_ms = time_ns() // 1_000_000
        if not self._floor_ms <= now_ms < self._next_refresh_ms:
            now_ms = self._refresh_clock()
        ident = get_ident()
        active, handle = self._active, self.handle
        if ident in active:  # a reentrant call: the outer call stays registered
            return self._read_slowly(name, arguments)
        txn = None
        # A signal handler can raise at any line, so the cleanup is repeated in "except".
        try:
            active[ident] = name
            if self.gate.is_shut or handle.pid != process_id():
                active.pop(ident, None)
                return self._read_slowly(name, arguments)
            txn = handle.begin()
            result = self._reads[name](txn, handle.environment, now_ms, *arguments)
            txn.abort()
            active.pop(ident, None)
            return result
        except BaseException as error:
            if txn is not None:
                txn.abort()
            active.pop(ident, None)
            if not isinstance(error, lmdb.Error):
                raise
        return self._read_slowly(name, arguments)

    def _read_slowly(self, name: str, arguments: Sequence[Any]) -> Any:
        """Read when the store is not open yet, the gate was shut, or the first attempt failed."""
        return self.read_transaction(
            name, lambda txn, environment: self._reads[name](txn, environment, self._now(txn), *arguments)
        )

    def _refresh_clock(self) -> int:
        """Check whether the data file was replaced, and return the time by which records expire.

        Reads call this every two seconds, or every time while the wall clock differs from the log clock.
        """
        if self.handle.current is None:
            return 0  # the read itself will detect this
        log_ms, boot_ms, now_ms = clock.log_time(*self._seen_clock)
        if boot_ms >= self._next_file_check_ms:
            # Half the interval, because the wall clock, which schedules these calls, may run slightly faster.
            self._next_file_check_ms = boot_ms + REFRESH_INTERVAL_MS // 2
            environment = self._environment
            if not self.reopen_if_replaced() and environment is not None:
                environment.usage.refresh()
                if environment.may_be_replaced:
                    with contextlib.suppress(LockTimeout):
                        self._with_lock(environment.confirm_files, wait_s=0)
            self.count_if_watched()
            self._watch_checkpoints()
        if now_ms != log_ms:
            self._next_refresh_ms = 0
            return now_ms
        if log_ms < self._floor_ms:
            log_ms = self._floor_ms  # another thread has just written
        self._seen_clock = log_ms, boot_ms
        self._floor_ms = log_ms
        self._next_refresh_ms = (
            log_ms + REFRESH_INTERVAL_MS if 0 <= clock.wall_ms() - log_ms < REFRESH_INTERVAL_MS else 0
        )
        return log_ms

    def count_if_watched(self) -> None:
        """Count the calls of this process while an operator watches the folder, and only then."""
        self._reads = reads_for(self.path, self._reads)

    def _now(self, txn: Any) -> int:
        """Return the time by which records expire in a read transaction."""
        return self._log_now(txn)

    def _log_now(self, txn: Any) -> int:
        """Return the store's log clock, or the fake time if a test has frozen it."""
        environment = self._environment
        if environment is None:
            return clock.wall_ms()
        meta = environment.read_meta(txn)
        log_ms, boot_ms, now_ms = clock.log_time(meta.log_ms, meta.boot_ms)
        if now_ms != log_ms:
            return now_ms
        if log_ms > self._floor_ms:
            self._seen_clock = log_ms, boot_ms
            self._floor_ms = log_ms  # records that have expired here must not reappear
        return self._floor_ms

    def submit(self, calls: Sequence[Call], done: Done) -> None:
        """Queue operations for the writer thread, which commits everything that is queued in one transaction.

        Arguments:
            calls: operations, already checked.
            done: called from that thread with a list as :meth:`write_many` returns it.
        """
        if self.handle.pid != process_id():
            self._opened()
        self._writer.submit(calls, done)

    # ------------------------------------------------------------------------------------------------ scripts

    @contextlib.contextmanager
    def snapshot(self) -> Iterator[Snapshot]:
        """Hold a read transaction during a ``with`` block. For internal use only: see :class:`Snapshot`.

        Raises:
            StorageError: the store cannot be opened or read.
        """
        for _ in range(ATTEMPTS_MAX):
            environment = self._opened()
            outer = self.gate.enter("script")
            try:
                txn = self._begin_snapshot(environment)
                if txn is not None:
                    try:
                        yield Snapshot(txn, environment, self._now(txn), self.gate)
                        return
                    finally:
                        txn.abort()
            finally:
                self.gate.leave(outer)
        raise StorageError(f"The store {self.path} could not be read in {ATTEMPTS_MAX} attempts. See the log for why.")

    def _begin_snapshot(self, environment: Environment) -> Any:
        """Begin a read transaction; None if the store has to be opened again first."""
        if environment is not self._environment:
            return None
        try:
            return environment.begin_read()
        except lmdb.Error as error:
            self._recover(error)
            return None

    # ------------------------------------------------------------------------------------------------ upkeep

    def sync(self) -> None:
        """Sync all commits to disk, and advance the checkpoint if the store has one."""
        with self._inside("sync") as environment:
            if environment is None:
                return
            state = self.folder.refresh()
            if state.clean is None:
                environment.checkpoints.take()
                return
            environment.sync()
            if state.keeps_records and not state.clean:  # or a power cut could revive the withdrawn checkpoint
                self.folder.sync_state()

    def _sync_ahead(self) -> None:
        """Sync a cache's backlog of writes without the writer lock, so that little is left for a sync under the lock."""
        for _ in range(_SYNCS_AHEAD_MAX if self.folder.refresh().clean is False else 0):
            began_s = monotonic()
            with contextlib.suppress(StorageError):  # it is recorded, and marking the store clean rewrites the data
                self.sync()
            if monotonic() - began_s < _SHORT_SYNC_S:
                return

    def last_revision(self) -> int:
        """Return the revision of the last write of any process, or 0 if the store is not open."""
        with self._inside("look for writes") as environment:
            if environment is None:
                return 0
            with environment.begin_checked() as txn:
                return int(environment.read_meta(txn).revision)

    def take_checkpoint(self, *, only_abandoned: bool = False) -> None:
        """Move the checkpoint to the last commit, if the store has one that is behind. Needs no writer lock.

        Arguments:
            only_abandoned: do nothing if the checkpoint has moved since the last such call.
        """
        if not self.is_open or self.folder.refresh().clean is not None:
            return
        with self._inside("checkpoint") as environment:
            checkpoints = environment and environment.checkpoints
            if checkpoints and (checkpoints.is_abandoned() if only_abandoned else not checkpoints.is_current()):
                checkpoints.take()

    def repair_checkpoint(self) -> None:
        """Take the checkpoint that a killed writer has missed, or resume checkpoints after they were withdrawn."""

        def resume() -> None:
            with self._inside("checkpoint") as environment:
                is_possible = environment is not None and environment.checkpoints.is_possible()
            if is_possible and self._lock is not None:
                self._set_flag(META_CLEAN, self._note_clean, held=self._lock)

        state = self.folder.refresh()
        if state.clean is None:
            self.take_checkpoint(only_abandoned=True)
        elif not state.clean and state.keeps_records:
            self._with_lock(resume)

    def recovery_progress(self) -> bytes | None:
        """Return a value that changes with each slice of a recovery, or None if no dropped records are left."""
        environment = self._environment
        if environment is None or not environment.recovery.is_pending:
            return None
        progress: bytes | None = self.read_transaction("recovery", lambda txn, _: txn.get(PROGRESS_KEY))
        return progress

    def recover_slice(self, records_max: int = SLICE_RECORDS) -> bytes | None:
        """Delete some of the records that were dropped after a power cut. Return :meth:`recovery_progress` after that."""
        try:
            return self._write(
                lambda environment: self._in_transaction(environment, delete_slice, records_max), self._lock_wait_s
            )
        except NoSpace:
            if records_max == 1:
                raise
        return self.recover_slice(max(records_max // 10, 1))

    def mark_clean(self, wait_s: float | None = None) -> None:
        """Sync, and record in the state file that all writes are synced.

        Arguments:
            wait_s: how long to wait for the writer lock; default: the option ``lock_wait_ms``.
        """
        if self.options.durability != "commit":
            self._set_flag(META_CLEAN, self._note_clean, wait_s)

    def _note_clean(self) -> None:
        self.folder.mark_clean()
        exit_guard.forget(self)

    def retire(self) -> None:
        """Record durably in the store that it was replaced, so that other processes that read it notice."""
        self._opened()
        self._set_flag(META_RETIRED)

    @property
    def oldest_reader_s(self) -> float:
        """The age of the oldest read transaction in any process, in seconds; 0 if there is none."""
        return self._maintenance.readers.oldest_s

    def read_ahead(self, database: int | None = None) -> None:
        """Prepare for a pass in slices over a database, or over the whole store: see :meth:`Environment.read_ahead`."""

        def measure(txn: Any, environment: Environment) -> int:
            return environment.data_bytes(txn) if database is None else environment.database_bytes(txn, database)

        size_bytes = self.read_transaction("measure", measure)
        self._opened().read_ahead(size_bytes)

    def copy(self, read: Callable[[Any], Any] = lambda transaction: None) -> StoreCopy:
        """Return a copy of the store's current state. The store stays in use meanwhile. See :class:`StoreCopy`."""
        return StoreCopy(self, read)

    def sweep_is_due(self) -> bool:
        """Return whether the first bucket of the deadline index has fully passed, or a key's own expiry has.

        Writes nothing.
        """
        if clock.is_frozen():
            return False  # a test that fakes the year 2040 must not delete today's records
        with self._inside("look for due records") as environment:
            if environment is None:
                return False
            with environment.begin_checked() as txn:
                return expiry.is_sweep_due(WriteContext(txn, environment, self._now(txn), 0))

    def is_filling(self) -> bool:
        """Return whether the data has reached an eighth of ``max_bytes``, as last measured. Reads nothing."""
        environment = self._environment
        return environment is not None and environment.usage.scores is not None

    def log_time_ms(self) -> int:
        """The log clock now, as a reader sees it, in milliseconds. Raises StorageError."""
        return self.read_transaction("clock", lambda txn, _: self._now(txn))

    def due_sessions(self, most: int) -> list[bytes]:
        """Return the ids of up to ``most`` expired client sessions. Writes nothing."""
        with self._inside("look for sessions") as environment:
            if environment is None:
                return []
            with environment.begin_checked() as txn:
                return deduplication.due(txn, environment, self._now(txn), most)

    def before_fork(self) -> dict[int, str]:
        """Stop this store's threads, and block transactions until :meth:`after_fork_in_parent`.

        Returns:
            The transactions that still run after a bounded wait, by thread id.
        """
        self._writer.stop()  # first, because its commits may start the maintenance thread
        was_running = self._maintenance.is_running
        self._maintenance.stop()  # the next call restarts it; no thread may run until the fork hooks have finished
        is_unsynced = self in exit_guard.stores or (was_running and not self.folder.state.clean)
        if is_unsynced and self.is_open and self.counters.commits and self.options.durability == "interval":
            self._sync_finally(_FORK_WAIT_S)  # the parent may never write again
        return self.handle.pause()

    def after_fork_in_parent(self) -> None:
        """Let transactions pass again."""
        self.gate.open()

    def shutdown(self) -> None:
        """Finish what is queued, sync, and close the store in this process. The next operation opens it again."""
        if self.handle.pid != process_id():
            return
        self._writer.stop()
        self._maintenance.stop()
        self._sync_finally()
        self._sync_for_others()
        self._close()

    def _sync_for_others(self) -> None:
        """Mark the store clean if this is its last process. Its writers may have ended without ``atexit``, as uvicorn does."""
        if self.counters.commits or self._lock is None:
            return
        with contextlib.suppress(KeyspaceError, OSError):
            if self.folder.needs_only_sync() and not self.handle.close_if_replaced() and self.handle.leave():
                self._sync_ahead()
                self.mark_clean()

    def _sync_finally(self, wait_s: float | None = None) -> None:
        """Mark the store clean if this process has written. Otherwise, or without the writer lock, take a checkpoint."""
        if self.counters.commits:
            with contextlib.suppress(KeyspaceError):
                self._sync_ahead()
                self.mark_clean(wait_s)
        with contextlib.suppress(KeyspaceError):
            self.take_checkpoint()
