"""Read-only access to a running node's store, from another process of its host.

Only slots in LMDB's reader table are written. Each read checks the meta record in its own transaction, to learn the
applied index and whether the store was replaced.
"""

from collections.abc import Callable, Sequence
from threading import get_ident
from typing import Any, Final

import lmdb

from django_keyspace._platform.process_id import process_id
from django_keyspace.exceptions import StorageError, TooStale
from django_keyspace.operations import DATA_READS, Call
from django_keyspace.store.concurrency.switch_interval import with_short_interval
from django_keyspace.store.environment.environment import META_KEY, META_RETIRED, Environment, unpack_meta
from django_keyspace.store.environment.locking import WriterLock
from django_keyspace.store.errors import explain
from django_keyspace.store.reads.queries import READS, run_leveled_read
from django_keyspace.store.stores.base import REFRESH_INTERVAL_MS, BaseStore


def _read_batch(txn: Any, store: Environment, now_ms: int, calls: Sequence[Call]) -> Any:
    return run_leveled_read(lambda name, *rest: READS[name](txn, store, now_ms, *rest), 0, 0, ("batch", calls))


_READS: Final[dict[str, Callable[..., Any]]] = READS | {"batch": _read_batch}
READABLE_HERE: Final = DATA_READS | {"batch"}
"""Operations whose result does not depend on the process that runs them."""


class ReadOnlyStore(BaseStore):
    """A store that another process owns. Get one from ``registry.open_store`` with this class as ``make``."""

    _end_reason = ""  # why the store must not be reopened

    def _reset(self) -> None:
        super()._reset()
        self._position = (-1, 0, 0)  # an LMDB transaction id, with the store's index and log clock at that point
        self._next_refresh_ms = 0  # when a read next reports this process's reads to the node

    def read_at(self, min_index: int, now_ms: int, name: str, arguments: Sequence[Any]) -> tuple[Any, int]:
        """Run a read operation.

        Arguments:
            min_index: the lowest applied index that the caller accepts.
            now_ms: the log time, or the wall clock for a single node's store. The store's own time is used if it is
                later.
            name: an operation of :data:`READABLE_HERE`.
            arguments: its arguments.
        Returns:
            The result, and the index of the last entry that it reflects.
        Raises:
            TooStale: the store has not reached ``min_index``.
            StorageError: the store cannot be read, or was replaced.
        """
        # Fast path: inlined like Store.read.
        ident = get_ident()
        active = self._active
        handle = self.handle
        active[ident] = name
        if self.gate.is_shut or handle.pid != process_id():
            active.pop(ident, None)
            return self._read_at_slowly(min_index, now_ms, name, arguments)
        try:
            txn = handle.begin()
            try:
                position_txn_id, index, log_ms = self._position
                # The meta record is read again only after the node has committed.
                if position_txn_id != txn.id():
                    index, log_ms = self._read_position(txn)
                if index < min_index:
                    raise TooStale(f"The store {self.path} holds {index:,} entries of the log, not {min_index:,}.")
                if now_ms < log_ms:
                    now_ms = self._store_time(txn, log_ms)
                # From time to time, add this process's reads to the node's statistics.
                if now_ms >= self._next_refresh_ms:
                    self._share_uses(now_ms)
                if name == "get":  # one call into LMDB needs no short switch interval
                    return _READS[name](txn, handle.environment, now_ms, *arguments), index
                return with_short_interval(_READS[name], txn, handle.environment, now_ms, *arguments), index
            finally:
                txn.abort()
        # The general path recovers from LMDB's errors, and retries.
        except lmdb.Error:
            active.pop(ident, None)
            return self._read_at_slowly(min_index, now_ms, name, arguments)
        finally:
            active.pop(ident, None)

    def _read_position(self, txn: Any) -> tuple[int, int]:
        """Return the store's index and log clock, as a transaction sees them."""
        _, flags, index, log_ms, _ = unpack_meta(txn.get(META_KEY))
        if flags & META_RETIRED:
            raise StorageError(f"Another store has taken the place of {self.path}.")
        if log_ms < self._floor_ms:
            log_ms = self._floor_ms
        self._position = txn.id(), index, log_ms
        return index, log_ms

    def _share_uses(self, now_ms: int) -> None:
        """Report this process's reads to the node: see ``environment/access_frequency.py``."""
        self._next_refresh_ms = now_ms + REFRESH_INTERVAL_MS
        if self._environment is not None:
            self._environment.usage.refresh()

    def note_log_time(self, log_ms: int) -> None:
        """Record a time that the node's log clock has reached, so that records expired by then never reappear."""
        if log_ms > self._floor_ms:
            self._floor_ms = log_ms
            self._position = (-1, 0, 0)

    def _store_time(self, txn: Any, log_ms: int) -> int:
        """Return the log clock of a store whose last known time, ``log_ms``, is ahead of the reader's clock."""
        if self.options.replicated:
            return log_ms  # in a cluster, the leader sets the time
        return self._log_now(txn)  # the wall clock was set back, so advance as the node itself does

    def _read_at_slowly(self, min_index: int, now_ms: int, name: str, arguments: Sequence[Any]) -> tuple[Any, int]:
        """Read when the store is not open yet, the gate was shut, or the first attempt failed."""

        def read(txn: Any, environment: Environment) -> tuple[Any, int]:
            index, log_ms = self._read_position(txn)
            if index < min_index:
                raise TooStale(f"The store {self.path} holds {index:,} entries of the log, not {min_index:,}.")
            log_time_ms = now_ms if now_ms >= log_ms else self._store_time(txn, log_ms)
            return _READS[name](txn, environment, log_time_ms, *arguments), index

        return self.read_transaction(name, read)

    # --- lifecycle

    def end(self, why: str) -> None:
        """Close the store permanently.

        Arguments:
            why: the error message for later callers.
        """
        self._end_reason = why
        self._close()

    def _opened(self) -> Environment:
        if self._end_reason:
            raise StorageError(self._end_reason)
        return super()._opened()

    def _open_files(self) -> tuple[Environment, None]:
        try:
            return Environment(self.folder, self.options, is_new=False, read_only=True), None
        except lmdb.Error as error:
            raise explain(error, self.path) from error

    def _recover(self, error: lmdb.Error, lock: WriterLock | None = None) -> None:
        if isinstance(error, lmdb.BadValsizeError):
            raise ValueError(f"Invalid key: {error}") from error
        super()._recover(error, lock)
