"""What every kind of store has: read transactions, the log clock, and retries. ``handle.py`` opens and closes it.

No user code runs inside a transaction, and no transaction is handed to user code.

**Interrupts.** A signal handler (Ctrl-C, a time limit) can raise at any line. So each block cleans up inside its
``try``, and again in ``except BaseException``. Every cleanup step is safe to repeat.
"""

import contextlib
import logging
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from threading import get_ident
from typing import Any, Final

import lmdb

from django_keyspace._platform import FILE_SPANS_MAP
from django_keyspace._platform.process_id import process_id
from django_keyspace.exceptions import StorageError
from django_keyspace.store import clock
from django_keyspace.store.concurrency.switch_interval import with_short_interval
from django_keyspace.store.concurrency.transaction_gate import TransactionGate
from django_keyspace.store.environment.environment import (
    Environment,
    RecordCache,
)
from django_keyspace.store.environment.locking import WriterLock
from django_keyspace.store.errors import (
    LostDescriptors,
    RetiredFile,
    explain,
)
from django_keyspace.store.files.folder import Folder
from django_keyspace.store.options import StoreOptions
from django_keyspace.store.stores.handle import StoreHandle

logger = logging.getLogger("django_keyspace.store")

ATTEMPTS_MAX: Final = 40
"""The most attempts that a read or write makes after transient errors."""
REFRESH_INTERVAL_MS: Final = 2000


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


class BaseStore:
    """A store that this process can read.

    Arguments:
        path: the folder, absolute.
        options: how to open it.

    Nothing is opened until the first operation.
    """

    boot: str | None = None
    """Overrides the host's boot id."""

    def __init__(self, path: str, options: StoreOptions) -> None:
        self.path = path
        self.options = options
        self.limits = options.limits
        self._read_cache: RecordCache | None = None
        self.handle = StoreHandle(path, self._open_files, self._after_opening, self._after_closing, self._after_fork)
        self._reset()

    def _reset(self) -> None:
        """Reset to the state of a process that has not opened the store, as in a new process or a forked child."""
        self.folder = Folder(self.path, self.boot)
        self.gate = self.handle.gate
        self._active = self.gate.active
        self._floor_ms = 0  # the latest log time that this process has seen
        # The last log time that this process saw, and the host's monotonic clock at that time.
        self._seen_clock = (0, 0)

    @property
    def _environment(self) -> Environment | None:
        return self.handle.environment

    def _opened(self) -> Environment:
        """Return the environment, and open it first if need be."""
        return self.handle.open()

    def _close(self, *, close_lock: bool = True) -> None:
        self.handle.close(close_lock=close_lock)

    def _open_files(self) -> tuple[Environment, WriterLock | None]:
        """Open the environment. Return it with the writer lock, or with None if this process does not write."""
        raise NotImplementedError

    def use_read_cache(self, cache: RecordCache | None) -> None:
        """Keep joined values in the read cache of an alias, whose option ``read_cache_bytes`` then limits them."""
        self._read_cache = cache
        if (environment := self._environment) is not None:
            environment.read_cache = cache

    def _after_opening(self) -> None:
        self.use_read_cache(self._read_cache)

    def _after_closing(self) -> None:
        """Drop what was cached about the environment."""

    def _after_fork(self) -> None:
        self._reset()

    # --- error recovery

    def _recover(self, error: lmdb.Error, lock: WriterLock | None = None) -> None:
        """Handle an LMDB error: prepare for a retry, or raise the matching error of this package.

        Arguments:
            error: what LMDB raised; the transaction has ended.
            lock: the writer lock, if this thread holds it. Closing the store then leaves the lock open.
        """
        if isinstance(error, lmdb.MapResizedError) and not FILE_SPANS_MAP:
            self._follow_map(lock)
        elif isinstance(error, RetiredFile | LostDescriptors | lmdb.MapResizedError):
            # If mapping sets the file's length, resizing needs the writer lock, which reopening acquires.
            self._close(close_lock=lock is None)
        elif isinstance(error, lmdb.PanicError):
            # LMDB could not write a meta page. It refuses everything until the environment is opened again.
            logger.error("Reopening %s after a failed write.", self.path)
            self._close(close_lock=lock is None)
        elif isinstance(error, lmdb.ReadonlyError):
            # The store was opened only for reading, while another process held the writer lock. Reopen it for writing.
            self._close(close_lock=lock is None)
        elif isinstance(error, lmdb.BadTxnError):
            # A reader gets this if commits kept overtaking its start, and simply retries. A writer cannot be
            # overtaken, so it reopens the store, which shows whether a page is damaged.
            if lock is not None:
                self._close(close_lock=False)
        # A full reader table is worth a retry only if slots of dead processes could be freed.
        elif not (isinstance(error, lmdb.ReadersFullError) and self.check_readers()):
            raise explain(error, self.path) from error

    def _follow_map(self, lock: WriterLock | None) -> None:
        """Enlarge the map after another process has written beyond it."""
        with self._inside("measure the map") as environment:
            if environment is None:
                return
            map_bytes = environment.followed_map_bytes()
        try:
            self.handle.resize(map_bytes)
        except lmdb.Error:
            self._close(close_lock=lock is None)  # LMDB has given up the old map, and opening tries smaller ones

    # --- reading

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

    def read_transaction[T](self, what: str, do: Callable[[Any, Environment], T]) -> T:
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
            # The transaction that a reentrant call has interrupted, if any. Leaving the gate registers it again.
            outer = self._active.get(get_ident())
            txn = None
            # A signal handler can raise at any line, so the cleanup is repeated in "except".
            try:
                self.gate.enter(what)
                # Another thread may have closed the store while this one waited at the gate. The next attempt reopens it.
                if environment is self.handle.environment:
                    txn = environment.begin_read()
                    result = with_short_interval(do, txn, environment)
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

    def read_if_open[T](self, what: str, do: Callable[[Any, Environment], T]) -> T | None:
        """Like :meth:`read_transaction`, but return None instead of opening a closed store. The upkeep reads in this way."""
        with self._inside(what) as environment:
            if environment is None:
                return None
            with contextlib.suppress(lmdb.MapResizedError), environment.begin_checked() as txn:
                return do(txn, environment)
        # Another process has outgrown the map, which an ordinary read enlarges.
        return self.read_transaction(what, do)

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

    def _now(self, txn: Any) -> int:
        """Return the time by which records expire in a read transaction."""
        return self._log_now(txn)

    def _log_now(self, txn: Any) -> int:
        """Return the store's log clock, or the fake time if a test has frozen it."""
        environment = self._environment
        if environment is None:
            return clock.wall_ms()
        meta = environment.read_meta(txn)
        # Advance the clock of the last commit to the present. This gives the log time, the host's monotonic time, and
        # the time by which records expire.
        log_ms, boot_ms, expiry_time_ms = clock.log_time(meta.log_ms, meta.boot_ms)
        # The first and the last differ only if a test has frozen time.
        if expiry_time_ms != log_ms:
            return expiry_time_ms
        # _floor_ms is the latest log time that this process has used, and the result never falls below it.
        if log_ms > self._floor_ms:
            # From this pair, later reads can compute the log time without reading the store.
            self._seen_clock = log_ms, boot_ms
            self._floor_ms = log_ms  # records that have expired here must not reappear
        return self._floor_ms

    @contextlib.contextmanager
    def snapshot(self) -> Iterator[Snapshot]:
        """Hold a read transaction during a ``with`` block. For internal use only: see :class:`Snapshot`.

        It yields only once. The loop repeats only the attempts to begin the transaction.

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

    def read_ahead(self, database: int | None = None) -> None:
        """Prepare for a pass in slices over a database, or over the whole store: see :meth:`Environment.read_ahead`."""

        def measure(txn: Any, environment: Environment) -> int:
            if database is None:
                return environment.data_bytes(txn)
            return environment.table_bytes(txn, environment.databases[database])

        size_bytes = self.read_transaction("measure", measure)
        self._opened().read_ahead(size_bytes)

    def log_time_ms(self) -> int:
        """The log clock now, as a reader sees it, in milliseconds. Raises StorageError."""
        return self.read_transaction("clock", lambda txn, _: self._now(txn))

    # --- lifecycle

    def before_fork(self) -> dict[int, str]:
        """Block transactions until :meth:`after_fork_in_parent`.

        Returns:
            The transactions that still run after a bounded wait, by thread id.
        """
        return self.handle.pause()

    def after_fork_in_parent(self) -> None:
        """Let transactions pass again."""
        self.gate.open()

    def shutdown(self) -> None:
        """Finish what is queued, sync, and close the store in this process. The next operation opens it again."""
        if self.handle.pid != process_id():
            return
        self._finish_writes()
        self._close()

    def _finish_writes(self) -> None:
        """Stop this store's threads and sync, if it writes."""
