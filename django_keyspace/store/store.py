"""A store in one process: reading, snapshots, upkeep. ``writing.py`` has the writing half.

:meth:`Store.read` runs a reading operation in a short read transaction of the calling thread.

No user code and no decoding of values runs inside a transaction, and none is handed out: a page of a listing is a list.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from threading import get_ident
from time import time_ns
from typing import Any, Final

import lmdb

from django_keyspace.exceptions import KeyspaceError, StorageError
from django_keyspace.operations import Call
from django_keyspace.process_id import process_id
from django_keyspace.store import clock, deduplication, expiry
from django_keyspace.store.backup import StoreCopy
from django_keyspace.store.call_counts import reads_for
from django_keyspace.store.environment import META_CLEAN, META_RETIRED, Environment
from django_keyspace.store.lifecycle import ATTEMPTS_MAX
from django_keyspace.store.maintenance import Maintenance
from django_keyspace.store.transaction_gate import TransactionGate
from django_keyspace.store.write_transaction import WriteContext
from django_keyspace.store.writer_thread import Done, WriterThread
from django_keyspace.store.writing import WritableStore

logger = logging.getLogger("django_keyspace.store")

LOOK_INTERVAL_MS: Final = 2000
_FORK_WAIT_S: Final = 0.1


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A state of the store that does not change while others write.

    No user's code may run where it could hold one up: the map cannot grow and the process cannot be forked while a
    transaction lives. Whoever has one for longer than a moment must look at :meth:`is_wanted_back`, and let go of it.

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
        """Return whether somebody waits for this transaction to end."""
        return self.gate.is_shut


class Store(WritableStore):
    """A store in this process. Get one from ``registry.open_store``, which makes one per folder.

    Arguments:
        path: the folder, absolute.
        options: how to open it.

    Nothing is opened until the first operation.
    """

    def _reset(self) -> None:
        super()._reset()
        self._writer = WriterThread(self)
        self._maintenance = Maintenance(self)
        self._look_at_ms = 0  # until then, reads take the wall clock for the log clock; 0 while the two differ
        self._look_at_boot_ms = 0  # when a read next looks whether the data file is still the one that lies there

    # ------------------------------------------------------------------------------------------------ reading

    def read(self, name: str, *arguments: Any) -> Any:
        """Do one reading operation.

        Arguments:
            name: a name of ``queries.READS``.
            *arguments: its arguments, already checked.
        Returns:
            The operation's result.
        Raises:
            StorageError: the store cannot be opened or read.
        """
        # The hot path: a flag, a process id, one transaction. Every call here was measured.
        now_ms = time_ns() // 1_000_000
        if not self._floor_ms <= now_ms < self._look_at_ms:
            now_ms = self._look()
        ident = get_ident()
        active = self._active
        if ident in active:  # a call in the middle of another one of this thread, which stays announced
            return self._read_slowly(name, arguments)
        txn = None
        # What begins in the block ends in it, and once more after an exception: that may come between any two steps.
        try:
            active[ident] = name
            if self.gate.is_shut or self._pid != process_id():
                active.pop(ident, None)
                return self._read_slowly(name, arguments)
            txn = self._begin()
            result = self._reads[name](txn, self._environment, now_ms, *arguments)
            txn.abort()
            active.pop(ident, None)
            return result
        except BaseException as error:
            if txn is not None:
                txn.abort()
            active.pop(ident, None)
            if not isinstance(error, lmdb.Error):
                raise
            self._recover(error)
        return self._read_slowly(name, arguments)

    def _read_slowly(self, name: str, arguments: Sequence[Any]) -> Any:
        """Read when the store is not open yet, the gate was shut, or the first attempt failed."""
        return self.look(name, lambda txn, environment: self._reads[name](txn, environment, self._now(txn), *arguments))

    def _look(self) -> int:
        """Look whether the data file is still the one that lies there, and return the time by which records expire.

        Reads come here every two seconds. While the wall clock differs from the log clock, each of them does.
        """
        if self._environment is None or self._pid != process_id():
            return 0  # the read will find that out
        log_ms, boot_ms, now_ms = clock.log_time(*self._seen_clock)
        if boot_ms >= self._look_at_boot_ms:
            # Half the interval: the wall clock, by which reads come here, may have run a little faster.
            self._look_at_boot_ms = boot_ms + LOOK_INTERVAL_MS // 2
            environment = self._environment
            if not self.reopen_if_replaced() and environment is not None:
                environment.usage.look()
            self.count_if_watched()
        if now_ms != log_ms:
            self._look_at_ms = 0
            return now_ms
        if log_ms < self._floor_ms:
            log_ms = self._floor_ms  # another thread has just written
        self._seen_clock = log_ms, boot_ms
        self._floor_ms = log_ms
        self._look_at_ms = log_ms + LOOK_INTERVAL_MS if 0 <= clock.wall_ms() - log_ms < LOOK_INTERVAL_MS else 0
        return log_ms

    def count_if_watched(self) -> None:
        """Count the calls of this process while an operator watches the folder, and only then."""
        self._reads = reads_for(self.path, self._reads)

    def _now(self, txn: Any) -> int:
        """The time by which a reading transaction hides what has expired."""
        return self._log_now(txn)

    def _log_now(self, txn: Any) -> int:
        """The log clock as the store has it, or the time that a test has frozen."""
        environment = self._environment
        if environment is None:
            return clock.wall_ms()
        meta = environment.read_meta(txn)
        log_ms, boot_ms, now_ms = clock.log_time(meta.log_ms, meta.boot_ms)
        if now_ms != log_ms:
            return now_ms
        if log_ms > self._floor_ms:
            self._seen_clock = log_ms, boot_ms
            self._floor_ms = log_ms  # what has expired here must not come back
        return self._floor_ms

    def submit(self, calls: Sequence[Call], done: Done) -> None:
        """Hand operations to the writer thread, which commits whatever has come together in one transaction.

        Arguments:
            calls: operations, already checked.
            done: called from that thread with a list as :meth:`write_many` returns it.
        """
        if self._pid != process_id():
            self._opened()
        self._writer.submit(calls, done)

    # ------------------------------------------------------------------------------------------------ scripts

    @contextlib.contextmanager
    def snapshot(self) -> Iterator[Snapshot]:
        """A read transaction for as long as the block runs. For the package's own code only: see :class:`Snapshot`.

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
            return environment.begin()
        except lmdb.Error as error:
            self._recover(error)
            return None

    # ------------------------------------------------------------------------------------------------ upkeep

    def sync(self) -> None:
        """Bring every commit so far to the disk, and move the checkpoint there if the store has one."""
        with self._inside("sync") as environment:
            if environment is None:
                return
            if self.folder.refresh().clean is None:
                environment.checkpoints.take()
            else:
                environment.sync()

    def repair_checkpoint(self) -> None:
        """Take the checkpoint that a killed writer has missed, or resume checkpoints after they were withdrawn."""
        state = self.folder.refresh()
        if state.clean or not state.keeps_records:
            return

        def resume() -> None:
            with self._inside("checkpoint") as environment:
                is_possible = environment is not None and environment.checkpoints.is_possible()
            if is_possible and self._lock is not None:
                self._set_flag_held(self._lock, META_CLEAN, self.folder.mark_clean)

        if state.clean is False:
            self._with_lock(resume)
            return
        with self._inside("checkpoint") as environment:
            if environment is not None and environment.checkpoints.is_abandoned():
                environment.checkpoints.take()

    def mark_clean(self, wait_s: float | None = None) -> None:
        """Sync, and say in the state file that nothing is unsynced.

        Arguments:
            wait_s: how long to wait for the writer lock; default: the option ``lock_wait_ms``.
        """
        if self.options.durability != "commit":
            self._set_flag(META_CLEAN, self.folder.mark_clean, wait_s)

    def retire(self) -> None:
        """Say in the store, durably, that another one has taken its place. Those who read it beside this process look there."""
        self._opened()
        self._set_flag(META_RETIRED)

    @property
    def oldest_reader_s(self) -> float:
        """For how long somebody has held an old state of the store, in seconds; 0: nobody does."""
        return self._maintenance.readers.oldest_s

    def copy(self, read: Callable[[Any], Any] = lambda transaction: None) -> StoreCopy:
        """A copy of the store as it is now, while others go on using it. See :class:`StoreCopy`."""
        return StoreCopy(self, read)

    def sweep_is_due(self) -> bool:
        """Whether the deadline index begins with an entry whose whole bucket is over, or a name's deadline is. Writes nothing."""
        if clock.is_frozen():
            return False  # a test in the year 2040 must not delete what is there today
        with self._inside("look for due records") as environment:
            if environment is None:
                return False
            with (
                contextlib.suppress(lmdb.BadTxnError),
                environment.begin() as txn,
            ):  # see _recover; there is a next tick
                return expiry.is_sweep_due(WriteContext(txn, environment, self._now(txn), 0))
            return False

    def is_filling(self) -> bool:
        """Return whether the data has taken an eighth of ``max_bytes``, as far as this process knows. Looks at nothing."""
        environment = self._environment
        return environment is not None and environment.usage.scores is not None

    def log_time_ms(self) -> int:
        """The log clock now, as a reader sees it, in milliseconds. Raises StorageError."""
        return self.look("clock", lambda txn, _: self._now(txn))

    def due_sessions(self, most: int) -> list[bytes]:
        """Ids of clients' sessions that have ended, at most so many. Writes nothing."""
        with self._inside("look for sessions") as environment:
            if environment is None:
                return []
            with (
                contextlib.suppress(lmdb.BadTxnError),
                environment.begin() as txn,
            ):  # see _recover; there is a next time
                return deduplication.due(txn, environment, self._now(txn), most)
            return []

    def before_fork(self) -> dict[int, str]:
        """End this store's threads and hold transactions back until :meth:`after_fork_in_parent`.

        Returns:
            What still runs after a bounded wait, by thread id.
        """
        self._writer.stop()  # first: what it commits may start the other thread
        if self._maintenance.is_running:
            self._maintenance.stop()  # the next write starts it again: threads must not be there before the hooks are over
            if self.options.durability == "interval" and not self.folder.state.clean:
                with contextlib.suppress(KeyspaceError):
                    self.mark_clean(_FORK_WAIT_S)  # a process that only forks from now on leaves nothing unsynced
        return super().before_fork()

    def shutdown(self) -> None:
        """Finish what is queued, sync, and close the store in this process. The next operation opens it again."""
        if self._pid != process_id():
            return
        self._writer.stop()
        self._maintenance.stop()
        if self.counters.commits:
            with contextlib.suppress(KeyspaceError):
                self.mark_clean()
        self._close()
