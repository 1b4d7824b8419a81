"""Opens, closes and remaps a store's files in one process, and releases them after a fork.

This module enforces LMDB's rules: one environment for each file and process, and no transaction while the map is
resized, the environment is closed or the process forks.
"""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Callable
from threading import get_ident
from typing import TYPE_CHECKING, Any, Final

from django_keyspace._platform.process_id import process_id
from django_keyspace._platform.signal_safe_thread import run_in_thread
from django_keyspace.exceptions import StorageError, UnsafeFork
from django_keyspace.store.concurrency import switch_interval
from django_keyspace.store.concurrency.transaction_gate import TransactionGate
from django_keyspace.store.environment.environment import Environment
from django_keyspace.store.environment.locking import WriterLock
from django_keyspace.store.files.open_elsewhere import Presence, is_present

if TYPE_CHECKING:
    from django_keyspace.store.stores.backup import StoreCopy

logger = logging.getLogger("django_keyspace.store")

_QUIET_WAIT_S: Final = 5.0

_child_locks: dict[int, threading.Lock] = {}
"""By process id: lets one thread of a child that was forked without hooks release what the child has inherited."""
_abandoned: list[Environment] = []
"""Environments that a forked child must neither use nor close."""


class StoreHandle:
    """The open files of one store in this process, if any.

    Arguments:
        path: the store's folder, for messages.
        open_files: opens the environment and, unless the store is read-only, its writer lock.
        on_open, on_close: called after each opening and closing, where no signal handler runs.
        on_fork: called in a forked child, before the store can be opened there.

    Attributes:
        environment, lock: what ``open_files`` returned; None while the store is closed.
        begin: the environment's ``begin_unchecked``.
        pid: the process that has the store open, or 0. It is set last, so fast paths check only this.
        gate: every transaction runs inside it.
        copies: the copies in progress.
        before_opening: called before each opening: see ``registry.py``.
    """

    def __init__(
        self,
        path: str,
        open_files: Callable[[], tuple[Environment, WriterLock | None]],
        on_open: Callable[[], None],
        on_close: Callable[[], None],
        on_fork: Callable[[], None],
    ) -> None:
        self._path = path
        self._open_files = open_files
        self._on_open = on_open
        self._on_close = on_close
        self._on_fork = on_fork
        self.before_opening: Callable[[], None] = lambda: None
        self._refusal: str | None = None  # why this process can never open the store
        self._reset()
        self.pid = 0

    def _reset(self) -> None:
        self.gate = TransactionGate()
        self.environment: Environment | None = None
        self.lock: WriterLock | None = None
        self.begin: Any = None
        self.copies: set[StoreCopy] = set()
        self._opening: Any = threading.RLock()
        self._presence: Presence | None = None

    @property
    def current(self) -> Environment | None:
        """The environment, if this process has opened it."""
        return self.environment if self.pid == process_id() else None

    def open(self) -> Environment:
        """Return the environment, and open it first if need be. Raises StorageError, LockTimeout, UnsafeFork.

        A child that was forked without Python's hooks first releases the files that it has inherited.
        """
        environment = self.environment
        if environment is not None and self.pid == process_id():
            return environment
        self._leave_parent()
        if self._refusal is not None:
            raise UnsafeFork(self._refusal)
        environment = self.current
        if environment is None:
            if self._opening._is_owned():
                raise StorageError(
                    f"The store {self._path} is still being opened by an outer call in this thread. Nothing was done. "
                    "Try again."
                )
            self.before_opening()
            # Signal handlers run only in the main thread, so none can interrupt the opening halfway.
            environment = run_in_thread(self._open_once)
        if environment is None:
            raise StorageError(f"The store {self._path} was closed while it was opened. Try again.")
        return environment

    def _open_once(self) -> Environment | None:
        """Open the files, unless another thread has just done so. Returns None if they were closed again at once."""
        with self._opening:
            if self.environment is None:
                self.gate.enter("open")  # a fork waits until opening has finished or failed
                try:
                    environment, lock = self._open_files()
                    # One statement: other threads read these attributes without a lock.
                    self.environment, self.lock, self.begin = environment, lock, environment.begin_unchecked
                    self._presence = None if lock is None else Presence(self._path)
                    self.pid = process_id()
                    self._on_open()
                finally:
                    self.gate.leave()
            return self.environment

    def wait_for_opening(self) -> None:
        """Return once an opening that another thread has begun is over."""
        with self._opening:
            pass

    def close(self, *, close_lock: bool = True) -> None:
        """Close the files, once the transactions of other threads have ended.

        Arguments:
            close_lock: False if the caller holds the writer lock and has yet to release it.
        """
        self.cancel_copies()
        caller = get_ident()
        lock = run_in_thread(lambda: self._close_environment(caller))
        if lock is not None and close_lock:
            lock.close()  # outside the gate, where the lock's holder may be waiting

    def _close_environment(self, caller: int) -> WriterLock | None:
        """Close the environment once its transactions have ended. Returns the writer lock, which is still open.

        ``caller`` is the id of the thread that waits for this call, so its own transaction is not waited for.
        """
        self.gate.shut(_QUIET_WAIT_S, caller)
        try:
            environment = self.environment
            lock = self.lock
            presence = self._presence
            # One statement, so that neither a reading thread nor an interrupt finds the handle half closed.
            self.environment, self.lock, self._presence, self.begin, self.pid = None, None, None, None, 0
            if environment is not None:
                environment.held_states.end_all()
                environment.close()
            if presence is not None:
                presence.close()
        finally:
            self.gate.open()
            self._on_close()
        return lock

    def leave(self) -> bool:
        """Give up this process's presence ahead of :meth:`close`. Return True if no other process is present.

        Each process leaves before it looks, so one of several that close together finds itself the last.
        """
        if self._presence is None:
            return False
        self._presence.close()
        return not is_present(self._path)

    def close_if_replaced(self) -> bool:
        """Close the files if one was replaced or deleted, or its descriptor closed. Return True if so."""
        environment = self.environment
        if environment is None or environment.folder.identities() == environment.identities:
            return self.close_if_descriptors_lost()
        logger.warning("A file of the store %s was replaced or deleted. Reopening the store.", self._path)
        self.close()
        return True

    def close_if_descriptors_lost(self) -> bool:
        """Close the files if the program has closed their descriptors, as daemons do. Return True if so."""
        environment = self.environment
        if environment is None or not environment.readers.is_lost():
            return False
        with contextlib.suppress(UnsafeFork):  # raised again by the next operation
            self._leave_parent()
        self.close()
        return True

    def resize(self, map_bytes: int) -> None:
        """Resize the map; 0 adopts the size that another process has set."""
        try:
            if running := self.pause():
                raise StorageError(
                    f"The store {self._path} cannot be remapped, because these transactions are still open: {running}."
                )
            if self.environment is not None:
                self.environment.lmdb.set_mapsize(map_bytes)
            self.gate.open()
        except BaseException:  # also one that a signal handler raised just before the line above
            self.gate.open()
            raise

    def pause(self) -> dict[int, str]:
        """Block new transactions until ``gate.open()``, and end the states that queries hold.

        Return the transactions that still run after a bounded wait, by thread id.
        """
        self.cancel_copies()
        running = self.gate.shut(_QUIET_WAIT_S)
        if (environment := self.current) is not None:
            environment.held_states.end_all()
        return running

    def cancel_copies(self) -> None:
        """Cancel the copies in progress, which would delay shutting the gate. Their callers retry."""
        for copy in list(self.copies):
            copy.cancel()

    def after_fork(self, *, announced: bool) -> None:
        """Release everything that a forked child has inherited, so that it opens the store anew.

        Arguments:
            announced: whether :meth:`pause` ran in the parent, and found no transaction.
        Raises:
            UnsafeFork: the parent was forked in mid-transaction. This process can then never use the store.
        """
        running = [] if announced else [what for thread, what in self.gate.active.items() if thread != get_ident()]
        if self.lock is not None:
            self.lock.close_inherited()
        if self._presence is not None:
            self._presence.close()
        if self.environment is not None:
            self.environment.held_states.after_fork()
        if self.environment is not None and running:
            _abandoned.append(self.environment)  # closing could wait for a thread that does not exist in this process
            self._refusal = (
                f"This process was forked while another thread ran {', '.join(running)} on {self._path}. Do not use the cache "
                "before forking (uWSGI: set lazy-apps), or fork with os.fork()."
            )
        elif self.environment is not None:
            self.environment.close()
        self._reset()
        self._on_fork()
        self.pid = 0  # set last: until then, other threads wait in _leave_parent
        if self._refusal is not None:
            raise UnsafeFork(self._refusal)

    def _leave_parent(self) -> None:
        """Release what a child inherited if it was forked without Python's hooks. Raises UnsafeFork."""
        if self.pid and self.pid != process_id():
            # Any inherited lock may be held by a thread that was not inherited, so the child makes its own.
            with _child_locks.setdefault(process_id(), threading.Lock()):
                if self.pid and self.pid != process_id():
                    switch_interval.after_fork()
                    self.after_fork(announced=False)
