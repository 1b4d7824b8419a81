"""Background upkeep of a store: syncs, deletes expired records, clears dead readers.

It starts with the first write of a process and sleeps while there is nothing to do. Each writing process runs its own
thread. Duplicate work is cheap to avoid: the sweep first checks in a read transaction whether anything is due.

In a store with checkpoints, it also runs in processes that only read. There it takes the checkpoints that killed writers have
missed, and continues a recovery.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from time import monotonic
from typing import TYPE_CHECKING, Any, Final

from django_keyspace.exceptions import KeyspaceError
from django_keyspace.store.concurrency.background_thread import BackgroundThread
from django_keyspace.store.concurrency.long_readers import ReaderWatch
from django_keyspace.store.stats.fill_history import History
from django_keyspace.store.tables import leftovers
from django_keyspace.store.tables.pages import LostPages

if TYPE_CHECKING:
    from django_keyspace.operations import Call
    from django_keyspace.store.environment.environment import Environment
    from django_keyspace.store.stores.replicated import ReplicatedStore
    from django_keyspace.store.stores.standalone import Store
    from django_keyspace.store.stores.writable import WritableStore

logger = logging.getLogger("django_keyspace.store")

TICK_S: Final = 1.0
SWEEP_RECORDS: Final = 500
_SESSION_STEPS_PER_TICK_MAX: Final = 20
_READER_CHECK_S: Final = 60.0
_READER_CHECK_TICKS: Final = 5
_IDLE_TICKS_UNTIL_CLEAN: Final = 3
_IDLE_TICKS_UNTIL_CLEAN_IF_SAFE: Final = 600
"""For a store that loses nothing in a power cut. Leaving the clean state costs a write four more syncs, and a quiet site
would pay them each time. All that it saves is the ids which a recovery skips."""
_CLEAN_CHECK_TICKS: Final = 5
"""Not at each tick, because a process with another setting may still be writing, and would wait for each sync."""
_SESSIONS_CHECK_S: Final = 30.0
_TOUCH_S: Final = 3600.0
_PAUSE_S_MIN: Final = 0.003
"""Longer than a waiting writer's sleep, so that the writer gets the lock between two steps."""
SESSIONS_AT_A_TIME: Final = 500
_UNSWEPT_TICKS_MAX: Final = 2
"""Each process that has written sweeps at each tick. If a due sweep stands still for so long, there is no such process."""

_is_locking_upkeep_paused = False


def pause_locking_upkeep(is_paused: bool) -> None:
    """Leave the routine upkeep that takes a folder's writer lock to other processes, or resume it. Syncs go on.

    This is for a process whose main thread may hold the GIL for long. The upkeep's thread would then hold the lock as long.
    Expired records are still deleted in a store that no other process tends, since they would fill it.
    """
    global _is_locking_upkeep_paused
    _is_locking_upkeep_paused = is_paused


class BaseMaintenance(BackgroundThread):
    """The upkeep that every writable store needs: watches readers, touches the files, and records the fill.

    Arguments:
        store: the store to maintain.

    Attributes:
        is_running: whether the thread is running; every write checks this.
        readers: the watcher of long-lived read transactions.
    """

    def __init__(self, store: WritableStore) -> None:
        super().__init__("keyspace-maintenance")
        self._store = store
        self._ticks = 0
        self._is_behind = False  # whether the next round starts without a pause
        self.readers = ReaderWatch(store.path)
        self._history = History(store)
        self._next_reader_check = monotonic() + _READER_CHECK_S
        self._next_touch = monotonic()

    def work(self) -> None:
        """Do the upkeep once a second."""
        while not self.is_stopping:
            self.sleep(0 if self._is_behind else TICK_S)
            if self.is_stopping or not self._store.is_open:  # a tick would open the store again
                return
            self._is_behind = False
            try:
                self._run_round()
            except KeyspaceError as error:
                logger.warning("Upkeep of %s: %s", self._store.path, error)
            except Exception:
                logger.exception("Upkeep of %s failed.", self._store.path)
            if not self._store.is_open:
                return  # the next write starts the thread again

    def _run_round(self) -> None:
        self.tick()

    def is_needed(self) -> bool:
        """Return True if the store was opened again while the thread was ending."""
        return not self.is_stopping and self._store.is_open

    def tick(self) -> None:
        """Do one second's upkeep."""
        store = self._store
        if monotonic() >= self._next_touch:
            self._next_touch = monotonic() + _TOUCH_S
            store.folder.touch()
        if monotonic() >= self._next_reader_check:
            self._next_reader_check = monotonic() + _READER_CHECK_S
            store.check_readers()
        self._ticks += 1
        if self._ticks % _READER_CHECK_TICKS == 0:
            self.readers.check(*store.reader_table(), monotonic(), is_copying=bool(store.handle.copies))
        self._history.note_if_due()


class ReplicatedMaintenance(BaseMaintenance):
    """The upkeep of a member's store. It changes no records, because only the log may."""

    _store: ReplicatedStore

    def tick(self) -> None:
        """Do one second's upkeep."""
        self._store.save_hit_counts()
        self._store.write_back()
        super().tick()


class Maintenance(BaseMaintenance):
    """The upkeep of a store that orders its own writes: also syncs, sweeps, frees leftovers, and continues a recovery."""

    _store: Store

    def __init__(self, store: Store) -> None:
        super().__init__(store)
        self._seen_commits = self._seen_revision = 0
        self._is_clean = True
        self._recovery_progress: bytes | None = None
        self._has_sync_failed = self._must_write_anew = False
        self._idle_ticks = self._unswept_ticks = 0
        self._seen_sweep_progress: object = None
        self._lost_pages = LostPages()
        self._next_sessions_check = monotonic() + _SESSIONS_CHECK_S

    def _run_round(self) -> None:
        # A node that was restarted on a failing disk has no commits, but must notice when the disk works again.
        if self._store.counters.commits or (self._store.options.is_single_node and self._store.are_syncs_failing()):
            self.tick()
        elif not self._store.reopen_if_replaced():
            self._store.take_checkpoint(only_abandoned=True)
        if _is_locking_upkeep_paused:
            return
        self._continue_recovery()
        if self._store.counters.commits and not self._is_behind:
            self._free_leftovers()

    def _free_leftovers(self) -> None:
        """Free what deletions have left until the next tick, unless another process takes over."""
        store = self._store
        ends_s = monotonic() + TICK_S
        if not self.is_stopping:
            store.free_leftovers(lambda pause_s: self._give_way(pause_s, ends_s, store.leftovers_progress))

    def _give_way(self, pause_s: float, ends_s: float, read_progress: Callable[[], object]) -> bool:
        """Pause between two steps of a job, so that other writers get the lock. Return whether to take the next step.

        If the job has to stop for a tick or a checkpoint, this sets ``_is_behind``, so that the next round begins at once.

        Arguments:
            pause_s: how long to pause.
            ends_s: when the next tick is due.
            read_progress: returns a value that changes with each step of any process, or None once the job is done.
        """
        progress = read_progress()
        if progress is None:
            return False
        is_checkpoint_due = self.sleep(min(pause_s, TICK_S))
        # Only one process continues, or their steps together would leave other writers no pause.
        if self.is_stopping or self._leaves_sweep_to_others() or progress != read_progress():
            return False
        self._is_behind = is_checkpoint_due or monotonic() >= ends_s
        return not self._is_behind

    def _continue_recovery(self) -> None:
        """Delete the records that a power cut has dropped, slice by slice, until the next tick.

        It stops if there are none, or if another process has made progress since this thread's last look.
        """
        store = self._store
        ends_s = monotonic() + TICK_S
        while not self.is_stopping and (began_s := monotonic()) < ends_s:
            previous_progress, self._recovery_progress = self._recovery_progress, store.recovery_progress()
            if self._recovery_progress is None or previous_progress not in (None, self._recovery_progress):
                return
            # Before the first slice. After a reboot, none of the file is in memory.
            if previous_progress is None:
                store.read_ahead()
            self._recovery_progress = store.recover_slice()
            # Pause for at least half as long as the slice took. Other writers can take the lock meanwhile.
            if self.sleep(max((monotonic() - began_s) / 2, _PAUSE_S_MIN)):
                break  # a checkpoint is due, which the tick takes without the writer lock
        # Records may remain, so the next round starts without a pause.
        self._is_behind = True

    def tick(self) -> None:
        """Do one second's upkeep."""
        store = self._store
        if store.reopen_if_replaced():
            return
        store.count_if_watched()  # otherwise a process that only writes would never check the folder
        store.fit_to_disk()
        self._keep_durable()
        if _is_locking_upkeep_paused:
            self._count_unswept_ticks()
        if not self._leaves_sweep_to_others():
            self._delete_expired()
        if _is_locking_upkeep_paused:  # only now, so that its own steps do not pass for those of another process
            self._seen_sweep_progress = store.sweep_progress()
        super().tick()

    def _count_unswept_ticks(self) -> None:
        progress = self._store.sweep_progress()
        stands_still = progress is not None and progress == self._seen_sweep_progress
        self._unswept_ticks = self._unswept_ticks + 1 if stands_still else 0

    def _leaves_sweep_to_others(self) -> bool:
        return _is_locking_upkeep_paused and self._unswept_ticks < _UNSWEPT_TICKS_MAX

    def _delete_expired(self) -> None:
        self._sweep()
        self._free_lost_pages()
        if monotonic() >= self._next_sessions_check:
            self._next_sessions_check = monotonic() + _SESSIONS_CHECK_S
            self.expire_sessions()

    def _keep_durable(self) -> None:
        """Sync if that protects something, and mark the store clean once no process is writing to it.

        After a failed sync, the system may drop the pages that it could not write. The next tick therefore writes them again.
        """
        store = self._store
        store.folder.sync_note()
        if self._must_write_anew:
            self._must_write_anew = False
            store.write_anew()
        if store.options.is_single_node:
            self._keep_checkpoint()
            return
        if store.folder.has_failed_sync() and store.folder.refresh().clean is None:
            store.mark_clean()  # which rewrites the data, so that the checkpoint can move again
            self._has_sync_failed = False
        try:
            if store.options.durability == "commit":
                self._clean_after_others()
            elif store.options.durability == "interval":
                self._sync_at_interval()
        except KeyspaceError:
            if store.folder.has_failed_sync():
                self._has_sync_failed = self._must_write_anew = True
            raise

    def _keep_checkpoint(self) -> None:
        """Like :meth:`_sync_at_interval`, but repair a failed sync for good, since a node is not restarted for that."""
        if self._store.are_syncs_failing():
            self._store.mark_clean()  # which tries a commit, and rewrites the data after a failed sync
        self._sync_at_interval()

    def _sync_at_interval(self) -> None:
        """With ``interval``, sync this process's writes, and mark the store clean once it has fallen idle.

        A store is idle when no process has written for some ticks. A clean store keeps all of its records through a power cut.
        """
        store = self._store
        commits = store.counters.commits
        revision = store.last_revision()
        has_written = commits != self._seen_commits
        self._seen_commits = commits
        self._idle_ticks = self._idle_ticks + 1 if revision == self._seen_revision else 0
        self._seen_revision = revision
        # _is_clean means that this method has marked the store clean, and this process has not written since.
        self._is_clean &= not has_written
        # After a failed sync the store counts as unclean until this process shuts down cleanly.
        has_fallen_idle = not self._is_clean and not self._has_sync_failed and self._is_idle_long_enough()
        has_fallen_idle &= not _is_locking_upkeep_paused
        # A busy store is synced only for its non-evictable records. A power cut empties a busy cache in any case.
        if has_fallen_idle or (has_written and store.folder.holds_kept_records()):
            store.sync()
        # On every tick, take any checkpoint that a killed writer has missed, or resume withdrawn checkpoints.
        store.repair_checkpoint()
        # Another process may have written during the sync.
        if has_fallen_idle and store.last_revision() == revision:
            self._is_clean = True
            store.mark_clean()
            # If the store keeps a checkpoint, take it while idle, which saves the next write two syncs.
            store.prepare_checkpoint()

    def _is_idle_long_enough(self) -> bool:
        """Return whether no process has written for so long that the store is to be marked clean."""
        if self._idle_ticks < _IDLE_TICKS_UNTIL_CLEAN:
            return False
        return self._idle_ticks >= _IDLE_TICKS_UNTIL_CLEAN_IF_SAFE or not self._store.survives_power_cut()

    def _clean_after_others(self) -> None:
        """With ``commit``, mark the store clean if a process with another setting has left it unclean.

        This does not wait until the store is idle, because its own writes never make it unclean again.
        """
        store = self._store
        if self._ticks % _CLEAN_CHECK_TICKS or store.folder.refresh().clean or store.folder.has_failed_sync():
            return
        store.sync()  # first without the writer lock, because the backlog may be large
        store.mark_clean()

    def expire_sessions(self) -> None:
        """Delete expired client sessions, in transactions of bounded size."""
        for _ in range(_SESSION_STEPS_PER_TICK_MAX):
            expired_sessions = self._store.due_sessions(SESSIONS_AT_A_TIME)
            if self.is_stopping or not expired_sessions or not self._store.write("expire_sessions", expired_sessions):
                return

    def _free_lost_pages(self) -> None:
        """Free the pages of collections whose records a process of an earlier release has deleted."""

        def find(txn: Any, environment: Environment) -> list[Call]:
            if leftovers.exist(txn, environment):
                return []  # the search would find them too, and free whole values at once
            return self._lost_pages.find(txn, environment)

        for call in self._store.read_if_open("look for lost pages", find) or []:
            if not self.is_stopping:
                self._store.write(*call)

    def _sweep(self) -> None:
        """Delete expired records until the next tick, unless another process takes over."""
        store = self._store
        ends_s = monotonic() + TICK_S
        may_continue = not self.is_stopping and store.sweep_progress() is not None
        while may_continue:
            has_more, held_s = store.sweep_step(SWEEP_RECORDS)
            pause_s = max(held_s, _PAUSE_S_MIN)  # the sweep takes at most half of the lock's time
            may_continue = has_more and self._give_way(pause_s, ends_s, store.sweep_progress)
