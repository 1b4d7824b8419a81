"""A store that is written by a cluster's log: the same entries make the same store on each node.

This module decides nothing. The log says which operations to apply, in which order and at what log time, and what to
sweep or evict. The revision in the meta record *is* the index of the last applied entry, so one transaction updates
both the state and its log position.

The leader decides beforehand, without writing: :meth:`ReplicatedStore.plan` says what to evict, and
:meth:`ReplicatedStore.due` what upkeep to log.
"""

import logging
from collections.abc import Callable, Sequence
from itertools import count
from random import Random
from typing import Any, Final, Protocol

import lmdb

from django_keyspace.exceptions import KeyspaceError, NoSpace, StorageError
from django_keyspace.operations import LEFTOVERS_SINCE, Call, expands, is_retry
from django_keyspace.operations.collections import LIMITS_SINCE
from django_keyspace.store import clock
from django_keyspace.store.environment.environment import META_OVERLAY, Environment
from django_keyspace.store.environment.locking import WriterLock
from django_keyspace.store.errors import OUT_OF_FILES
from django_keyspace.store.files import pacing
from django_keyspace.store.files.folder import DATA_FILE
from django_keyspace.store.options import MAP_BYTES_LEAST, StoreOptions
from django_keyspace.store.reads.digest import digest
from django_keyspace.store.reads.queries import READS
from django_keyspace.store.replies import drop_excess, size_of
from django_keyspace.store.stores.maintenance import SESSIONS_AT_A_TIME, SWEEP_RECORDS, ReplicatedMaintenance
from django_keyspace.store.stores.writable import WritableStore
from django_keyspace.store.tables import deduplication, expiry, forgotten, leftovers, pieces
from django_keyspace.store.tables.forgotten import Forgotten
from django_keyspace.store.tables.pages import LostPages
from django_keyspace.store.tables.write_transaction import WriteContext
from django_keyspace.store.writes.apply import apply
from django_keyspace.store.writes.capacity import Plan, grows, written_keys
from django_keyspace.store.writes.large_entries import Failures, PartialCommits, is_too_large

logger = logging.getLogger("django_keyspace.store")

_SESSIONS_CHECK_MS: Final = 30_000
"""Finding expired sessions scans all of them, so it runs only at this interval, by the log clock."""

_COPY_BYTES_LEAST: Final = 64 * 1024
_TRANSACTION_BYTES_MAX: Final = 16 * 2**20
"""A transaction takes no further entry once its replies and written records have this size: both stay in memory until it ends."""


class LogEntry(Protocol):
    """An entry as :meth:`ReplicatedStore.apply_entries` takes it."""

    @property
    def index(self) -> Any:
        """The entry's position in the log."""

    @property
    def log_ms(self) -> int:
        """Its log time; 0 for one without operations."""

    @property
    def calls(self) -> Sequence[Call]:
        """Its operations, already checked."""

    @property
    def version(self) -> int:
        """The version of its format, which selects the rules of that release."""


def _outcome(context: WriteContext, call: Call) -> Any:
    """Apply an operation, and return its result or its error."""
    try:
        return apply(context, call)
    except StorageError:
        raise
    except KeyspaceError as error:
        return error


class ReplicatedStore(WritableStore):
    """The store of a replicated node. Get one from ``registry.open_store`` with this class as ``make``.

    Arguments:
        path: the folder, absolute.
        options: how to open it; made ``replicated``, with durability ``none``.
        boot: the current boot id; default: the host's.
        upkeep: whether a thread may check for dead readers.
        boot_ms: the host's monotonic clock, for processes that read the node's store directly.

    Attributes:
        now_ms: the log time for reads that specify none (scripts, operators). Never less than that of the last entry.
        dirtied_bytes: about how many bytes of pages this process has written, for pacing.
        limit_bytes: the data size that :meth:`plan` enforces: ``max_bytes``, or less after :meth:`limit_to`.
    """

    def __init__(
        self,
        path: str,
        options: StoreOptions,
        *,
        boot: str | None = None,
        upkeep: bool = True,
        boot_ms: Callable[[], int] = clock.boot_ms,
    ) -> None:
        if not options.replicated or options.durability != "none":
            raise StorageError("The store of a replicated node is opened with replicated=True and durability='none'.")
        self.boot = boot
        self.now_ms: Callable[[], int] = lambda: 0
        self.dirtied_bytes = self._written_back_bytes = 0
        self._upkeep = upkeep
        self._boot_ms = boot_ms
        self._end_reason = ""  # why the store must not be reopened
        super().__init__(path, options)
        self.limit_bytes = self._refuse_bytes = options.max_bytes

    def _reset(self) -> None:
        super()._reset()
        self._applied_index = 0
        self._forgotten = Forgotten()
        self._sessions_due_ms = 0
        self._lost_pages = LostPages()
        self._maintenance = ReplicatedMaintenance(self)

    @property
    def applied_index(self) -> int:
        """Index of the last entry that was applied."""
        if self.handle.environment is None:
            self._opened()
        return self._applied_index

    @property
    def log_ms(self) -> int:
        """The log clock at that entry, in milliseconds."""
        if self.handle.environment is None:
            self._opened()
        return self._floor_ms

    @property
    def forgotten(self) -> Forgotten:
        """How often, and when last, the applied entries have emptied the cache."""
        if self.handle.environment is None:
            self._opened()
        return self._forgotten

    # ------------------------------------------------------------------------------------------------ applying

    def apply_entries(self, entries: Sequence[LogEntry]) -> list[list[Any]]:
        """Apply entries of the log, in one transaction.

        Arguments:
            entries: consecutive entries after the last applied one. An entry with a log time below the store's is
                applied at the store's time, so time never goes back.
        Returns:
            One list per entry, as ``write_many`` returns it, with the error as the result of a refused operation. The
            list is shorter if the transaction grew too large; the remaining entries were not applied. It is empty if the
            first entry needs :meth:`apply_in_parts`.
        Raises:
            StorageError: no entry was applied. After this or any other error, the store is behind its log, and the node
                must stop rather than skip an entry.
        """
        if not entries:
            return []
        return self._write(lambda environment: self._apply_entries(environment, entries), self._lock_wait_s)

    def _apply_entries(self, environment: Environment, entries: Sequence[LogEntry]) -> list[list[Any]]:
        """Make one attempt of :meth:`apply_entries`, under the writer lock. Stops before an entry that would not fit."""
        txn, lock = self._begin_write(environment)
        txn_id = txn.id()
        meta = environment.read_meta(txn)
        context = WriteContext(txn, environment, meta.log_ms, meta.revision, bool(meta.flags & META_OVERLAY))
        expected_txn_id, _ = self._last_commit
        # Nothing was committed since this process's last commit, so the sessions that it has cached are current.
        if expected_txn_id == txn_id:
            context.sessions = self._sessions
        results: list[list[Any]] = []
        reply_bytes = 0
        for entry in entries:
            if results:
                reply_bytes += size_of(results[-1])
            if reply_bytes + context.written_bytes > _TRANSACTION_BYTES_MAX or is_too_large(context, entry.calls):
                break
            results.append(self.apply_entry(context, entry))
            for call in entry.calls:
                records = len(call[1]) if call[0] == "evict" else written_keys(call)
                context.touched += 2 * records  # each record's page, and that of its deadline
        self.dirtied_bytes += context.dirtied_bytes()
        forgotten_now = forgotten.read(txn)
        self._commit(context, txn_id, meta.format, meta.flags, self._boot_ms())
        # The transaction has ended, so the lock forgets it.
        lock.begin.cache_clear()
        self._forgotten = forgotten_now
        self._applied_index = context.revision
        self.counters.writes += sum(map(len, results))
        if self._upkeep and not self._maintenance.is_running:
            self._maintenance.start()
        return results

    def apply_in_parts(self, entry: LogEntry, failures: Failures) -> list[Any]:
        """Apply one entry in many transactions, and return its results. Only for a copy that nothing else reads.

        Raises:
            StartOver, StorageError: the store holds a part of the entry, and must be discarded.
        """
        attempts = count()

        def run(environment: Environment) -> list[Any]:
            # The write loop retries after an error, but the first attempt may have committed a part of the entry.
            if next(attempts):
                raise StorageError(f"Entry {entry.index} could not be applied to {self.path}. See the log for why.")
            txn, lock = self._begin_write(environment)
            meta = environment.read_meta(txn)
            context = WriteContext(txn, environment, meta.log_ms, meta.revision, bool(meta.flags & META_OVERLAY))

            def commit_and_begin() -> Any:
                context.txn.commit()
                lock.begin.cache_clear()
                return self._begin_write(environment)[0]

            context.partial_commits = PartialCommits(context, commit_and_begin, failures)
            results = self.apply_entry(context, entry)
            self._commit(context, context.txn.id(), meta.format, meta.flags, self._boot_ms())
            lock.begin.cache_clear()
            return results

        return self._write(run, self._lock_wait_s)

    def apply_entry(self, context: WriteContext, entry: LogEntry) -> list[Any]:
        """Apply the operations of one entry by the rules of its version, and return the result or the error of each.

        Members of earlier releases apply an old entry too, and all must reach the same state.
        """
        if entry.index != context.revision + 1:
            raise StorageError(
                f"Entry {entry.index} was to be applied to {self.path}, which has applied {context.revision}. Nothing was "
                "changed. The node's journal and its store do not fit together: start the node again."
            )
        context.revision = entry.index
        context.is_old_entry = entry.version < LIMITS_SINCE
        context.uses_pieces = entry.version >= pieces.PIECES_SINCE
        # Each entry has its own allowance, so that its outcome does not depend on which entries share its transaction.
        context.allowance_bytes = leftovers.STEP_BYTES if entry.version >= LEFTOVERS_SINCE else None
        context.log_time_ms = max(context.log_time_ms, entry.log_ms)
        context.environment.history.note(context.log_time_ms, entry.index)
        # The leader puts an eviction before the writes that it makes room for.
        if entry.calls and entry.calls[0][0] == "evict":
            self._note_eviction(context)
        results = drop_excess((_outcome(context, call) for call in entry.calls), self.options.reply_bytes_max)
        if context.used_sessions:
            # Flush after each entry, so that an entry's outcome does not depend on which entries share its transaction.
            deduplication.flush(context)
        return results

    def _note_eviction(self, context: WriteContext) -> None:
        """Tell the access statistics that the leader evicts at the present size. Another node's disk may set that limit."""
        environment = context.environment
        used_bytes = environment.data_bytes(context.txn)
        limit_bytes = min(used_bytes, self.limit_bytes)
        environment.usage.begin(used_bytes, limit_bytes, context.log_time_ms)

    def save_hit_counts(self) -> None:
        """Add the latest hits and misses to the usage file, so that the hit ratio outlasts a kill of the node."""
        environment = self.handle.environment
        if environment is not None:
            environment.usage.refresh()

    def write_back(self) -> None:
        """Keep dirty pages from piling up. The kernel would write them in one burst, which delays the journal's syncs."""
        if self.dirtied_bytes - self._written_back_bytes < pacing.STEP_BYTES:
            return
        self._written_back_bytes = self.dirtied_bytes
        try:
            pacing.write_back(self.folder.file(DATA_FILE))
        except OSError as error:
            if error.errno not in OUT_OF_FILES:
                self.folder.note_failed_sync()
            raise StorageError(f"The data could not be written to the disk: {error.strerror}.") from error

    # --- reading

    def read_at(self, now_ms: int, name: str, *arguments: Any) -> Any:
        """Run one read operation at a given log time.

        Arguments:
            now_ms: the log time. The last entry's time is used if it is later.
            name: a name of ``queries.READS``.
            *arguments: its arguments, already checked.
        Raises:
            StorageError: the store cannot be opened or read.
        """
        operation = READS[name]
        return self.read_transaction(
            name, lambda txn, environment: operation(txn, environment, max(now_ms, self._floor_ms), *arguments)
        )

    def read(self, name: str, *arguments: Any) -> Any:
        """Like :meth:`read_at`, at the time of :attr:`now_ms`."""
        return self.read_at(self.now_ms(), name, *arguments)

    def plan(self, calls: Sequence[Call], log_ms: int, generator: Random) -> Plan:
        """Return whether there is room for operations, and what has to be freed or evicted for it. Changes nothing.

        Arguments:
            calls: operations that are about to be logged.
            log_ms: their log time.
            generator: the random generator for eviction samples.
        Returns:
            The plan. Its refusal applies to the operations that :meth:`growing` selects.
        """
        if not self._admission.needs_plan(calls):
            return Plan([])
        return self.read_transaction(
            "plan",
            lambda txn, environment: self._admission.plan(
                self._read_context(txn, environment, log_ms), calls, generator, self._refuse_bytes
            ),
        )

    @property
    def window_bytes(self) -> int:
        """How many bytes of writes may be in the log before they are applied. :meth:`plan` cannot evict for those."""
        return self.limit_bytes // 8

    @property
    def room_bytes(self) -> int:
        """How much may be written before :meth:`plan` has to measure the store again."""
        return self._admission.room_bytes

    def capacity_bytes(self) -> int:
        """Return the size above which :meth:`plan` refuses writes."""
        return self._refuse_bytes

    def limit_to(self, size_bytes: int, refuse_bytes: int = 0) -> None:
        """Make :meth:`plan` enforce a lower limit than ``max_bytes``, or restore ``max_bytes``.

        Arguments:
            size_bytes: records are evicted above this size. Changes of less than a sixteenth are ignored.
            refuse_bytes: writes are refused above this size, or above ``size_bytes`` if that is larger.
        """
        max_bytes = self.options.max_bytes
        limit_bytes = max(min(size_bytes, max_bytes), MAP_BYTES_LEAST // 2)
        ignored_bytes = limit_bytes // 16 if limit_bytes < max_bytes else 0  # max_bytes itself is restored exactly
        if abs(limit_bytes - self.limit_bytes) > ignored_bytes:
            self.limit_bytes = limit_bytes
            self._admission.limit_to(limit_bytes)
        self._refuse_bytes = max(min(refuse_bytes, max_bytes), self.limit_bytes)

    def resolve_culls(self, calls: Sequence[Call], log_ms: int) -> Sequence[Call]:
        """Choose what each ``cull`` deletes before the operations are logged: see ``Admission.resolve_culls``."""
        return self.read_transaction(
            "plan",
            lambda txn, environment: self._admission.resolve_culls(self._read_context(txn, environment, log_ms), calls),
        )

    def growing(self, calls: Sequence[Call]) -> list[bool]:
        """Return which operations may need new space, and so are not logged when there is none.

        A retry is admitted, since it may already be applied, with its result in the log. The exception is one that may
        store more than it carries.
        """
        growing = [grows(call) and (not is_retry(call) or expands(call)) for call in calls]
        if not any(growing):
            return growing

        def without_applied(txn: Any, environment: Environment) -> list[bool]:
            """A write whose result is kept will not run again, so it needs no space."""
            return [
                is_growing and not deduplication.has_saved_result(self._read_context(txn, environment, 0), call)
                for is_growing, call in zip(growing, calls, strict=True)
            ]

        return self.read_transaction("plan", without_applied)

    def due(self, log_ms: int) -> list[Call]:
        """Return the upkeep operations that are due at a log time. Changes nothing.

        Arguments:
            log_ms: the log time.
        """
        return self.read_transaction(
            "look for upkeep", lambda txn, environment: self._find_due_upkeep(txn, environment, log_ms)
        )

    def _find_due_upkeep(self, txn: Any, environment: Environment, log_ms: int) -> list[Call]:
        """Return the operations that free leftovers or lost pages, delete expired records, and end expired sessions."""
        context = self._read_context(txn, environment, log_ms)
        calls: list[Call]
        # Lost pages are searched for only without leftovers, since the search would find those too, and free each value
        # at once instead of in steps.
        if leftovers.exist(txn, environment):
            calls = [("free_leftovers", leftovers.STEP_BYTES)]
        else:
            calls = self._lost_pages.find(txn, environment)  # a folder that was converted to this cluster may have some
        if expiry.first_due(context) is not None:
            calls.append(("sweep", SWEEP_RECORDS))
        # Sessions are searched once in each interval, and again at once for as long as a search finds any.
        if not self._sessions_due_ms - _SESSIONS_CHECK_MS <= log_ms < self._sessions_due_ms:
            expired_sessions = deduplication.due(txn, environment, context.log_time_ms, SESSIONS_AT_A_TIME)
            if expired_sessions:
                calls.append(("expire_sessions", expired_sessions))
            else:
                self._sessions_due_ms = log_ms + _SESSIONS_CHECK_MS
        return calls

    def copy_bytes(self) -> int:
        """Estimate the size of a copy of the store, in bytes. Thread-safe."""
        used: int = self.read_transaction("measure", lambda txn, environment: environment.used_bytes(txn))
        margin_bytes = used // 64 + _COPY_BYTES_LEAST
        return used + margin_bytes

    def digest(self) -> bytes:
        """A digest of all content: see ``store/reads/digest.py``."""
        return self.digest_at()[1]

    def digest_at(self) -> tuple[int, bytes]:
        """Return the applied index and the digest at that index. Thread-safe."""
        return self.read_transaction(
            "digest", lambda txn, environment: (environment.read_meta(txn).revision, digest(txn, environment))
        )

    def _read_context(self, txn: Any, environment: Environment, log_ms: int) -> WriteContext:
        """Return a context for callers that only read."""
        return WriteContext(txn, environment, max(log_ms, self._floor_ms), 0)

    def _now(self, txn: Any) -> int:
        return max(self.now_ms(), self._floor_ms)

    # --- lifecycle

    def end(self, why: str, *, clean: bool = True) -> None:
        """Close the store permanently.

        Arguments:
            why: the error message for later callers.
            clean: whether to sync it, so that it is trusted after the next boot.
        """
        self._end_reason = why
        self._maintenance.stop()
        if clean and self._environment is not None:
            self.mark_clean()
        self._close()

    def shutdown(self) -> None:
        """Shut the store down, as the registry does at process exit."""
        if not self._end_reason:
            super().shutdown()

    def _open_files(self) -> tuple[Environment, WriterLock | None]:
        if self._end_reason:  # its folder may be gone, and opening would create an empty store
            raise StorageError(self._end_reason)
        return super()._open_files()

    def _open_environment(self) -> Environment:
        environment = super()._open_environment()
        self._applied_index = environment.opening_meta.revision
        with environment.begin_checked() as txn:
            self._forgotten = forgotten.read(txn)
        return environment

    def _recover(self, error: lmdb.Error, lock: WriterLock | None = None) -> None:
        try:
            super()._recover(error, lock)
        except NoSpace:
            raise
        except StorageError as storage_error:
            if not isinstance(error, lmdb.MapFullError | lmdb.MapResizedError):
                raise
            logger.warning(
                "%s The next attempt follows.", storage_error
            )  # a long-running reader must not stop the node
