"""Keeps the last synced state of a store, its *checkpoint*, intact, so that the store can return to it after a power cut.

LMDB never reuses a page that a reader may see. So each write transaction holds a *pin*: a slot of the reader table that
names the checkpoint. No process holds a pin between writes, so idle and frozen processes do not make the file grow.
A commit is *covered* if it leaves the checkpoint intact. Writers tell each other where to pin through the *stamp*, a record
that each covered commit rewrites. It has the commit's id and the running total of bytes written, and then the same two numbers
for the checkpoint. The *budget* is the number of bytes that may be written before the checkpoint has to move.

The state file's ``clean`` is True if all writes are synced, None if a checkpoint covers the unsynced ones, and False (*dirty*)
otherwise. While a checkpoint covers the store, the meta record keeps ``META_CLEAN``. A writer that does not pin, of any release,
therefore marks the state file dirty before it commits, which *withdraws* the checkpoint. docs/internals/store.md has the whole
argument. Only stores with non-evictable records (``keeps_records``) have checkpoints.

Acknowledged writes depend on the checkpoint. So while the disk fails its syncs, a store keeps the last one, and refuses the
writes that need a new one. A saved checkpoint can be trusted even then: its writer has synced without an error, Linux reports a
failed write to each descriptor, and an error that a descriptor has reported earlier is on record until the data is rewritten.

Durable writers take their checkpoints side by side, without the writer lock. A signal handler may raise or write at any line.
"""

from __future__ import annotations

import contextlib
import logging
import os
import struct
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

import lmdb

from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace.exceptions import NoSpace, StorageError
from django_keyspace.store.clock import steady_s, wall_ms
from django_keyspace.store.errors import advice, explain
from django_keyspace.store.files.checkpoint_file import Checkpoint, read_checkpoint, save_checkpoint
from django_keyspace.store.files.disk_space import create_with_room
from django_keyspace.store.files.file_ownership import ignore_os_errors
from django_keyspace.store.files.folder import CHECKPOINT_FILE, DISK_FULL
from django_keyspace.store.records.record import META_KEY

if TYPE_CHECKING:
    from django_keyspace.store.environment.environment import Environment

logger = logging.getLogger("django_keyspace.store")

STAMP_KEY: Final = b"\0checkpoint"
STAMP: Final = struct.Struct("<QQQQ")
"""Id of the commit that wrote it, and the bytes written up to there; then the same two for the checkpoint."""
BUDGET_BYTES_MAX: Final = 32 * 2**20
"""At most this many bytes are written between two checkpoints. The file needs that much more room."""
_BUDGET_BYTES_MIN: Final = 2**20
_BACKLOG_S: Final = 0.5
"""Replies wait for checkpoints, so a single node paces its writers once a sync would take this long."""
_CAPTURES_MAX: Final = 1000
_OVERDUE_S: Final = 2.0
_READER_CHECK_S: Final = 0.02
_FILE_BYTES: Final = 4096
"""The room that is set aside for the checkpoint's file. btrfs overwrites only whole blocks in place."""


class PendingCommit(Protocol):
    """What :meth:`Checkpoints.cover` needs of a write transaction. ``WriteContext`` explains the members."""

    txn: Any
    needs_checkpoint: bool

    def dirtied_bytes(self) -> int:
        """Estimate the size of the pages that the commit writes."""


class _Snapshot(NamedTuple):
    """A commit that is to become the checkpoint.

    Attributes:
        written_bytes: the stamp's total of bytes written up to it.
        previous: a checkpoint that the file held before this commit was chosen.
    """

    checkpoint: Checkpoint
    written_bytes: int
    previous: Checkpoint | None


@contextlib.contextmanager
def ending_if_refused(txn: lmdb.Transaction) -> Iterator[None]:
    """Commit a write transaction that has written nothing, if the block raises StorageError.

    An abort would cancel the copies in progress, and a failing disk is when a backup matters most.
    """
    try:
        yield
    except StorageError:
        txn.commit()
        raise


class Checkpoints:
    """The checkpoints of one environment.

    All methods that change something need the writer lock, except :meth:`take`, :meth:`prepare` and :meth:`protect_commits`.
    A write transaction that finds ``META_CLEAN`` calls :meth:`pin` first, and :meth:`cover` just before its commit.

    ``_own_checkpoint`` is the last checkpoint that this process took, as ``(commit id, total of bytes written up to it)``.
    ``_pinned`` passes ``(total of bytes written, checkpoint's id, total at the checkpoint)`` from :meth:`pin` to :meth:`cover`.

    Attributes:
        is_urgent: the last covered commit must not return before :meth:`catch_up`.
        is_due: the last covered commit has used half of the budget or of the allowed backlog, so a background thread
            should call :meth:`take`.
        is_spent: the budget is used up, or a write was refused, so the next one may have to wait for a checkpoint.
    """

    def __init__(self, environment: Environment) -> None:
        self._environment = environment
        self._folder = environment.folder
        self._path = self._folder.file(CHECKPOINT_FILE)
        self._durability = environment.options.durability
        self._is_single_node = environment.options.is_single_node
        self._last_protected_commit = 0  # id of the last commit that protect_commits() has vouched for
        self._limit_bytes = 0  # how much data the store may hold
        self._budget_bytes = BUDGET_BYTES_MAX
        self._backlog_bytes = _BUDGET_BYTES_MIN  # what the disk syncs in _BACKLOG_S; little, until it is measured
        self._own_checkpoint = (0, 0)
        self._last_covered_commit = (0, 0)  # the same two numbers for this process's last covered commit
        self._last_synced: _Snapshot | None = None  # threads that have waited for its sync share it
        self._last_saved: Checkpoint | None = None
        self._next_reader_check_s = 0.0
        self._pinned: tuple[int, int, int] | None = None
        self._has_started = False  # a stamp from before this process opened the store proves nothing
        self._last_seen_checkpoint: Checkpoint | None = None
        self.is_urgent = self.is_due = self.is_spent = False

    def pin(self, txn: lmdb.Transaction, txn_id: int, limit_bytes: int) -> None:
        """Keep a write transaction that has written nothing yet from reusing pages of the checkpoint.

        ``ReaderTable.unpin`` must follow. If a pin is not possible, the checkpoint moves to the last commit, whose pages LMDB
        does not reuse in any case. That cannot wait for the commit: a large transaction writes pages early, and LMDB remembers
        the oldest reader even after an abort, so it would ignore a later pin on the old checkpoint.

        Arguments:
            limit_bytes: how much data the store may hold.
        Raises:
            StorageError: the state file cannot be written, or the checkpoint cannot be moved.
                The transaction has ended.
        """
        self._limit_bytes = limit_bytes
        self._pinned = self._try_to_pin(txn, txn_id) if self._has_started else None
        if self._pinned is None:
            with ending_if_refused(txn):
                self._move_checkpoint_instead_of_pin()

    def _move_checkpoint_instead_of_pin(self) -> None:
        """Protect a transaction that has no pin by moving the checkpoint, if there is one, to the last commit.

        LMDB does not reuse that commit's pages in this transaction. ``_pinned`` then gets the numbers that :meth:`cover` needs
        for the stamp. If the disk fails, the write is refused. If checkpoints are not possible, the last one is withdrawn.
        """
        if not self._is_covered():
            # There is no checkpoint to move, and cover() takes the first one. If the disk is likely to fail that, try now:
            # a refusal in cover() would have to abort the transaction, which cancels backups.
            if self._durability == "interval" and self._folder.are_syncs_failing():
                self._start_covering()
            return
        if self._has_started and self.is_current():
            # The checkpoint is there already, but some process may have failed to sync the state file that says so. On the
            # disk, the store would then still count as clean.
            self._folder.sync_state()
        elif not self._start_covering():
            self._folder.mark_dirty()  # withdraws the checkpoint
            return
        self._pinned = self._stamp_at_own_checkpoint()

    def _stamp_at_own_checkpoint(self) -> tuple[int, int, int]:
        """Return the same numbers as :meth:`_try_to_pin`, for a transaction that directly follows this process's checkpoint."""
        checkpoint_id, checkpoint_bytes = self._own_checkpoint
        written_bytes = checkpoint_bytes
        return written_bytes, checkpoint_id, checkpoint_bytes

    def _try_to_pin(self, txn: lmdb.Transaction, txn_id: int) -> tuple[int, int, int] | None:
        """Pin the checkpoint that the stamp names, for the write transaction ``txn_id``.

        Returns the total of bytes written, the checkpoint's id, and the total at the checkpoint. Returns None if the previous
        commit did not write the stamp, if the budget is spent, or if the reader table has no slot for a pin.
        """
        stamp = txn.get(STAMP_KEY)
        if stamp is None:
            return None
        stamp_txn_id, written_bytes, checkpoint_id, checkpoint_bytes = STAMP.unpack(stamp)
        if self._own_checkpoint[0] > checkpoint_id:
            # This process has taken a later checkpoint than the one in the stamp.
            checkpoint_id, checkpoint_bytes = self._own_checkpoint
        if stamp_txn_id + 1 != txn_id or written_bytes - checkpoint_bytes >= self._budget_bytes:
            return None
        readers = self._environment.readers
        if not readers.pin(checkpoint_id):
            # This process has no slot in the reader table yet, or has lost it when the map was resized.
            readers.reserve_slot(self._environment.lmdb)
            if not readers.pin(checkpoint_id):
                return None
        return written_bytes, checkpoint_id, checkpoint_bytes

    def cover(self, context: PendingCommit, txn_id: int) -> bool:
        """Write the stamp, which makes a transaction safe to commit without marking the state file dirty.

        :meth:`pin` has run for this transaction. If no checkpoint covers the store yet, the state before the transaction
        becomes the first one. This also sets :attr:`is_urgent`, :attr:`is_due` and :attr:`is_spent` for the caller.

        Returns:
            False if checkpoints are not possible or not wanted, so that the caller must mark the state file dirty.
        """
        pinned = self._pinned
        if pinned is None:
            if self._durability == "commit":
                # Such a commit syncs itself, and there is no checkpoint to protect.
                return True
            if not self._start_covering():
                return False
            pinned = self._stamp_at_own_checkpoint()
        written_bytes, checkpoint_id, checkpoint_bytes = pinned
        commit_bytes = context.dirtied_bytes()
        self.is_urgent = context.needs_checkpoint or self._durability == "commit"
        if self.is_urgent:
            commit_bytes += BUDGET_BYTES_MAX  # if this process is killed first, the next writer takes the checkpoint
        # The budget changes only here, so that is_spent tells what the next pin() will do.
        budget_bytes = self._limit_bytes >> 4  # a sixteenth
        self._budget_bytes = min(max(budget_bytes, _BUDGET_BYTES_MIN), BUDGET_BYTES_MAX)
        allowed_bytes = min(self._budget_bytes, self._backlog_bytes) if self._is_single_node else self._budget_bytes
        # Only the commit that crosses the middle asks for a checkpoint.
        self.is_due = 0 < checkpoint_bytes + allowed_bytes // 2 - written_bytes <= commit_bytes
        self._last_covered_commit = (txn_id, written_bytes + commit_bytes)
        self.is_spent = written_bytes + commit_bytes - checkpoint_bytes >= self._budget_bytes
        context.txn.put(STAMP_KEY, STAMP.pack(txn_id, written_bytes + commit_bytes, checkpoint_id, checkpoint_bytes))
        return True

    def is_ahead_of_disk(self) -> bool:
        """Return whether the commits since this process's last checkpoint need more than :data:`_BACKLOG_S` to sync."""
        commit_id, written_bytes = self._last_covered_commit
        checkpoint_id, checkpoint_bytes = self._own_checkpoint
        return commit_id > checkpoint_id and written_bytes - checkpoint_bytes >= self._backlog_bytes

    def is_possible(self) -> bool:
        """Return whether this process could cover its writes now."""
        return self._durability != "none" and not self._environment.readers.has_earlier_releases()

    def _is_covered(self) -> bool:
        """Return whether the state file says that a checkpoint covers the store."""
        return os.access(self._path, os.F_OK) and self._folder.refresh().clean is None

    def _start_covering(self) -> bool:
        """Take a checkpoint, and record in the state file that it covers the store. Return False if there can be none."""
        if not (self._folder.refresh().keeps_records and self.is_possible() and self._try_to_take()):
            return False
        self._folder.mark_covered()
        self._has_started = True
        return True

    def catch_up(self) -> bool:
        """Move the checkpoint, if there is one, to the last commit, or else withdraw it. The next commit then needs no pin.

        Returns:
            True if the checkpoint has moved.
        Raises:
            StorageError: as in :meth:`pin`.
        """
        self.is_urgent = self.is_due = False
        previous_checkpoint = self._own_checkpoint
        is_behind = self._is_covered() and not self.is_current()
        if is_behind and not self._try_to_take():
            self._folder.mark_dirty()  # withdraws the checkpoint
        return self._own_checkpoint != previous_checkpoint

    def _try_to_take(self) -> bool:
        """Take a checkpoint, and first repair a failed sync if there was one. Return False if the data file was replaced.

        Raises StorageError, which refuses the write, if the disk fails twice.
        """
        was_synced = self._folder.state.clean and not self._folder.has_failed_sync()
        with self._environment.sync_turn():
            # The first attempt may be the one that discovers a failed sync, which only the second can then repair.
            with contextlib.suppress(lmdb.Error, StorageError):
                return self._repair_and_take()
            if was_synced and self._folder.has_failed_sync() and self._take_without_sync():
                return True
            try:
                return self._repair_and_take()
            except NoSpace:
                raise
            except (lmdb.Error, StorageError) as error:
                self.is_spent = True  # keeps the next attempt off a node's event loop
                cause = explain(error, self._folder.path) if isinstance(error, lmdb.Error) else error
                raise StorageError(
                    f"The store {self._folder.path} takes no writes until its disk syncs again, so that a power cut cannot "
                    f"lose those that it has acknowledged. {cause}"
                ) from error

    def _take_without_sync(self) -> bool:
        """Make the last commit the checkpoint after a failed sync, of a store that was clean and so had nothing to sync."""
        with ignore_os_errors(), contextlib.suppress(lmdb.Error):
            if (snapshot := self._capture()) is not None:
                self._save(snapshot)
                return True
        return False

    def _repair_and_take(self) -> bool:
        self._folder.repair_failed_sync()
        self._create_file()
        is_taken = self.take()
        if not is_taken and self._folder.has_failed_sync():
            raise StorageError("The sync of another writer has failed. Check the disk.")
        return is_taken

    def _create_file(self) -> None:
        """Create the checkpoint's file if it is missing, with room to overwrite it on a full disk. Raises StorageError."""
        if os.access(self._path, os.F_OK):
            return
        with ignore_os_errors():
            return create_with_room(self._path, _FILE_BYTES)
        self._folder.release_reserved_blocks()
        try:
            create_with_room(self._path, _FILE_BYTES)
        except OSError as error:
            raise self._unwritable_file(error) from error

    def _unwritable_file(self, error: OSError) -> StorageError:
        """Return the error for a failure of the checkpoint's file. Raises an interrupt again."""
        reraise_interrupt(error)
        self._folder.has_failed_save = True
        error_class = NoSpace if error.errno in DISK_FULL else StorageError
        return error_class(f"{self._path} cannot be written: {error.strerror}. {advice(error.errno)}")

    def prepare(self) -> None:
        """Do ahead of time what a single node's next write to a clean store would need. A failure is left to that write."""
        with contextlib.suppress(lmdb.Error, StorageError), self._environment.sync_turn():
            self._create_file()  # the disk may be full when the first checkpoint is due
            state = self._folder.refresh()
            if state.clean and state.keeps_records:
                self.take()

    def protect_commits(self, on_data_synced: Callable[[], object] | None = None) -> bool:
        """Make sure that a power cut cannot undo the commits so far. Other threads may write meanwhile.

        A durable write returns only after this. For the argument, see :meth:`take`.

        Returns:
            False if that takes the writer lock: after a failed sync, or while no checkpoint covers the store.
        Raises:
            lmdb.Error, StorageError: the disk has failed.
        """
        last_commit = self._last_commit()
        if last_commit == self._last_protected_commit:
            return True
        # Fast path: this process has covered the last commit, so it knows the state without reading the file.
        if self._own_checkpoint[0] < last_commit == self._last_covered_commit[0]:
            return self.take(on_data_synced)
        state = self._folder.refresh()
        if not state.keeps_records:
            return True  # a power cut empties a pure cache, so a sync would save nothing
        is_uncovered = state.clean is False  # None means that a checkpoint covers the store
        if is_uncovered or self._folder.has_failed_sync():
            return False
        if state.clean:
            self._folder.sync_state()  # the data is synced, but the thread that says so may not have finished
        elif self._own_checkpoint[0] < last_commit and not self.take(on_data_synced):
            return False
        self._last_protected_commit = last_commit
        return True

    def take(self, on_data_synced: Callable[[], object] | None = None) -> bool:
        """Sync the store and make its last commit the checkpoint. Other threads and processes may write meanwhile.

        Arguments:
            on_data_synced: called between the two syncs, when another thread may begin the next checkpoint.
        Returns:
            False if the checkpoint stays where it was, as after a failed sync.
        Raises:
            lmdb.Error, StorageError: the disk has failed.
        """
        if self._is_single_node and self.is_current() and not self.is_behind():
            return True  # another thread has done it, or prepare() has
        _, earlier_bytes = self._own_checkpoint
        if self._last_synced is not None:  # another thread may still be saving it
            earlier_bytes = max(earlier_bytes, self._last_synced.written_bytes)
        try:
            began_s = steady_s()
            snapshot = self._sync_last_commit()
            sync_s = steady_s() - began_s
            if snapshot is None:
                return False
            if on_data_synced is not None:
                on_data_synced()
            began_s = steady_s()
            self._save(snapshot)
            latency_s = steady_s() - began_s  # that was a sync of one block
        except OSError as error:
            raise self._unwritable_file(error) from error
        self._record_sync_speed(snapshot.written_bytes - earlier_bytes, sync_s - latency_s)
        if began_s >= self._next_reader_check_s:
            self._next_reader_check_s = began_s + _READER_CHECK_S
            self._environment.lmdb.reader_check()  # a killed writer leaves its pin behind
        return True

    def _sync_last_commit(self) -> _Snapshot | None:
        """Return the last commit, or a later one, once it is synced. Threads that wait for their turn share a sync.

        Returns None if other commits interfered, if a failed sync makes this one unreliable, or if the data file was replaced.
        """
        environment = self._environment
        last_commit = self._last_commit()
        synced_before = self._last_synced
        with environment.sync_turn():
            snapshot = self._last_synced
            if snapshot and snapshot is not synced_before and snapshot.checkpoint.transaction >= last_commit:
                return snapshot
            snapshot = self._capture()
            environment.sync()
            if snapshot is None or self._folder.has_failed_sync() or self._folder.identity() != environment.identity:
                return None
            self._last_synced = snapshot
            return snapshot

    def _save(self, snapshot: _Snapshot) -> None:
        save_checkpoint(self._path, snapshot.checkpoint, snapshot.previous)
        self._last_saved = snapshot.checkpoint
        # Another thread may have taken a later checkpoint meanwhile.
        self._own_checkpoint = max(self._own_checkpoint, (snapshot.checkpoint.transaction, snapshot.written_bytes))

    def _record_sync_speed(self, synced_bytes: int, transfer_s: float) -> None:
        """Estimate from one checkpoint what the disk syncs in :data:`_BACKLOG_S`.

        Arguments:
            transfer_s: how much longer the sync took than that of one block. A smaller backlog would not save the rest.
        """
        if synced_bytes <= 0:
            return
        measured_bytes = int(synced_bytes / transfer_s * _BACKLOG_S) if transfer_s > 0 else BUDGET_BYTES_MAX
        # The estimate at most doubles, because one sync can look too fast: its pages may have been adjacent, and cover()
        # counts an urgent commit as larger than it is.
        backlog_bytes = min(measured_bytes, 2 * self._backlog_bytes, BUDGET_BYTES_MAX)
        self._backlog_bytes = max(backlog_bytes, _BUDGET_BYTES_MIN)

    def _capture(self) -> _Snapshot | None:
        """Return the last commit. Its roots are read from LMDB's meta page while others may write.

        Returns None if their commits kept interfering, or have outgrown this process's map. Its next transaction then
        enlarges the map.
        """
        # Fast path: once this process has saved one, the file cannot be that of an earlier data file any more.
        previous = self._last_saved or read_checkpoint(self._path)
        for _ in range(_CAPTURES_MAX):
            txn = None
            # A signal handler can raise at any line, so the cleanup is repeated in "except".
            try:
                txn = self._environment.begin_checked()
                commit_id = txn.id()
                roots = self._environment.read_roots(commit_id)
                # The two meta pages alternate. If another commit has come, the one after it may be overwriting this page.
                is_whole = self._last_commit() == commit_id
                stamp = txn.get(STAMP_KEY)
                checkpoint = Checkpoint(commit_id, roots, txn.get(META_KEY))
                txn.abort()
            except BaseException as error:
                if txn is not None:
                    txn.abort()
                if isinstance(error, lmdb.MapResizedError):
                    return None
                if not isinstance(error, lmdb.BadTxnError):
                    raise
                continue
            if is_whole:
                return _Snapshot(checkpoint, STAMP.unpack(stamp)[1] if stamp else 0, previous)
        return None

    def _last_commit(self) -> int:
        return int(self._environment.lmdb.info()["last_txnid"])

    def is_current(self) -> bool:
        """Return whether this process has taken a checkpoint of the last commit.

        Another process's checkpoint may not be synced yet.
        """
        return self._own_checkpoint[0] == self._last_commit()

    def is_behind(self) -> bool:
        """Return whether there are commits after the saved checkpoint."""
        saved = self._read_saved_checkpoint()
        return saved is None or saved.transaction != self._last_commit()

    def is_abandoned(self) -> bool:
        """Return whether the checkpoint is behind and has not moved since the last call, as when a writer was killed."""
        seen, self._last_seen_checkpoint = self._last_seen_checkpoint, self._read_saved_checkpoint()
        return seen == self._last_seen_checkpoint and self.is_behind()

    def is_overdue(self) -> bool:
        """Like :meth:`is_abandoned`, but by the checkpoint's age, for a process that has just opened the store."""
        with contextlib.suppress(FileNotFoundError):
            if abs(wall_ms() / 1000 - os.stat(self._path).st_mtime) < _OVERDUE_S:
                return False
        return self.is_behind()

    def _read_saved_checkpoint(self) -> Checkpoint | None:
        try:
            return read_checkpoint(self._path)
        except OSError as error:
            reraise_interrupt(error)
            return None
