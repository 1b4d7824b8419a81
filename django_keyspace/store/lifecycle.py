"""Opens, reopens and closes a store's LMDB environment, and handles errors and forks.

:class:`OpenableStore` is the lower half of ``store/store.py``. It knows when there is an environment and when there must be
none; what is done with it is the upper half's business.

LMDB's rules that it keeps: one environment per file and process, opened at first use; no transaction in the process while
the map is resized, and none across a fork; a file that another process has set aside is left, not used on.
"""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Callable
from threading import get_ident
from time import sleep
from typing import TYPE_CHECKING, Any, Final, TypeVar

import lmdb

from django_keyspace.exceptions import KeyspaceError, LockTimeout, NoSpace, StorageError, UnsafeFork
from django_keyspace.process_id import process_id
from django_keyspace.store.backup import StoreCopy
from django_keyspace.store.compaction import renew
from django_keyspace.store.disk_space import DiskLimit
from django_keyspace.store.environment import (
    Environment,
)
from django_keyspace.store.errors import DAMAGE, LostDescriptors, OutgrownFile, RetiredFile, advice, explain
from django_keyspace.store.folder import LOCK_FILE, Folder
from django_keyspace.store.locking import LockClosed, WriterLock
from django_keyspace.store.open_elsewhere import Presence
from django_keyspace.store.options import Counters, StoreOptions
from django_keyspace.store.signal_safe_thread import run_apart
from django_keyspace.store.startup import open_beside_writer, open_environment
from django_keyspace.store.transaction_gate import TransactionGate

if TYPE_CHECKING:
    from django_keyspace.store.capacity import Admission

logger = logging.getLogger("django_keyspace.store")

_QUIET_WAIT_S: Final = 5.0
_SETTLED_WAIT_S: Final = 0.1
"""How long an opening waits for the writer lock if the store can be opened without it."""
_FILES_LEFT_S: Final = 2.5
"""After so long, every process that uses a store has noticed that its lock files were deleted: see ``reopen_if_replaced``."""
ATTEMPTS_MAX: Final = 40
"""How often something is done again after trouble that passes, before it is given up."""
T = TypeVar("T")


class OpenableStore:
    """The environment of one store in this process.

    Arguments:
        path: the folder, absolute.
        options: how to open it.

    Nothing is opened until :meth:`_opened` is called.
    """

    _admission: Admission
    boot: str | None = None
    """This boot of the machine, where the host is not to be asked."""

    def __init__(self, path: str, options: StoreOptions) -> None:
        self.path = path
        self.options = options
        self.limits = options.limits
        self.counters = Counters()
        self.before_opening: Callable[[], None] = lambda: None
        """Called before each opening: see ``registry.py``."""
        self._refusal: str | None = None  # why this process can never open the store
        self._reset()

    def _reset(self) -> None:
        """The state of a process that has not opened the store: a new one, or a forked child."""
        self.folder = Folder(self.path, self.boot)
        self.gate = TransactionGate()
        self._active = self.gate.active
        self._opening: Any = threading.RLock()
        self._environment: Environment | None = None
        self._begin: Any = None
        self._pid = 0  # the process that has it open; 0: none
        self._lock: WriterLock | None = None
        self._presence: Presence | None = None
        self._identities: tuple[tuple[int, int], ...] = ()  # of the files that were there when it was opened
        self.copies: set[StoreCopy] = set()  # those under way
        self._disk_limit = DiskLimit(self.path, self.options.max_bytes)
        self._floor_ms = 0  # the log clock as far as this process has seen it

    def _resize(self, map_bytes: int) -> None:
        """Change the size of the map; 0 adopts what another process has made it."""
        self._cancel_copies()
        try:
            running = self.gate.shut(_QUIET_WAIT_S)
            if running:
                raise StorageError(f"The map of {self.path} has grown, but transactions here do not end: {running}.")
            if self._environment is not None:
                self._environment.lmdb.set_mapsize(map_bytes)
            self.gate.open()
        except BaseException:  # also one that a signal handler raised just before the line above
            self.gate.open()
            raise

    def _opened(self) -> Environment:
        """The open environment; opens it, or opens it anew in a forked child."""
        if self._pid and self._pid != process_id():
            # Every lock that this process inherited may be held by a thread that it did not inherit: a lock of its own.
            with _child_locks.setdefault(process_id(), threading.Lock()):
                if self._pid and self._pid != process_id():
                    self.after_fork(announced=False)
        if self._refusal is not None:
            raise UnsafeFork(self._refusal)
        environment = self._environment if self._pid else None  # set last
        if environment is None:
            if self._opening._is_owned():
                raise StorageError(
                    f"The store {self.path} is being opened by the call that this one came in the middle of. Nothing was done. "
                    "Try again."
                )
            self.before_opening()
            environment = run_apart(self._open_once)
        if environment is None:
            raise StorageError(f"The store {self.path} was closed while it was opened. Try again.")
        return environment

    def _open_once(self) -> Environment | None:
        """Open the store unless it is open. Runs where no signal handler comes in between."""
        with self._opening:
            if self._environment is None:
                self._open()
            return self._environment

    def _open(self) -> None:
        self.gate.enter("open")  # a fork waits until the environment is either there or not
        try:
            self._open_inside_gate()
        finally:
            self.gate.leave()

    def _open_inside_gate(self) -> None:
        self.folder.create()
        is_missing_locks = self.folder.is_missing_locks()
        can_do_without = not is_missing_locks and self.folder.is_settled()
        lock = WriterLock(self.folder.file(LOCK_FILE), on_lost=lambda: self._close(close_lock=False))
        environment = None
        wait_s = self.options.lock_wait_ms / 1000
        try:
            if can_do_without and wait_s > _SETTLED_WAIT_S:
                try:
                    lock.acquire(_SETTLED_WAIT_S)
                except LockTimeout:
                    environment = open_beside_writer(self.folder, self.options)
                    wait_s -= _SETTLED_WAIT_S
            if environment is None:
                if not lock.is_mine():
                    lock.acquire(wait_s)
                try:
                    if is_missing_locks and self.folder.is_in_use():
                        sleep(_FILES_LEFT_S)
                    environment = self._open_environment()
                finally:
                    lock.release()
        except BaseException as error:
            lock.close()
            if not isinstance(error, OSError) or isinstance(error, KeyspaceError):
                raise
            raise StorageError(
                f"A file of the store {self.path} cannot be opened: {error.strerror}. Nothing was changed. {advice(error.errno)}"
            ) from error
        meta = environment.opening_meta
        self._floor_ms, self._seen_clock = meta.log_ms, (meta.log_ms, meta.boot_ms)
        self._environment = environment
        self._presence = Presence(self.path)
        self._identities = self.folder.identities()
        self._lock = lock
        self._begin = environment.begin
        self._pid = process_id()
        self.fit_to_disk()

    def _open_environment(self) -> Environment:
        return open_environment(self.folder, self.options, self.counters)

    # ------------------------------------------------------------------------------------------------ trouble

    def _recover(self, error: lmdb.Error, lock: WriterLock | None = None) -> None:
        """After an error of LMDB: make the next attempt possible, or raise what the error means.

        Arguments:
            error: what LMDB raised; the transaction has ended.
            lock: the writer lock, if this thread holds it.
        """
        environment = self._environment
        if isinstance(error, lmdb.MapFullError) and lock is not None and environment is not None:
            if not environment.checkpoints.catch_up():  # which frees the pages of the last checkpoint
                self._resize(environment.grown_map_bytes())
        elif isinstance(error, lmdb.MapResizedError):
            self._resize(0)
        elif isinstance(error, OutgrownFile) and environment is not None:
            if renew(environment):
                self._close(close_lock=False)
        elif isinstance(error, RetiredFile | LostDescriptors):
            self._close(close_lock=lock is None)
        elif isinstance(error, lmdb.PanicError):
            # LMDB could not write a meta page. It refuses everything until the environment is opened again.
            logger.error("LMDB has given up on %s after a failed write: opening it again.", self.path)
            self._close(close_lock=lock is None)
        elif isinstance(error, DAMAGE):
            self._leave_damaged_file(error)
        elif isinstance(error, lmdb.ReadonlyError):  # see open_beside_writer
            self._close(close_lock=lock is None)
        elif isinstance(error, lmdb.BadTxnError):
            # A reader that was held up between choosing its snapshot and copying the snapshot's roots found those of a
            # later one, and LMDB 1.0 refuses to mix them. Nothing was read; the next transaction is a new one. A writer cannot
            # lose such a race: opening the store again shows whether the page is damaged.
            if lock is not None:
                self._close(close_lock=False)
        elif not (isinstance(error, lmdb.ReadersFullError) and self.check_readers()):
            trouble = explain(error, self.path)
            if lock is None or not isinstance(trouble, NoSpace) or not self._make_room():
                raise trouble from error

    def _make_room(self) -> bool:
        """After the disk has refused a write: let the next attempt evict. Return False if there is no point in it."""
        environment = self._environment
        if environment is None or self.options.replicated:
            return False
        if environment.checkpoints.catch_up():
            return True
        limit_bytes = self._disk_limit.after_refusal(environment.committed_bytes())
        if limit_bytes is not None:
            self._admission.limit_to(limit_bytes)
        return limit_bytes is not None

    def fit_to_disk(self) -> bool:
        """Keep the store below what its disk has room for: when it is opened, and from time to time.

        Returns:
            True if that is more or less than before.
        """
        environment = self._environment
        if environment is None or self.options.replicated:
            return False
        limit_bytes = self._disk_limit.look(environment.committed_bytes)
        if limit_bytes is not None:
            self._admission.limit_to(limit_bytes)
        return limit_bytes is not None

    def _leave_damaged_file(self, error: lmdb.Error) -> None:
        """Damage found while the store is in use: set the file aside under the writer lock, close, let the next one open."""
        lock = self._lock
        is_outer = lock is not None and not lock.is_mine()

        def set_aside() -> None:
            environment = self._environment
            if environment is not None and self.folder.identity() == environment.identity:
                self.counters.damaged += 1
                self.folder.set_aside(str(error))

        self._with_lock(set_aside)
        self._close(close_lock=is_outer)

    def _with_lock(self, work: Callable[[], None]) -> None:
        """Do something under the writer lock, which this thread may hold already; nothing if the store is closed."""
        lock = self._lock
        if lock is None:
            return
        if lock.is_mine():
            work()
            return
        try:
            lock.acquire(self.options.lock_wait_ms / 1000)
            work()
            lock.release()
        except LockClosed:
            pass
        except BaseException:  # also one that a signal handler raises between two steps
            lock.release()
            raise

    def reopen_if_replaced(self) -> bool:
        """Close the store if its files were replaced or deleted, or its descriptors closed. Return True if so."""
        environment = self._environment
        if environment is None:
            return False
        if self.folder.identities() != self._identities:
            logger.warning("A file of the store %s was replaced or deleted: opening what is there now.", self.path)
        elif not environment.readers.is_lost():
            return False
        self._close()
        return True

    def write_anew(self) -> None:
        """After a failed sync: write the data again, while it is still in the page cache. Raises StorageError, LockTimeout."""
        self._with_lock(self.folder.write_anew)

    @contextlib.contextmanager
    def _inside(self, what: str) -> Any:
        """Stand inside the gate, with the environment, or None if the store is not open."""
        outer = self.gate.enter(what)
        try:
            yield self._environment if self._pid == process_id() else None
        except lmdb.Error as error:
            raise explain(error, self.path) from error
        finally:
            self.gate.leave(outer)

    def look(self, what: str, do: Callable[[Any, Environment], T]) -> T:
        """Do something in a read transaction, and again after trouble that passes.

        Arguments:
            what: its name, for those who wait for its end.
            do: takes the transaction and its environment; short, and without effects.
        Raises:
            StorageError: the store cannot be opened or read.
        """
        for attempt in range(ATTEMPTS_MAX):
            if attempt == ATTEMPTS_MAX // 2:
                self._close()  # what does not pass may be damage, which shows when the store is opened
            environment = self._opened()
            outer, txn = self._active.get(get_ident()), None
            # What begins in the block ends in it, and once more after an exception: that may come between any two steps.
            try:
                self.gate.enter(what)
                if environment is self._environment:
                    txn = environment.begin()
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
        return self._environment is not None and self._pid == process_id()

    @property
    def last_used_ms(self) -> int:
        """About when the store was last opened or written, by the log clock."""
        environment = self._environment
        return max(self._floor_ms, 0 if environment is None else environment.opened_ms)

    def file_number(self) -> int:
        """Return what tells the data file that this process has open from any other of its filesystem; 0: it has none open."""
        environment = self._environment
        return 0 if environment is None else environment.identity[1]

    def check_readers(self) -> int:
        """Free the reader slots of processes that have died. The number of them."""
        with self._inside("reader check") as environment:
            return int(environment.lmdb.reader_check()) if environment is not None else 0

    def reader_table(self) -> tuple[str, int]:
        """The table of readers as LMDB prints it, and the number of the last commit."""
        with self._inside("look at readers") as environment:
            if environment is None:
                return "", 0
            return str(environment.lmdb.readers()), int(environment.lmdb.info()["last_txnid"])

    # ------------------------------------------------------------------------------------------------ fork and end

    def before_fork(self) -> dict[int, str]:
        """Hold transactions back until :meth:`after_fork_in_parent`. What still runs after the wait, by thread id."""
        self._cancel_copies()
        return self.gate.shut(_QUIET_WAIT_S)

    def after_fork_in_parent(self) -> None:
        """Let transactions pass again."""
        self.gate.open()

    def after_fork(self, *, announced: bool) -> None:
        """In a forked child: let go of everything inherited; the next operation opens the store again.

        Arguments:
            announced: whether :meth:`before_fork` ran in the parent, and found quiet.
        Raises:
            UnsafeFork: the parent was forked in mid-transaction.
        """
        running = [] if announced else [what for thread, what in self._active.items() if thread != get_ident()]
        environment, lock, presence = self._environment, self._lock, self._presence
        if lock is not None:
            lock.close_inherited()
        if presence is not None:
            presence.close()
        if environment is not None and running:
            # Not closed: closing could wait for a thread that does not exist in this process.
            _abandoned.append(environment)
            self._refusal = (
                f"This process was forked while {', '.join(running)} ran on {self.path} in another thread. Use the cache in "
                "the child processes only after they were forked (uwsgi: lazy-apps), or fork through Python's os.fork()."
            )
        elif environment is not None:
            environment.close()
        self._reset()  # last: until then other threads wait where they see that the store is not open in this process
        if self._refusal is not None:
            raise UnsafeFork(self._refusal)

    def _cancel_copies(self) -> None:
        """A copy would hold up everybody for as long as it takes; whoever wanted it makes another one."""
        for copy in list(self.copies):
            copy.cancel()

    def _close(self, *, close_lock: bool = True) -> None:
        self._cancel_copies()
        caller = get_ident()
        lock = run_apart(lambda: self._close_environment(caller))
        if lock is not None and close_lock:
            lock.close()  # not within the gate: its holder may stand in front of it

    def _close_environment(self, caller: int) -> WriterLock | None:
        """Close the environment. Runs where no signal handler comes in between.

        Arguments:
            caller: id of the thread that waits for it, whose own transactions are not waited for.
        Returns:
            The writer lock that belonged to it.
        """
        self.gate.shut(_QUIET_WAIT_S, caller)
        try:
            environment, self._environment = self._environment, None
            lock, self._lock = self._lock, None
            self._begin, self._pid = None, 0
            presence, self._presence = self._presence, None
            if environment is not None:
                environment.close()
            if presence is not None:
                presence.close()
        finally:
            self.gate.open()
        return lock


_child_locks: dict[int, threading.Lock] = {}
"""By process id: who lets go of what a child inherited without a before-hook."""

_abandoned: list[Environment] = []
"""Environments that a forked child must neither use nor close."""
