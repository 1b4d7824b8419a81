"""The writer lock, the write loop, commits and syncs, which a folder and a cluster's member share.

The rule for interrupts in ``base.py`` applies here too.

**Reentrant writes.** A signal handler, a destructor or a logging filter may write in the middle of a write of its own
thread. The inner write aborts the outer transaction, commits its own, and returns its result. The outer write then
starts over, which is safe because operations depend only on the stored data.
"""

import contextlib
from collections.abc import Callable
from functools import partial
from threading import get_ident
from time import monotonic
from typing import Any, Final

import lmdb

from django_keyspace._platform.process_id import process_id
from django_keyspace.exceptions import KeyspaceError, NoSpace, StorageError
from django_keyspace.store.environment.access_frequency import Usage
from django_keyspace.store.environment.checkpoints import ending_if_refused
from django_keyspace.store.environment.environment import (
    META_CLEAN,
    META_KEY,
    META_OVERLAY,
    META_RETIRED,
    Environment,
    pack_meta,
)
from django_keyspace.store.environment.locking import LockClosed, WriterLock
from django_keyspace.store.errors import (
    UnsyncedFile,
    explain,
)
from django_keyspace.store.files import incidents
from django_keyspace.store.options import Counters, StoreOptions
from django_keyspace.store.repair.startup import open_environment, open_with_lock
from django_keyspace.store.space.eviction import IsSpared
from django_keyspace.store.stores.backup import StoreCopy
from django_keyspace.store.stores.base import ATTEMPTS_MAX, BaseStore
from django_keyspace.store.stores.exit_guard import exit_guard
from django_keyspace.store.stores.maintenance import BaseMaintenance
from django_keyspace.store.tables import deduplication
from django_keyspace.store.tables.write_transaction import WriteContext
from django_keyspace.store.writes.capacity import Admission
from django_keyspace.store.writes.non_evictable_commits import NonEvictableCommits

_SYNCS_AHEAD_MAX: Final = 4
_SHORT_SYNC_S: Final = 0.1
_ATTEMPTS: Final = range(ATTEMPTS_MAX)
_NOT_DONE: Final[Any] = sentinel("_NOT_DONE")
_SYNC_FIRST: Final[Any] = sentinel("_SYNC_FIRST")


def _keep_lock() -> None:
    """Stands in for the release of a lock that the caller holds and keeps."""


class WritableStore(BaseStore):
    """A store that this process commits to. A subclass decides what to write, and in which order."""

    keeps_history = False
    """Whether commits are noted in the environment's ``history``."""
    _maintenance: BaseMaintenance

    def __init__(self, path: str, options: StoreOptions) -> None:
        self.counters = Counters()
        self.non_evictable_commits = NonEvictableCommits()
        super().__init__(path, options)

    @property
    def _lock_wait_s(self) -> float:
        return self.options.lock_wait_ms / 1000

    def _reset(self) -> None:
        super()._reset()
        self._last_non_evictable_write = (
            0,
            0,
        )  # id and size of the last transaction that tried to commit non-evictable records
        self._admission = Admission(self.path, self.options, self.counters)
        # LMDB's id of the next transaction, and the meta record.
        self._last_commit: tuple[int, tuple[int, ...]] = (0, ())
        self._sessions: deduplication.Sessions = {}  # as of that commit

    @property
    def _lock(self) -> WriterLock | None:
        return self.handle.lock

    def _open_files(self) -> tuple[Environment, WriterLock | None]:
        environment, lock = open_with_lock(
            self.folder, self.options, self._open_environment, on_lost=lambda: self._close(close_lock=False)
        )
        environment.held_states.limit_bytes = lambda: self.eviction_limit_bytes
        meta = environment.opening_meta
        self._floor_ms = meta.log_ms
        self._seen_clock = (meta.log_ms, meta.boot_ms)
        return environment, lock

    def _open_environment(self) -> Environment:
        return open_environment(self.folder, self.options, self.counters)

    def _after_closing(self) -> None:
        self._last_commit = (0, ())
        self._sessions = {}
        exit_guard.forget(self)

    def _after_fork(self) -> None:
        exit_guard.forget(self)
        super()._after_fork()

    def read(self, name: str, *arguments: Any) -> Any:
        """Run one operation of ``queries.READS``, whose arguments are already checked."""
        raise NotImplementedError

    def spare_from_eviction(self, is_spared: IsSpared, ask_for_spared: Callable[[], None] | None = None) -> None:
        """Make eviction pass over the records for which ``is_spared`` returns True.

        ``ask_for_spared`` is called if nothing else is left to evict. It must see to it that later writes can evict those
        records, because the store exceeds its limit a little in the meantime.
        """
        self._admission.spare(is_spared, ask_for_spared)

    @property
    def eviction_limit_bytes(self) -> int:
        """How much data the store may hold before it evicts."""
        return self._admission.limit_bytes

    def capacity_bytes(self) -> int:
        """Return how much non-evictable data fits."""
        raise NotImplementedError

    # --- error recovery

    def _recover(self, error: lmdb.Error, lock: WriterLock | None = None) -> None:
        """Handle an LMDB error: return if the caller should retry its transaction, or raise an error of this package.

        The base class handles most errors, and raises NoSpace for a full disk. A writer, which passes the ``lock`` that
        it holds, also tries to make room in a full map or on a full disk.
        """
        environment = self._environment
        if isinstance(error, lmdb.MapFullError) and lock is not None and environment is not None:
            self.handle.cancel_copies()  # they keep pages from being reused
            # Moving the checkpoint to the last commit frees the pages that it has protected. Grow only if it did not
            # move.
            if not environment.checkpoints.catch_up():
                self._grow_map(environment)
            return
        try:
            super()._recover(error, lock)
        except NoSpace:
            self.handle.cancel_copies()
            # _handle_full_disk() returns True if it has made room, so that a retry may succeed.
            if lock is None or not self._handle_full_disk(lock):
                raise

    def _handle_full_disk(self, lock: WriterLock) -> bool:
        """Handle a write that the disk has refused. Return whether to retry it."""
        incidents.count(self.path, "no_space")
        return False

    def _grow_map(self, environment: Environment) -> None:
        """Enlarge a full map. The caller holds the writer lock."""
        try:
            self.handle.resize(environment.grown_map_bytes())
        except lmdb.Error as error:
            self._close()  # LMDB has given up the old map already
            raise explain(error, self.path) from error

    # --- writing

    def _write[T](self, run: Callable[[Environment], T], wait_s: float, held: WriterLock | None = None) -> T:
        """The write loop: lock, enter the gate, run, clean up, and retry after a transient error.

        The lock is acquired in one of three ways. The caller may hold it already, across several writes. A reentrant call takes
        it over from the outer call of its thread, which starts over afterwards. Any other call waits for it.

        Arguments:
            run: makes one attempt. It may leave a transaction of :meth:`_begin_write` open when it raises.
            wait_s: how long to wait for the writer lock.
            held: the writer lock, if the caller holds it and keeps it.
        """
        handle = self.handle
        may_sync_ahead = held is None
        acquire: Callable[[float], None]
        release: Callable[[], None]
        for attempt in _ATTEMPTS:
            environment = handle.environment if held or handle.pid == process_id() else self._opened()
            lock = handle.lock
            if held is not None and held is not lock:
                raise StorageError(
                    f"The store {self.path} was closed while it was locked. Nothing was changed. Try again."
                )
            # Another thread has just closed the store. The next attempt opens it again.
            if lock is None or environment is None:
                continue
            if held is not None:
                acquire = lock.resume
                release = _keep_lock
            elif lock.is_mine():
                lock.check_reentry()
                self._sessions = {}  # may hold changes of the outer transaction
                acquire = lock.enter_again
                release = lock.leave_again
            else:
                acquire = partial(lock.acquire, restarts=attempt)
                release = lock.release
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
            # A cache is about to get its first non-evictable record. Sync its backlog now, while other writers need not wait.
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
            environment.note_failed_commit(error)
            if may_sync_ahead and isinstance(error, UnsyncedFile):
                return _SYNC_FIRST
            if not lock.overtaken:  # otherwise a reentrant write has aborted this one
                self._recover(error, lock)
            return _NOT_DONE

    def _clean_up(self, lock: WriterLock, outer: str | None) -> None:
        """Clean up after an exception in a write: abort the transaction, remove the pin and leave the gate."""
        if lock.is_mine():
            self._sessions = {}  # may hold changes of a transaction that was aborted
            if lock.has_transaction():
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

    def _commit(
        self, context: WriteContext, txn_id: int, version: int, flags: int, boot_ms: int, log_ms: int | None = None
    ) -> None:
        """Write the meta record and other per-transaction state, commit, and cache that state.

        While the flag ``META_CLEAN`` is set, a power cut must leave a state that can be trusted. So a checkpoint has to cover
        this commit, or else the folder is marked dirty first.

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
        if context.kept:  # the non-evictable writes, by database; checkpoints begin once the store has any
            self._note_kept_records(context, flags)
        if flags & META_CLEAN:
            if not context.environment.checkpoints.cover(context, txn_id):
                # A power cut could tear this commit, with no checkpoint to return to.
                self.folder.mark_dirty()
                flags &= ~META_CLEAN
            elif self not in exit_guard.stores and self.options.durability == "interval":
                # The process must take a last checkpoint, even if it ends with os._exit().
                exit_guard.watch(self)
        if context.kept:  # they can be forgotten only now, because cover() looks at them
            self.non_evictable_commits.note()
            # One statement, so that an interrupt cannot forget the write between the two changes.
            context.kept, self._last_non_evictable_write = {}, (txn_id, context.written_bytes)
        if context.has_overlay:
            flags |= META_OVERLAY
        elif flags & META_OVERLAY:
            flags &= ~META_OVERLAY
        meta = (version, flags, context.revision, log_ms, boot_ms)
        txn.put(META_KEY, pack_meta(*meta))
        txn.commit()
        self._sessions = context.sessions
        # The next transaction gets this id unless another process commits first. It is set after the sessions, so that
        # a reentrant call between the two does not treat them as current.
        self._last_commit = txn_id + 1, meta
        self._floor_ms = log_ms
        self._admission.room_bytes -= context.written_bytes
        if context.allowance_bytes == 0:  # a deletion may have left rows, which the next writes should help to free
            self._admission.room_bytes = 0
        self.counters.commits += 1
        if self.keeps_history:
            context.environment.history.note(log_ms, context.revision)

    def _note_kept_records(self, context: WriteContext, flags: int) -> None:
        """Before a commit, record in the state file that the store holds non-evictable records."""
        if any(context.kept.values()):
            has_non_evictable = context.environment.change_kept_records(context.txn, context.kept)
            if has_non_evictable and not self.folder.state.keeps_records:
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
        trusts_state_file = True

        def run(environment: Environment) -> None:
            """Make one attempt. It starts over if a reentrant write has come between its steps."""
            nonlocal trusts_state_file
            txn, lock = self._begin_write(environment)
            with ending_if_refused(txn):
                environment.checkpoints.catch_up()
            meta = environment.read_meta(txn)
            # Write the meta record even if it has the flag, because that commit also invalidates the checkpoints'
            # stamp. A store that is clean already is the exception: it needs no commit, and a power cut could tear one.
            if not (trusts_state_file and meta.flags & flag and self.folder.refresh().clean):
                environment.write_meta(txn, meta._replace(flags=meta.flags | flag))
            txn.commit()
            lock.begin.cache_clear()
            environment.sync()
            lock.check_not_overtaken()
            trusts_state_file = False  # a reentrant write may come just before the state file is replaced
            then()
            lock.check_not_overtaken()

        self._write(run, self._lock_wait_s if wait_s is None else wait_s, held)

    # --- upkeep

    def sync(self) -> None:
        """Sync all commits to disk, and advance the checkpoint if the store has one."""
        with self._inside("sync") as environment:
            if environment is None:
                return
            state = self.folder.refresh()
            # None means that a checkpoint protects the store. Taking the next one includes the sync.
            if state.clean is None:
                environment.checkpoints.take()
                return
            environment.sync()
            if state.keeps_records and not state.clean:  # or a power cut could revive the withdrawn checkpoint
                self.folder.sync_state()

    def are_syncs_failing(self) -> bool:
        """Return whether a single node's disk has failed, and has not been seen to work since."""
        with self._inside("look for failed syncs") as environment:
            return environment is not None and bool(environment.are_syncs_failing())

    def _sync_ahead(self) -> None:
        """Sync a cache's backlog of writes without the writer lock, so that little is left for a sync under the lock."""
        for _ in range(_SYNCS_AHEAD_MAX if self.folder.refresh().clean is False else 0):
            began_s = monotonic()
            with contextlib.suppress(StorageError):  # it is recorded, and marking the store clean rewrites the data
                self.sync()
            if monotonic() - began_s < _SHORT_SYNC_S:
                return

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

    def mark_clean(self, wait_s: float | None = None) -> None:
        """Sync, and record in the state file that all writes are synced.

        Arguments:
            wait_s: how long to wait for the writer lock; default: the option ``lock_wait_ms``.
        """
        if self.options.durability == "commit" and self.folder.refresh().clean and not self.folder.has_failed_sync():
            return  # the usual case: only another setting or a failed sync leaves such a store unclean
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

    def copy(self, read: Callable[[Any], Any] = lambda transaction: None) -> StoreCopy:
        """Return a copy of the store's current state. The store stays in use meanwhile. See :class:`StoreCopy`."""
        return StoreCopy(self, read)

    def prepare_copy(self) -> None:
        """Bring the store into a state that may be copied."""
        self._opened()

    def is_filling(self) -> bool:
        """Return whether the data has reached an eighth of the store's limit, as last measured. Reads nothing."""
        environment = self._environment
        return environment is not None and environment.usage.scores is not None

    def tracked_usage(self, now_ms: int) -> Usage:
        """Return the access statistics, and start them if the store is filling. On a follower, no write does that in time."""

        def begin(txn: Any, environment: Environment) -> Usage:
            environment.usage.begin(environment.data_bytes(txn), self._admission.limit_bytes, now_ms)
            return environment.usage

        return self.read_transaction("uses", begin)

    # --- lifecycle

    def before_fork(self) -> dict[int, str]:
        """Stop this store's threads, and block transactions. Return those that still run."""
        self._stop_for_fork()
        return super().before_fork()

    def _stop_for_fork(self) -> None:
        self._maintenance.stop()  # the next call restarts it; no thread may run until the fork hooks have finished

    def _finish_writes(self) -> None:
        self._maintenance.stop()
        self._sync_finally()
        self._sync_for_others()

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
