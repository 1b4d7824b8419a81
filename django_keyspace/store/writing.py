"""Writes to a store: the writer lock, transactions, and recovery from interrupts.

:meth:`WritableStore.write_many` is the orderer of an embedded store: it acquires the writer lock, decides the log time and what
must be evicted, applies the operations in one transaction and commits.

**Interrupts.** An exception of a signal handler (Ctrl-C, a time limit) may come between any two steps. So whatever a block
begins it also ends in its own ``try``, and once more in its ``except BaseException``: every end is safe to repeat.

**Reentrant writes.** A signal handler, a destructor or a logging filter may write in the middle of a write of its own thread.
That inner write aborts the outer transaction, is applied and committed, and has its result. The outer one then starts over:
operations are functions of what is stored, so they can be applied again.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from threading import get_ident
from time import monotonic
from typing import TYPE_CHECKING, Any, Final

import lmdb

from django_keyspace.exceptions import KeyspaceError, StorageError
from django_keyspace.operations import Call
from django_keyspace.process_id import process_id
from django_keyspace.store import clock, deduplication
from django_keyspace.store.apply import apply
from django_keyspace.store.call_counts import Reads, count_writes
from django_keyspace.store.capacity import COMMIT_FIRST, Admission, grows, written_keys
from django_keyspace.store.environment import (
    META_CLEAN,
    META_KEY,
    META_OVERLAY,
    META_RETIRED,
    Environment,
    pack_meta,
    unpack_meta,
)
from django_keyspace.store.errors import RetiredFile, UnsyncedFile
from django_keyspace.store.exclusive_writes import ExclusiveWrites
from django_keyspace.store.lifecycle import ATTEMPTS_MAX, OpenableStore
from django_keyspace.store.locking import LockClosed, WriterLock
from django_keyspace.store.queries import READS
from django_keyspace.store.slow_calls import SLOW_S, note_in_folder
from django_keyspace.store.write_transaction import WriteContext

if TYPE_CHECKING:
    from django_keyspace.store.checkpoints import Checkpoints
    from django_keyspace.store.maintenance import Maintenance
    from django_keyspace.store.options import StoreOptions

_ATTEMPTS: Final = range(ATTEMPTS_MAX)
_SINGLE_RECORD: Final = frozenset({"set", "incr", "incr_float", "touch", "delete", "remove", "append", "cas"})
_NOT_DONE: Final[Any] = object()


def _outcome(context: WriteContext, call: Call) -> Any:
    """Apply an operation, and return its result or its error."""
    try:
        return apply(context, call)
    except KeyspaceError as error:
        return error


class WritableStore(OpenableStore):
    """The writing half of :class:`~django_keyspace.store.store.Store`.

    Arguments:
        path: the folder, absolute.
        options: how to open it.
    """

    _maintenance: Maintenance

    def __init__(self, path: str, options: StoreOptions) -> None:
        self._lock_wait_s = options.lock_wait_ms / 1000
        super().__init__(path, options)

    def _reset(self) -> None:
        super()._reset()
        self._reads: Reads = READS  # others while an operator watches the folder
        self._admission = Admission(self.path, self.options, self.counters)
        # LMDB's number of the next transaction, and the meta record.
        self._last_commit: tuple[int, tuple[int, ...]] = (0, ())
        self._sessions: deduplication.Sessions = {}  # as of that commit
        self._seen_clock = (0, 0)  # the log clock as this process last knew it, and the host's monotonic clock then

    def _recover(self, error: lmdb.Error, lock: WriterLock | None = None) -> None:
        if isinstance(error, UnsyncedFile) and lock is not None:
            self._set_flag_held(lock, META_CLEAN, self.folder.mark_clean)
            self.folder.mark_keeps_records()  # so that commits which only make room are covered, too
        else:
            super()._recover(error, lock)

    def _close(self, *, close_lock: bool = True) -> None:
        super()._close(close_lock=close_lock)
        self._last_commit = (0, ())
        self._sessions = {}

    def write(self, name: str, *arguments: Any, wait_s: float | None = None) -> Any:
        """Do one writing operation in a transaction of its own.

        Arguments:
            name: a name of ``apply.WRITES``.
            *arguments: its arguments, already checked.
            wait_s: how long to wait for the writer lock; default: the option ``lock_wait_ms``.
        Returns:
            The operation's result.
        Raises:
            LocalError: the state does not allow it.
            LockTimeout, NoSpace, StorageError: it could not be done. Nothing was changed.
        """
        call = (name, *arguments)
        result = self._write_one(call)
        if result is _NOT_DONE:
            result = self._write_calls((call,), self._lock_wait_s if wait_s is None else wait_s)[0]
        if result is not True and isinstance(result, KeyspaceError):
            raise result
        return result

    def write_many(self, calls: Sequence[Call], *, wait_s: float | None = None) -> list[Any]:
        """Do several operations, in order and each on its own, in one transaction.

        Arguments:
            calls: operations, already checked.
            wait_s: as in :meth:`write`.
        Returns:
            The result of each, or the :class:`KeyspaceError` of those that failed.
        Raises:
            LockTimeout, StorageError: nothing of it was done.
        """
        if len(calls) == 1 and (result := self._write_one(calls[0])) is not _NOT_DONE:
            return [result]
        return self._write_calls(calls, self._lock_wait_s if wait_s is None else wait_s)

    def _write_one(self, call: Call) -> Any:
        """Fast path: apply a single-record write that needs no wait, no look at the fill and no checkpoint.

        Returns:
            The operation's result, or ``_NOT_DONE`` if nothing was changed and :meth:`_write_calls` has to do it.
        """
        environment, lock, admission, active = self._environment, self._lock, self._admission, self._active
        inner = call[5] if call[0] == "once" else call
        if inner[0] not in _SINGLE_RECORD or environment is None or lock is None or not environment.writes_plainly:
            return _NOT_DONE
        if self._reads is not READS or not self._maintenance.is_running:
            return _NOT_DONE
        ident, size_bytes = get_ident(), len(inner[3][2]) if inner[0] == "set" else 0
        if self._pid != process_id() or ident in active or lock.is_mine() or size_bytes >= admission.room_bytes:
            return _NOT_DONE
        result, began_s = _NOT_DONE, monotonic()
        try:
            if not lock.try_acquire():
                return _NOT_DONE
            active[ident] = "write"
            if not self.gate.is_shut and environment is self._environment and not environment.readers.is_lost():
                txn = (lock.begin or lock.bind(environment.begin))()
                txn_id = txn.id()
                expected_id, meta = self._last_commit
                version, flags, revision, log_ms, boot_ms = (
                    meta if expected_id == txn_id else unpack_meta(txn.get(META_KEY))
                )
                log_ms, boot_ms, now_ms = clock.log_time(log_ms, boot_ms)
                context = WriteContext(txn, environment, now_ms, revision + 1, False)
                if not (flags or lock.overtaken or log_ms < self._floor_ms):
                    if expected_id == txn_id:
                        context.sessions = self._sessions
                    result = _outcome(context, call)
                if context.changed:
                    self._commit(context, txn_id, version, flags, boot_ms, log_ms)
                    self.counters.writes += 1
                else:
                    txn.commit()
                lock.begin.cache_clear()
            active.pop(ident, None)
            lock.release()
        except BaseException as error:
            self._clean_up(lock, None)
            lock.release()
            if not isinstance(error, lmdb.Error):
                raise
            return _NOT_DONE
        if monotonic() - began_s >= SLOW_S:
            note_in_folder(self.path, (call,), monotonic() - began_s)
        return result

    def _write_calls(self, calls: Sequence[Call], wait_s: float) -> list[Any]:
        """Do :meth:`write_many`, with all waits and retries."""
        began_s = 0.0
        for attempt in _ATTEMPTS:
            environment = self._environment if self._pid == process_id() else self._opened()
            lock = self._lock
            if lock is None or environment is None:
                continue
            is_mine = lock.is_mine
            if is_mine():
                return self._write_within(lock, calls, wait_s)
            if not attempt:
                began_s = monotonic()  # opening the store does not make the first write a slow one
            ident, active = get_ident(), self._active
            outer = active.get(ident)  # a read that this call came in the middle of
            # What begins in the block ends in it, and once more after an exception: that may come between any two steps.
            try:
                lock.acquire(wait_s)
                if attempt:
                    lock.restarts = attempt
                active[ident] = "write"
                if self.gate.is_shut and outer is None:
                    active.pop(ident, None)
                    self.gate.enter("write")
                results = self._attempt(environment, lock, calls, outer)
                active.pop(ident, None)
                if outer is not None:
                    active[ident] = outer
                lock.release()
                if results is not None:
                    if self._reads is not READS:
                        count_writes(self._reads, calls)
                    if monotonic() - began_s >= SLOW_S:
                        note_in_folder(self.path, calls, monotonic() - began_s)
                    return results
            except LockClosed:
                continue
            except BaseException:
                self._clean_up(lock, outer)
                lock.release()
                raise
        raise StorageError(
            f"The store {self.path} could not be written in {ATTEMPTS_MAX} attempts. See the log for why."
        )

    def _attempt(
        self, environment: Environment, lock: WriterLock, calls: Sequence[Call], outer: str | None
    ) -> list[Any] | None:
        """Run one transaction under the writer lock. Return None if it has to be retried."""
        try:
            return self._transact(environment, calls) if environment is self._environment else None
        except lmdb.Error as error:
            self._clean_up(lock, outer)
            if not lock.overtaken:  # otherwise a reentrant write has aborted this one
                self._recover(error, lock)
            return None

    def _clean_up(self, lock: WriterLock, outer: str | None) -> None:
        """After an exception in a write: leave no transaction and no announcement."""
        if lock.is_mine():
            self._sessions = {}  # may hold those of a transaction that was aborted
            self._cancel_copies()  # an abort waits for their end
            lock.abort()
        self.gate.leave(outer)

    def _write_within(self, lock: WriterLock, calls: Sequence[Call], wait_s: float) -> list[Any]:
        """Do operations in a transaction of their own while an outer call of this thread holds the writer lock.

        Signal handlers, destructors and logging filters write in the middle of a write. The outer call starts over afterwards.
        """
        lock.check_reentry()
        for _ in range(ATTEMPTS_MAX):
            environment = self._opened()
            outer = self._active.get(get_ident())
            try:
                lock.enter_again(wait_s)
                self._sessions = {}  # may hold those of a transaction that was aborted
                self.gate.enter("write")
                results = self._transact(environment, calls)
                lock.leave_again()
                self.gate.leave(outer)
                return results
            except BaseException as error:
                was_overtaken = lock.overtaken
                lock.leave_again()
                self.gate.leave(outer)
                if not isinstance(error, lmdb.Error):
                    raise
                if not was_overtaken:
                    self._recover(error, lock)
        raise StorageError(
            f"The store {self.path} could not be written in {ATTEMPTS_MAX} attempts. See the log for why."
        )

    def _transact(self, environment: Environment, calls: Sequence[Call]) -> list[Any]:
        """Do operations in one transaction. The caller holds the writer lock, and cleans up after an exception."""
        lock = self._lock
        if lock is None:
            raise lmdb.Error("The store was closed by a reentrant call.")
        environment.check_descriptors()
        txn = (lock.begin or lock.bind(environment.begin))()
        if lock.overtaken:
            raise lmdb.Error("A reentrant call has released the lock.")
        txn_id = txn.id()
        # What this process wrote last is still there if no other process has committed since.
        expected_id, meta = self._last_commit
        if expected_id != txn_id:
            meta = unpack_meta(txn.get(META_KEY))
            if meta[1] & META_RETIRED:
                raise RetiredFile(f"Another file has taken the place of the one that is open of {self.path}.")
        version, flags, revision, log_ms, boot_ms = meta
        environment.writes_plainly = not flags
        log_ms, boot_ms, now_ms = clock.log_time(log_ms, boot_ms)
        if log_ms < self._floor_ms:
            # What a reader here saw expire must not come back.
            log_ms, now_ms = self._floor_ms, self._floor_ms if now_ms == log_ms else now_ms
        context = WriteContext(txn, environment, now_ms, revision + 1, flags & META_OVERLAY != 0)
        if expected_id == txn_id:
            context.sessions = self._sessions
        pin = None
        try:
            if flags & META_CLEAN:
                pin = environment.checkpoints.pin(txn, self._admission.limit_bytes)
                context.touched = sum(map(written_keys, calls))
            results = self._apply(context, calls)
            if context.changed:
                self._commit(context, txn_id, version, flags, boot_ms, log_ms)
            else:
                txn.commit()  # writes nothing; an abort would wait for the end of a copy
            lock.begin.cache_clear()
            if pin is not None:
                pin.abort()
        except BaseException:
            if pin is not None:
                pin.abort()
            raise
        if flags & META_CLEAN:
            self._follow_up(environment.checkpoints)
        if results is None:
            return self._transact(environment, calls)
        if context.changed:
            self.counters.writes += len(calls)
            if not self._maintenance.is_running:
                self._maintenance.start()
        return results

    def _apply(self, context: WriteContext, calls: Sequence[Call]) -> list[Any] | None:
        """Make room and apply operations. Return their results, or None if the evictions have to be committed first."""
        refusal = self._admission.admit(context, calls)
        if refusal is not None and refusal is not COMMIT_FIRST and self.fit_to_disk():
            refusal = self._admission.admit(context, calls)  # the disk has more room than a second ago
        if refusal is COMMIT_FIRST:
            context.changed = True
            return None
        results: list[Any] = []
        for call in calls:
            if refusal is not None and grows(call) and not deduplication.is_kept(context, call):
                results.append(refusal)
            else:
                results.append(_outcome(context, call))
        return results

    def _follow_up(self, checkpoints: Checkpoints) -> None:
        """Take or request the checkpoint that a commit has asked for."""
        if checkpoints.is_urgent:
            with contextlib.suppress(lmdb.Error, StorageError):  # logged; the write is done and must not run again
                checkpoints.catch_up()
        elif checkpoints.is_due:
            checkpoints.is_due = False
            self._maintenance.wake()

    def _commit(
        self, context: WriteContext, txn_id: int, version: int, flags: int, boot_ms: int, log_ms: int | None = None
    ) -> None:
        """Put what stands for a transaction as a whole, commit it, and remember it.

        Arguments:
            context: the transaction, at the revision and the log time that the store has after it.
            txn_id: its number.
            version, flags, boot_ms: of the meta record: format, flags before it, and the host's monotonic clock.
            log_ms: the log clock, if the transaction runs at another time.
        """
        txn = context.txn
        if log_ms is None:
            log_ms = context.log_time_ms
        if context.used_sessions:
            deduplication.flush(context)
        if context.kept:
            self._note_kept_records(context, flags)
        if flags & META_CLEAN and not context.store.checkpoints.cover(
            txn, context.written_bytes, context.touched, context.needs_checkpoint
        ):
            self.folder.mark_dirty()
            flags ^= META_CLEAN
        if context.has_overlay is not (flags & META_OVERLAY != 0):
            flags ^= META_OVERLAY
        sessions = deduplication.remembered(context) if context.sessions else context.sessions
        meta = (version, flags, context.revision, log_ms, boot_ms)
        txn.put(META_KEY, pack_meta(*meta))
        txn.commit()
        self._sessions = sessions
        # After the sessions: what a reentrant call finds between the two is not taken for current.
        self._last_commit = txn_id + 1, meta
        self._floor_ms = log_ms
        self._admission.unchecked_bytes += context.written_bytes
        self.counters.commits += 1

    def _note_kept_records(self, context: WriteContext, flags: int) -> None:
        """Before a commit: the state file must know that the store holds records which must not be dropped."""
        if any(context.kept.values()):
            keeps = context.store.change_kept_records(context.txn, context.kept)
            if keeps and not self.folder.state.keeps_records:
                if not flags & META_CLEAN and context.store.checkpoints.is_possible():
                    raise UnsyncedFile("the cache has unsynced writes")
                self.folder.mark_keeps_records()

    def exclusive(self, wait_s: float) -> ExclusiveWrites:
        """Hold the writer lock for as long as a ``with`` block runs: nobody else writes. Gives what takes the place of
        :meth:`write_many` meanwhile.

        Arguments:
            wait_s: how long to wait for the lock.
        Raises:
            LockTimeout, StorageError: it could not be had.
        """
        return ExclusiveWrites(self, wait_s)

    def _locked(self, wait_s: float) -> WriterLock:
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

    def _write_held(self, lock: WriterLock, calls: Sequence[Call]) -> list[Any]:
        """Do operations in one transaction, while this thread holds the writer lock."""
        for _ in range(ATTEMPTS_MAX):
            environment = self._environment
            if environment is None or lock is not self._lock:
                raise StorageError(
                    f"The store {self.path} was closed while it was locked. Nothing was changed. Try again."
                )
            outer = self._active.get(get_ident())
            try:
                lock.resume(self._lock_wait_s)
                self.gate.enter("write")
                results = self._attempt(environment, lock, calls, outer)
                self.gate.leave(outer)
                if results is not None:
                    return results
            except BaseException:
                self._clean_up(lock, outer)
                raise
        raise StorageError(
            f"The store {self.path} could not be written in {ATTEMPTS_MAX} attempts. See the log for why."
        )

    def _set_flag(self, flag: int, then: Callable[[], None] = lambda: None, wait_s: float | None = None) -> None:
        """Set a flag of the meta record, sync, and do one thing more before the next write."""
        lock = self._lock
        if lock is None:
            return
        if lock.is_mine():
            raise StorageError(f"The store {self.path} is being written by an outer call of this thread. Try again.")
        try:
            lock.acquire(self._lock_wait_s if wait_s is None else wait_s)
            self._set_flag_held(lock, flag, then)
            lock.release()
        except LockClosed:
            return
        except BaseException:
            self._clean_up(lock, None)
            lock.release()
            raise

    def _set_flag_held(self, lock: WriterLock, flag: int, then: Callable[[], None]) -> None:
        for attempt in range(ATTEMPTS_MAX):
            lock.resume(self._lock_wait_s)
            if self._try_to_set_flag(lock, flag, then, is_repeated=attempt > 0):
                return

    def _try_to_set_flag(self, lock: WriterLock, flag: int, then: Callable[[], None], is_repeated: bool) -> bool:
        """Return False if a reentrant write came in between."""
        with self._inside("set a flag") as environment:
            if environment is None:
                return True
            try:
                environment.check_descriptors()
                txn = (lock.begin or lock.bind(environment.begin))()
                environment.checkpoints.catch_up()
                meta = environment.read_meta(txn)
                # The commit also outdates the checkpoints' stamp. A clean store needs none, and a power cut could tear it.
                if is_repeated or not (meta.flags & flag and self.folder.refresh().clean):
                    environment.write_meta(txn, meta._replace(flags=meta.flags | flag))
                txn.commit()
                lock.begin.cache_clear()
                environment.sync()
            except BaseException as error:
                lock.abort()
                if not (lock.overtaken and isinstance(error, lmdb.Error)):
                    raise
        if not lock.overtaken:
            then()
        return not lock.overtaken
