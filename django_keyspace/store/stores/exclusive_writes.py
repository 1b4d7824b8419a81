"""Holds the writer lock across several transactions, for scripts that keep losing conflicts."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, Protocol

from django_keyspace.operations import Call

if TYPE_CHECKING:
    from django_keyspace.store.environment.locking import WriterLock
    from django_keyspace.store.stores.standalone import Store

type WriteMany = Callable[[Sequence[Call]], list[Any]]


class Orderer(Protocol):
    """Commits the writes of a script, or of a long deletion: a store, or a node's log."""

    def write_many(self, calls: Sequence[Call]) -> list[Any]:
        """Apply operations in one transaction. Returns the result or the :class:`KeyspaceError` of each."""

    def exclusive(self, wait_s: float) -> AbstractContextManager[WriteMany]:
        """Block other writers within a ``with`` block, which gets a replacement for :meth:`write_many`."""


class ExclusiveWrites:
    """Context manager that holds the writer lock, and yields a replacement for ``Store.write_many``.

    Where an outer call of the thread holds the lock already, other processes may write between the transactions.

    Arguments:
        store: an embedded store.
        wait_s: how long to wait for the lock, in seconds.
    """

    def __init__(self, store: Store, wait_s: float) -> None:
        self._store = store
        self._wait_s = wait_s
        self._lock: WriterLock | None = None

    def __enter__(self) -> Callable[[Sequence[Call]], list[Any]]:
        if self._store.is_writing:
            return functools.partial(self._store.write_many, wait_s=self._wait_s)
        try:
            self._lock = self._store.acquire_writer_lock(self._wait_s)
            return functools.partial(self._store.write_held, self._lock)
        except BaseException:  # including an interrupt between the call and the assignment
            for lock in (self._lock, self._store.handle.lock):
                if lock is not None:
                    lock.release()
            raise

    def __exit__(self, *_: object) -> None:
        self.release()

    def release(self) -> None:
        """Release the lock if it is still held. Needed when a signal handler raises just before the block ends."""
        if self._lock is not None:
            self._lock.release()
