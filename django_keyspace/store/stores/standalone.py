"""The store of a folder or a single node, which orders its own writes.

:meth:`Store.write_many` orders the writes of an embedded store: it acquires the writer lock, decides the log time and
what must be evicted, applies the operations in one transaction and commits. A single write, such as a cache's ``incr``,
enters through :meth:`Store.make_write`, and usually takes the fast path :meth:`Store._write_one`.

The rules for interrupts (``base.py``) and reentrant writes (``writable.py``) apply here too.
"""

import contextlib
import os
from collections.abc import Callable, Collection, Iterator, Sequence
from threading import get_ident
from time import monotonic, time_ns
from typing import Any, Final

import lmdb

from django_keyspace._platform import REPLACES_OPEN_FILES
from django_keyspace._platform.process_id import process_id
from django_keyspace._utils.redirects import is_temporary
from django_keyspace.exceptions import KeyspaceError, LockTimeout, NoSpace, StorageError, UnknownOutcome
from django_keyspace.operations import MODELS_BASE, OPERATIONS, WITH_VALUE, Call
from django_keyspace.operations.collections import COMBINING
from django_keyspace.operations.durability import TrackedCall
from django_keyspace.store import clock, collections
from django_keyspace.store.concurrency.switch_interval import with_short_interval
from django_keyspace.store.environment.environment import (
    META_CLEAN,
    META_FORMAT,
    META_KEY,
    META_OVERLAY,
    META_RETIRED,
    Environment,
    unpack_meta,
)
from django_keyspace.store.environment.locking import LockClosed, WriterLock
from django_keyspace.store.environment.recovery import PROGRESS_KEY, MaskedTransaction, evictable_counts
from django_keyspace.store.errors import (
    DAMAGE,
    OutgrownFile,
    RetiredFile,
    UnsyncedFile,
)
from django_keyspace.store.files.deletion_guard import DeletionGuard
from django_keyspace.store.files.disk_space import DiskLimit, room_for_store
from django_keyspace.store.files.file_ownership import ignore_os_errors
from django_keyspace.store.files.folder import CHECKPOINT_FILE
from django_keyspace.store.files.node_folder import reserved_store_refused, reserving_node_folder
from django_keyspace.store.options import StoreOptions
from django_keyspace.store.reads.queries import READS
from django_keyspace.store.repair.compaction import renew
from django_keyspace.store.repair.defragmentation import Defragmenter, Work
from django_keyspace.store.repair.dropped_records import delete_slice
from django_keyspace.store.replies import drop_excess
from django_keyspace.store.stats.call_counts import Reads, count_writes, reads_for
from django_keyspace.store.stats.slow_calls import SLOW_S, note_in_folder
from django_keyspace.store.stores.base import ATTEMPTS_MAX, REFRESH_INTERVAL_MS, Snapshot
from django_keyspace.store.stores.clearing import SLICE_RECORDS
from django_keyspace.store.stores.exclusive_writes import ExclusiveWrites
from django_keyspace.store.stores.exit_guard import exit_guard
from django_keyspace.store.stores.maintenance import Maintenance
from django_keyspace.store.stores.writable import _NOT_DONE, WritableStore
from django_keyspace.store.stores.writer_thread import Done, WriterThread
from django_keyspace.store.tables import deduplication, expiry, leftovers, pieces
from django_keyspace.store.tables.pieces import WHOLE_BYTES_MAX
from django_keyspace.store.tables.write_transaction import WriteContext
from django_keyspace.store.writes.apply import WRITES, apply
from django_keyspace.store.writes.capacity import COMMIT_FIRST, grows, written_keys
from django_keyspace.store.writes.write_logs import WriteLogs

_FORK_WAIT_S: Final = 0.1
_STEP_DIVISOR: Final = 16
UPKEEP_STEP_S = 0.02
"""The time after which a transaction of the upkeep ends, so that the site's writes get the lock.

A limit on its records is not enough. While another thread is in a long call into C, the upkeep waits for the GIL.
"""
_PROTECT_ATTEMPTS: Final = 3
_SINGLE_WRITES: Final = frozenset(
    name
    for name, row in OPERATIONS.items()
    if row.writes and row.takes("key", "condition") and row.overlay == "keep" and row.bounds.stores != "expansion"
)
_WITH_VALUE: Final = _SINGLE_WRITES & WITH_VALUE


def _single_write_bytes(name: str, arguments: Sequence[Any]) -> int:
    """Return the size of the value that a single-record write stores, or 0 if it stores none.

    For other writes, return more than any store's room, which keeps them off the fast path. ``once`` wraps another write.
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
        command = arguments[1]
        words = arguments[2]
        if command not in COMBINING:
            return collections.incoming_bytes(command, words)
    return 0 if name in _SINGLE_WRITES else 2**63


def _outcome(context: WriteContext, call: Call) -> Any:
    """Apply an operation, and return its result or its error."""
    non_evictable_writes = context.non_evictable_writes
    try:
        result = apply(context, call)
    except KeyspaceError as error:
        return error
    if context.non_evictable_writes != non_evictable_writes and isinstance(call, TrackedCall):
        call.has_changed_non_evictable = True
    return result


class Store(WritableStore):
    """A store that orders its own writes. Get one from ``registry.open_store``, which makes one per folder.

    Arguments:
        path: the folder, absolute.
        options: how to open it.

    Nothing is opened until the first operation.
    """

    may_lose_descriptors = True
    """Whether the program may close all descriptors, as a daemon does. A node's event loop would not survive that."""
    disruptions = 0
    """How often records may have vanished without a write or the usual eviction: by reopening, or to defragment."""

    def __init__(self, path: str, options: StoreOptions) -> None:
        self._deletion_guard = DeletionGuard()
        self.are_all_commits_synced = options.durability == "commit"
        self.write_logs = WriteLogs()
        super().__init__(path, options)

    def _reset(self) -> None:
        super()._reset()
        self._disk_limit = DiskLimit(self.path, self.options.max_bytes)
        self._defragmenter = Defragmenter()
        self._writes_at_last_catch_up = -1  # the number of writes when a full disk last moved the checkpoint
        self._reads: Reads = READS  # replaced by counting versions while an operator watches the folder
        # Reused by single writes, under the writer lock. None until a general write has found no flag in the meta record.
        self._plain_context: WriteContext | None = None
        self._writer = WriterThread(self)
        self._maintenance = Maintenance(self)
        self._next_refresh_ms = 0  # until then, reads use the wall clock as the log clock; 0 while the two differ
        self._next_file_check_ms = 0  # when a read next checks whether the data file was replaced

    def _open_files(self) -> tuple[Environment, WriterLock | None]:
        self._deletion_guard.check(self.folder)
        if data_folder := reserving_node_folder(self.path):
            raise reserved_store_refused(self.path, data_folder)
        return super()._open_files()

    def _after_opening(self) -> None:
        super()._after_opening()
        self.disruptions += 1
        self._deletion_guard.note(self.folder.state)
        if self._lock is not None:
            self.fit_to_disk()
            self._watch_checkpoints()

    def _after_closing(self) -> None:
        self._plain_context = None
        self._deletion_guard.note(self.folder.state)
        super()._after_closing()

    def shutdown(self) -> None:
        """See :meth:`BaseStore.shutdown`. The store is no longer in use then, so its folder may be deleted."""
        super().shutdown()
        self._deletion_guard = DeletionGuard()

    def change_to_commit(self) -> None:
        """Sync each commit from now on. LMDB takes that option only when the file is opened, so this closes it."""
        self.shutdown()
        self.options = self.options.with_commit()
        # Another thread may have begun to open the file again, with the former options.
        self.handle.wait_for_opening()
        self.shutdown()
        if self.counters.commits:  # the writer of one of these may be about to ask whether it needs a sync
            self.protect_commits()
        self.are_all_commits_synced = True

    def _watch_checkpoints(self) -> None:
        """Start the upkeep of a store that has checkpoints, even in a process that only reads: its writers may be gone."""
        if self._lock and not self._maintenance.is_running and os.access(self.folder.file(CHECKPOINT_FILE), os.F_OK):
            self._maintenance.start()

    # --- error recovery

    def _recover(self, error: lmdb.Error, lock: WriterLock | None = None) -> None:
        """Also handle a cache that must be synced first, a file that has outgrown its data, and a damaged file."""
        environment = self._environment
        if isinstance(error, UnsyncedFile) and lock is not None:
            self._set_flag(META_CLEAN, self.folder.mark_clean, held=lock)
            self.folder.mark_keeps_records()  # so that commits which only make room are covered, too
        elif isinstance(error, OutgrownFile) and environment is not None:
            if renew(environment):
                self._close(close_lock=False)
        elif isinstance(error, DAMAGE):
            self._leave_damaged_file(error)
        else:
            super()._recover(error, lock)

    def _handle_full_disk(self, lock: WriterLock) -> bool:
        if self._make_room(lock):
            return True
        if self._defragmenter.is_running:  # its own commits are not the site's writes, so they are not counted
            return False
        return super()._handle_full_disk(lock)

    def _make_room(self, lock: WriterLock) -> bool:
        """Make room after the disk has refused a write. Return whether a retry may succeed.

        It tries three remedies in turn. Moving the checkpoint frees the pages that the old one has protected. Defragmenting makes
        room for a large non-evictable value. A lower limit makes the retry evict.
        """
        environment = self._environment
        if environment is None:
            return False
        has_checkpoint_moved = environment.checkpoints.catch_up()
        # The refused write was a step of the defragmenter, which must not start another one.
        if self._defragmenter.is_running:
            return has_checkpoint_moved
        # A moved checkpoint earns a write only one retry. A large write commits evictions in every attempt, so the
        # checkpoint could move forever.
        if has_checkpoint_moved and self._writes_at_last_catch_up != self.counters.writes:
            self._writes_at_last_catch_up = self.counters.writes
            return True
        # Also retry if the store was closed or reopened meanwhile, since this environment is no longer usable.
        if self._defragment(environment, lock) or environment is not self._environment:
            return True
        limit_bytes = self._disk_limit.after_refusal(environment.committed_bytes(), self.counters.writes)
        self._admission.shorten_eviction_rounds()
        if limit_bytes is not None:
            self._admission.limit_to(limit_bytes)
        return limit_bytes is not None

    def _defragment(self, environment: Environment, lock: WriterLock) -> bool:
        """Free adjacent pages if the refused write may have had a large non-evictable value. Return whether to retry."""
        txn_id, size_bytes = self._last_non_evictable_write
        self._last_non_evictable_write = (0, 0)
        if size_bytes <= WHOLE_BYTES_MAX or txn_id <= environment.lmdb.info()["last_txnid"]:
            return False

        def transact(work: Work) -> object:
            return self._write(lambda current: self._in_transaction(current, work), self._lock_wait_s, lock)

        try:
            return self._defragmenter.make_room(
                environment, size_bytes, self.counters.writes, transact, self._admission.evict_some
            )
        finally:
            self.disruptions += 1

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
        if self._environment is None:
            return False

        def data_bytes() -> int:
            return self.read_if_open("measure", lambda txn, environment: environment.data_bytes(txn)) or 0

        limit_bytes = self._disk_limit.measure(data_bytes)
        if limit_bytes is not None:
            self._admission.limit_to(limit_bytes)
        return limit_bytes is not None

    def _leave_damaged_file(self, error: lmdb.Error) -> None:
        """Handle damage in an open store: set the file aside under the writer lock, and close.

        The next call reopens it.
        """
        lock = self._lock
        # If this thread holds the writer lock already, it must stay open until the caller has released it.
        may_close_lock = lock is not None and not lock.is_mine()

        def set_aside() -> None:
            environment = self._environment
            # Another process may have replaced the damaged file already.
            if environment is not None and self.folder.identity() == environment.identity:
                self.counters.damaged += 1
                # Windows cannot move an open file. One with non-evictable records is never moved.
                if not REPLACES_OPEN_FILES and not self.folder.holds_kept_records():
                    self._close()
                self.folder.set_aside(str(error))

        self._with_lock(set_aside)
        self._close(close_lock=may_close_lock)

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

    def _check_unwatched_files(self) -> None:
        """Notice replaced or deleted files while the upkeep, which otherwise does that, is not running."""
        if self._maintenance.is_running or not self.is_open:
            return
        is_reentrant = self.is_writing or get_ident() in self._active
        if not is_reentrant:  # the outer call is using the files
            self.reopen_if_replaced()

    def write_anew(self) -> None:
        """After a failed sync: write the data again, while it is still in the page cache. Raises StorageError, LockTimeout."""
        self._with_lock(self.folder.write_anew)

    # --- writing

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
            UnknownOutcome: it was applied, but the checkpoint that it has to wait for has failed.
        """
        result = self._write_one(name, arguments)
        if result is _NOT_DONE:
            (result,) = self._write_calls(((name, *arguments),), self._lock_wait_s if wait_s is None else wait_s)
        if isinstance(result, KeyspaceError):
            raise result
        return result

    def make_write(self, wait_s: float, sync: Callable[[Call, int], None], *, is_cache: bool) -> Callable[..., Any]:
        """Return a function like :meth:`write` that also lets its caller sync. Fast path: that takes no further call.

        Arguments:
            sync: called after a write, with the count of :attr:`non_evictable_commits` from before it.
            is_cache: skip ``sync`` after a write of evictable records in one database, unless that holds models.
        """
        commits = self.non_evictable_commits

        def write(name: str, *arguments: Any) -> Any:
            count = commits.count
            result = self._write_one(name, arguments)
            if result is _NOT_DONE:
                (result,) = self._write_calls(((name, *arguments),), wait_s)
            if isinstance(result, KeyspaceError):
                raise result
            database = arguments[0]  # or the first argument of a block
            if not (is_cache and commits.count == count and type(database) is int and database < MODELS_BASE):
                sync((name, *arguments), count)
            return result

        return write

    def write_many(self, calls: Sequence[Call], *, wait_s: float | None = None) -> list[Any]:
        """Apply several operations in order, in one transaction. Each succeeds or fails independently.

        Arguments:
            calls: operations, already checked. Each :class:`TrackedCall` among them is told what it has changed.
            wait_s: as in :meth:`write`.
        Returns:
            The result of each, or the :class:`KeyspaceError` of those that failed.
        Raises:
            LockTimeout, StorageError: no operation was applied.
            UnknownOutcome: as in :meth:`write`, for all of them.
        """
        if len(calls) == 1:
            (call,) = calls
            commits = self.non_evictable_commits
            count = commits.count
            if (result := self._write_one(call[0], call[1:])) is not _NOT_DONE:
                if commits.count != count and isinstance(call, TrackedCall):
                    call.has_changed_non_evictable = commits.has_own_since(count)
                return [result]
        return self._write_calls(calls, self._lock_wait_s if wait_s is None else wait_s)

    def _write_one(self, name: str, arguments: Sequence[Any]) -> Any:
        """Fast path: apply a single-record write if the lock is free and the store's size need not be checked.

        Each early return leaves a rare case to the general path, which waits, evicts and retries.

        Returns:
            The operation's result or error; ``_NOT_DONE`` if nothing was changed and :meth:`_write_calls` has to do it.
        """
        handle = self.handle
        context = self._plain_context
        lock = handle.lock
        active = self._active
        ident = get_ident()
        if context is None or lock is None or handle.pid != process_id():  # not open in this process yet
            return _NOT_DONE
        if ident in active or lock.is_mine():  # a reentrant call, such as that of a signal handler
            return _NOT_DONE
        write_name = name
        # "once" wraps a write, so that its retry is applied only once.
        if name == "once":
            _, _, _, _, write, _ = arguments
            write_name = write[0]
        # An increment carries no value, so it saves the call.
        size_bytes = 0 if write_name == "incr" else _single_write_bytes(name, arguments)
        if size_bytes >= self._admission.room_bytes:
            return _NOT_DONE
        is_counting_calls = self._reads is not READS  # an operator watches the folder
        if is_counting_calls:  # only the general path counts writes
            return _NOT_DONE
        if not self._maintenance.is_running:  # the general path starts it
            return _NOT_DONE
        result = _NOT_DONE
        began_s = monotonic()
        try:
            if not lock.try_acquire():
                return _NOT_DONE
            active[ident] = "write"
            # These checks come last: from now on, a thread that shuts the gate to close the files waits for this write.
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
        """Run the transaction of :meth:`_write_one`, which holds the writer lock, and cleans up after an interrupt.

        It does what :meth:`_in_transaction` does, but reuses one context instead of making a new one.

        Returns:
            The operation's result or error; ``_NOT_DONE`` if the general path has to do it, as after any error of LMDB.
        """
        result = _NOT_DONE
        try:
            # The lock remembers the transaction that it begins, so that an interrupt can abort it.
            begin = lock.begin or lock.bind(context.environment)
            txn = context.txn = begin()
            txn_id = txn.id()
            expected_txn_id, meta = self._last_commit
            if expected_txn_id != txn_id:  # another process has committed, so the cached state is out of date
                meta = unpack_meta(txn.get(META_KEY))
                self._sessions = {}
            version, flags, revision, log_ms, boot_ms = meta
            log_ms, boot_ms, context.log_time_ms = clock.log_time(log_ms, boot_ms)
            context.revision = revision + 1
            context.sessions = self._sessions
            context.changed = False
            context.written_bytes = 0
            context.allowance_bytes = leftovers.STEP_BYTES
            # The general path handles any other flag, a reentrant write, and a log time that readers have already passed.
            has_other_flags = flags and flags != META_CLEAN
            if not (has_other_flags or lock.overtaken or log_ms < self._floor_ms):
                if flags:  # META_CLEAN: a power cut must find the last checkpoint intact
                    context.touched = 1
                    context.needs_checkpoint = False
                    context.environment.checkpoints.pin(txn, txn_id, self._admission.limit_bytes)
                try:
                    result = WRITES[name](context, *arguments)
                except KeyspaceError as error:
                    result = error
            if context.changed:
                self._commit(context, txn_id, version, flags, boot_ms, log_ms)
                self.counters.writes += 1
                if self.write_logs:
                    self.write_logs.note(revision + 1, [(name, *arguments)])
            else:
                txn.commit()
            lock.begin.cache_clear()  # the transaction has ended, so the lock forgets it
        except lmdb.Error as error:
            self._clean_up(lock, None)
            context.environment.note_failed_commit(error)
            return _NOT_DONE
        if flags & META_CLEAN:
            self._advance_checkpoint_if_asked(context.environment)
        return result

    def _write_calls(self, calls: Sequence[Call], wait_s: float, held: WriterLock | None = None) -> list[Any]:
        """Implement :meth:`write_many`, with all waits and retries."""
        self._check_unwatched_files()
        if self.handle.pid != process_id() and held is None:
            self._opened()  # open first, so that opening does not count as a slow write
        began_s = monotonic()
        results = self._write(lambda environment: self._transact(environment, calls), wait_s, held)
        if self._reads is not READS:
            count_writes(self._reads, calls, self)
        if monotonic() - began_s >= SLOW_S:
            note_in_folder(self.path, calls, monotonic() - began_s)
        return results

    def _clean_up(self, lock: WriterLock, outer: str | None) -> None:
        if lock.is_mine():
            self._plain_context = None  # may hold changes of a transaction that was aborted
        super()._clean_up(lock, outer)

    def _transact(self, environment: Environment, calls: Sequence[Call]) -> list[Any]:
        """Apply operations in one transaction, after any eviction transactions that make room for them."""
        while True:
            commits = self.counters.commits
            results = self._in_transaction(environment, self._apply, calls, calls=calls)
            if results is not None:
                self.counters.writes += len(calls) if self.counters.commits != commits else 0
                return results

    def _in_transaction[T](
        self, environment: Environment, work: Callable[..., T], *arguments: Any, calls: Sequence[Call] = ()
    ) -> T:
        """Call ``work(context, *arguments)`` in a write transaction, and commit. For use within :meth:`_write`.

        The meta record gives the transaction its revision and log time. Its format differs from ``META_FORMAT`` while a recovery
        is deleting the records that a power cut has dropped.

        Arguments:
            calls: the operations that ``work`` applies, if any, for :attr:`write_logs`.
        """
        txn, lock = self._begin_write(environment)
        txn_id = txn.id()
        # The cached meta record is still current if no other process has committed since.
        expected_txn_id, meta = self._last_commit
        if expected_txn_id != txn_id:
            meta = unpack_meta(txn.get(META_KEY))
            # The second field has the flags.
            if meta[1] & META_RETIRED:
                raise RetiredFile(f"The data file of {self.path} was replaced.")
        version, flags, revision, log_ms, boot_ms = meta
        # The fast path of single writes is allowed only in the ordinary state.
        if flags & ~META_CLEAN or version != META_FORMAT:
            self._plain_context = None
        elif self._plain_context is None:
            self._plain_context = WriteContext(None, environment, 0, 0, False)
        log_ms, boot_ms, now_ms = clock.log_time(log_ms, boot_ms)
        if log_ms < self._floor_ms:
            # Records that a reader in this process saw expire must not reappear.
            if now_ms == log_ms:  # they differ only if a test has frozen time
                now_ms = self._floor_ms
            log_ms = self._floor_ms
        context = WriteContext(txn, environment, now_ms, revision + 1, flags & META_OVERLAY != 0)
        if expected_txn_id == txn_id:
            context.sessions = self._sessions
        if flags & META_CLEAN:
            # A power cut must find the last checkpoint intact, so this transaction may not reuse its pages.
            environment.checkpoints.pin(txn, txn_id, self._admission.limit_bytes)
        if version != META_FORMAT:
            # Dropped records then look expired.
            context.txn = MaskedTransaction(txn, environment.recovery)
        result = work(context, *arguments)
        # This transaction has finished the recovery.
        if version != META_FORMAT and txn.get(PROGRESS_KEY) is None:
            version = META_FORMAT
        if context.changed:
            self._commit(context, txn_id, version, flags, boot_ms, log_ms)
            if self.write_logs and calls:
                self.write_logs.note(revision + 1, calls)
        else:
            txn.commit()  # writes nothing; an abort would wait for the end of a copy
        lock.begin.cache_clear()
        if flags & META_CLEAN:
            self._advance_checkpoint_if_asked(environment)
        if context.changed and not self._maintenance.is_running:
            self._maintenance.start()
        return result

    def _apply(self, context: WriteContext, calls: Sequence[Call]) -> list[Any] | None:
        """Make room and apply operations. Return their results, or None if the evictions have to be committed first.

        If there is no room, only the operations that need new space get the refusal as their result. Deletes still run,
        and so does the retry of a write whose result is saved.
        """
        # Set first, because admit() counts a page for each key.
        context.touched = sum(map(written_keys, calls))
        refusal = self._admission.admit(context, calls)
        if refusal is not None and refusal is not COMMIT_FIRST and self.fit_to_disk():
            refusal = self._admission.admit(context, calls)  # the disk has more room than a second ago
        if refusal is COMMIT_FIRST:
            context.changed = True
            return None
        context.allowance_bytes = leftovers.STEP_BYTES  # only now: what made room had to free everything at once
        results = (
            refusal
            if refusal is not None and grows(call) and not deduplication.has_saved_result(context, call)
            else _outcome(context, call)
            for call in calls
        )
        return drop_excess(results, self.options.reply_bytes_max)

    def _advance_checkpoint_if_asked(self, environment: Environment) -> None:
        """Remove the pin after a commit, and take or request the checkpoint that the commit has asked for.

        Raises:
            UnknownOutcome: the commit is urgent, and a power cut could still undo it.
        """
        environment.readers.unpin()
        checkpoints = environment.checkpoints
        if checkpoints.is_urgent:
            try:
                checkpoints.catch_up()
            except (lmdb.Error, StorageError) as error:  # either would tell the caller that nothing was written
                if environment is self.handle.current:  # otherwise a reentrant call has synced and closed the store
                    # The message does not say "applied", since this may be only the first step of a save().
                    raise UnknownOutcome(
                        f"The store {self.path} could not be synced during a write. If the write took effect, a power "
                        "cut may undo it. Check the disk, and check that effect before you repeat the write."
                    ) from error
        elif checkpoints.is_due:
            checkpoints.is_due = False
            self._maintenance.wake()

    def submit(self, calls: Sequence[Call], done: Done) -> None:
        """Queue operations for the writer thread, which commits everything that is queued in one transaction.

        Arguments:
            calls: operations, already checked.
            done: called from that thread with a list as :meth:`write_many` returns it.
        """
        if self.handle.pid != process_id():
            self._opened()
        self._writer.submit(calls, done)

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
        self._check_unwatched_files()
        # Another thread may close the store before or during the wait. The next attempt opens it again.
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

    # --- reading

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
        # Between two refreshes, the wall clock stands in for the log clock.
        if not self._floor_ms <= now_ms < self._next_refresh_ms:
            now_ms = self._refresh_clock()
        ident = get_ident()
        active = self._active
        handle = self.handle
        if ident in active:  # a reentrant call: the outer call stays registered
            return self._read_slowly(name, arguments)
        txn = None
        # A signal handler can raise at any line, so the cleanup is repeated in "except".
        try:
            active[ident] = name
            # Another thread is forking or remapping, or this process has not opened the store.
            if self.gate.is_shut or handle.pid != process_id():
                active.pop(ident, None)
                return self._read_slowly(name, arguments)
            txn = handle.begin()
            if name == "get":  # Fast path: one call into LMDB needs no short switch interval.
                result = self._reads[name](txn, handle.environment, now_ms, *arguments)
            else:
                result = with_short_interval(self._reads[name], txn, handle.environment, now_ms, *arguments)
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

    @contextlib.contextmanager
    def snapshot(self) -> Iterator[Snapshot]:
        """See :meth:`BaseStore.snapshot`. A script decides here what to write, so it must not see a replaced file."""
        self._check_unwatched_files()
        with super().snapshot() as snapshot:
            yield snapshot

    def _read_slowly(self, name: str, arguments: Sequence[Any]) -> Any:
        """Read when the store is not open yet, the gate was shut, or the first attempt failed."""
        return self.read_transaction(
            name, lambda txn, environment: self._reads[name](txn, environment, self._now(txn), *arguments)
        )

    def _refresh_clock(self) -> int:
        """Check whether the data file was replaced, and return the time by which records expire.

        Reads call this every two seconds, or every time while the wall clock differs from the log clock. It also does the
        periodic work of a process that only reads, and so may have no upkeep thread.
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
                # The store was opened without the writer lock, so each read checks its files until they are confirmed.
                if environment.may_be_replaced:
                    with contextlib.suppress(LockTimeout):
                        self._with_lock(environment.confirm_files, wait_s=0)
            self.count_if_watched()
            self._watch_checkpoints()
            self._watch_for_kept_records()
        # A test has frozen time, so each read must come here for the fake time.
        if now_ms != log_ms:
            self._next_refresh_ms = 0
            return now_ms
        if log_ms < self._floor_ms:
            log_ms = self._floor_ms  # another thread has just written
        self._seen_clock = log_ms, boot_ms
        self._floor_ms = log_ms
        # Reads may use the wall clock only while it is level with the log clock, or a little ahead. Otherwise 0 makes
        # every read come here.
        self._next_refresh_ms = (
            log_ms + REFRESH_INTERVAL_MS if 0 <= clock.wall_ms() - log_ms < REFRESH_INTERVAL_MS else 0
        )
        return log_ms

    def _watch_for_kept_records(self) -> None:
        """Learn that another process has stored the first non-evictable record, after which the folder must not vanish."""
        if self.is_open and not self.folder.state.keeps_records:
            with contextlib.suppress(StorageError):  # reads do not need the state file
                self.folder.refresh()
        self._deletion_guard.note(self.folder.state)

    def count_if_watched(self) -> None:
        """Count the calls of this process while an operator watches the folder, and only then."""
        self._reads = reads_for(self.path, self._reads)

    def execute_without_expiry(self, name: str, *arguments: Any) -> Any:
        """Run one operation at time zero, when no record has expired yet. It does not evict, or check ``max_bytes``.

        The rollback of tests saves and restores expired records, because a test that sets the clock back sees them.
        """
        if name in READS:
            return self.read_transaction(name, lambda txn, environment: READS[name](txn, environment, 0, *arguments))

        call = (name, *arguments)

        def apply_at_time_zero(context: WriteContext) -> Any:
            context.log_time_ms = 0
            context.touched = written_keys(call)
            return apply(context, call)

        def transact(environment: Environment) -> Any:
            return self._in_transaction(environment, apply_at_time_zero, calls=[call])

        return self._write(transact, self._lock_wait_s)

    def read_without_expiry(self, database: int, keys: Collection[bytes]) -> dict[bytes, bytes | None]:
        """Return the stored record of each key, even an expired one. Unlike ``get_many``, this counts as no use of them."""

        def read(txn: Any, environment: Environment) -> dict[bytes, bytes | None]:
            stored = {key: txn.get(key, None, environment.databases[database]) for key in keys}
            return {key: record and pieces.whole(txn, environment, database, record) for key, record in stored.items()}

        return self.read_transaction("get_many", read)

    def revision_and_count(self, database: int) -> tuple[int, int]:
        """Return the revision of the last write of any process, and the number of a database's records, expired or not."""

        def read(txn: Any, environment: Environment) -> tuple[int, int]:
            return environment.read_meta(txn).revision, txn.stat(environment.databases[database])["entries"]

        return self.read_transaction("look for writes", read)

    # --- upkeep

    def last_revision(self) -> int:
        """Return the revision of the last write of any process, or 0 if the store is not open."""
        meta = self.read_if_open("look for writes", lambda txn, environment: environment.read_meta(txn))
        return 0 if meta is None else int(meta.revision)

    def protect_commits(self, on_data_synced: Callable[[], object] | None = None) -> None:
        """Return once a power cut cannot undo the commits so far. For a store with the durability ``interval``.

        Other threads and processes go on writing, unless a failed sync has to be repaired.

        Arguments:
            on_data_synced: may be called before the last sync, which the first sync of another call can overlap.
        Raises:
            StorageError, LockTimeout: the commits may not be on the disk.
        """
        for _ in range(_PROTECT_ATTEMPTS):
            self._opened()
            # The environment is None if another thread has closed the store again.
            with self._inside("checkpoint") as environment:
                try:
                    checkpoints = environment and environment.checkpoints
                    if checkpoints and with_short_interval(checkpoints.protect_commits, on_data_synced):
                        return
                except lmdb.Error as error:  # the usual message would say that nothing was written
                    if environment is not self.handle.current:
                        continue  # a reentrant call has closed the store
                    raise StorageError(
                        f"The store {self.path} could not be synced: {error}. Check the disk."
                    ) from error
            self.mark_clean()  # which rewrites the data after a failed sync, and lets checkpoints resume
        raise StorageError(f"The store {self.path} could not take a checkpoint. See the log for why.")

    def note_unsynced_write(self) -> None:
        """Record that a write of a non-evictable record returns without a sync, so that a power cut is reported as a loss."""
        if self.folder.note_unsynced_write():
            self._maintenance.wake()

    def require_files(self) -> None:
        """Raise :class:`DamagedStore` if the folder was deleted, so that the commits so far have gone to a deleted file."""
        is_reentrant = self.is_writing or get_ident() in self._active
        environment = self.handle.current
        if environment is not None and not is_reentrant and self.folder.identity() != environment.identity:
            self.reopen_if_replaced()
            self._opened()

    def is_ahead_of_disk(self) -> bool:
        """Return whether this process has written more since its last checkpoint than the disk syncs in a short time."""
        environment = self.handle.environment
        return environment is not None and environment.checkpoints.is_ahead_of_disk()

    def survives_power_cut(self) -> bool:
        """Return whether a return to the checkpoint would keep every record, and report no loss."""
        folder = self.folder
        is_covered = folder.refresh().clean is None
        if not is_covered or folder.has_unsynced_writes() or folder.are_syncs_failing():
            return False

        def is_all_kept(txn: Any, environment: Environment) -> bool:
            # A recovery drops the evictable records.
            return not environment.checkpoints.is_behind() and not evictable_counts(txn, environment)

        return bool(self.read_if_open("look for evictable records", is_all_kept))

    def prepare_checkpoint(self) -> None:
        """On a single node, save the next write to a clean store two of its syncs."""
        with self._inside("checkpoint") as environment:
            if environment is not None and self.options.is_single_node:
                environment.checkpoints.prepare()

    def next_write_may_sync(self) -> bool:
        """Return whether the next write may wait for the disk even without ``commit``. Reads no file."""
        if self.folder.state.clean:
            return True  # the state file has to change first
        environment = self.handle.environment
        return environment is not None and environment.checkpoints.is_spent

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

    def _run_upkeep_step[T](self, work: Callable[..., T], *arguments: Any) -> T:
        """Call ``work(context, *arguments)`` in a write transaction that is out of time after :data:`UPKEEP_STEP_S`."""

        def run_with_time_limit(context: WriteContext) -> T:
            context.ends_s = monotonic() + UPKEEP_STEP_S
            return work(context, *arguments)

        def transact(environment: Environment) -> T:
            return self._in_transaction(environment, run_with_time_limit)

        result = self._write(transact, self._lock_wait_s)
        self.counters.writes += 1
        return result

    def sweep_step(self, records_max: int) -> tuple[bool, float]:
        """Delete some expired records. Return whether more may be due, and how many seconds that took under the lock."""

        def sweep(context: WriteContext) -> tuple[int, bool, float]:
            began_s = monotonic()
            # The rows of large values become leftovers, because freeing a value at once ignores the time limit.
            context.allowance_bytes = 0
            deleted, has_more = apply(context, ("sweep", records_max))
            return deleted, has_more, began_s

        deleted, has_more, began_s = self._run_upkeep_step(sweep)
        self.counters.expired += deleted
        return has_more, monotonic() - began_s

    def recover_slice(self, records_max: int = SLICE_RECORDS) -> bytes | None:
        """Delete some of the records that were dropped after a power cut. Return :meth:`recovery_progress` after that."""
        try:
            return self._run_upkeep_step(delete_slice, records_max)
        except NoSpace:
            if records_max == 1:
                raise
        return self.recover_slice(max(records_max // 10, 1))  # deletes need pages too, so a shorter slice may fit

    def free_leftovers(self, may_continue: Callable[[float], bool]) -> None:
        """Free what deletions have left, step by step.

        Arguments:
            may_continue: pauses for the given seconds between two steps, and returns whether to take the next.
        """
        step_bytes = leftovers.STEP_BYTES
        has_more = self.leftovers_progress() is not None
        while has_more:
            began_s = monotonic()
            try:
                _, has_more = self._run_upkeep_step(apply, ("free_leftovers", step_bytes))
            except NoSpace:  # freeing needs pages too, so a shorter step may fit
                if step_bytes <= leftovers.ROW_BYTES:
                    raise
                step_bytes //= _STEP_DIVISOR
            has_more = has_more and may_continue(leftovers.PAUSE_FACTOR * (monotonic() - began_s))

    def leftovers_progress(self) -> object:
        """Return a value that changes with each step of freeing; None if there is nothing to free, or the store is closed."""
        return self.read_if_open("look for leftovers", leftovers.progress)

    def prepare_copy(self) -> None:
        """Finish a recovery, because a copy must not hold dropped records."""
        super().prepare_copy()
        while self.recovery_progress():
            self.recover_slice()

    def sweep_progress(self) -> object:
        """Return a value that changes with each step of a sweep; None if no sweep is due, or the store is closed."""
        if clock.is_frozen():
            return None  # a test that fakes the year 2040 must not delete today's records

        def first_due(txn: Any, environment: Environment) -> object:
            # The next test may set the clock back, and need the objects that were prepared for that date.
            if is_temporary(self.path) and environment.data_bytes(txn) < self._admission.limit_bytes // 2:
                return None
            return expiry.first_due(WriteContext(txn, environment, self._now(txn), 0))

        return self.read_if_open("look for due records", first_due)

    def due_sessions(self, count_max: int) -> list[bytes]:
        """Return the ids of up to ``count_max`` expired client sessions. Writes nothing."""

        def find(txn: Any, environment: Environment) -> list[bytes]:
            return deduplication.due(txn, environment, self._now(txn), count_max)

        return self.read_if_open("look for sessions", find) or []

    # --- lifecycle

    def _stop_for_fork(self) -> None:
        if self.is_open:
            self._deletion_guard.note(self.folder.state)  # the child forgets that state
        self._writer.stop()  # first, because its commits may start the maintenance thread
        was_running = self._maintenance.is_running
        super()._stop_for_fork()
        is_unsynced = self in exit_guard.stores or (was_running and not self.folder.state.clean)
        if is_unsynced and self.is_open and self.counters.commits and self.options.durability == "interval":
            self._sync_finally(_FORK_WAIT_S)  # the parent may never write again

    def _finish_writes(self) -> None:
        self._writer.stop()
        super()._finish_writes()
