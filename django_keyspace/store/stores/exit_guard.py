"""Gives a process's last writes a checkpoint when it ends without running its ``atexit`` handlers.

Forked jobs end with ``os._exit``, which has no hook, so it is wrapped, as are ``os.execv`` and ``os.execve``. Nothing is wrapped
before the first write that needs a checkpoint.

SIGTERM is never caught: any handler would need the GIL, which a stuck job may hold for good. Pool workers, which routinely die
of that signal, sync each non-evictable write instead: see :func:`ends_without_notice`.
"""

from __future__ import annotations

import functools
import logging
import os
import signal
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from django_keyspace._platform.threads import DaemonThread
from django_keyspace._utils.redirects import sandboxes
from django_keyspace.exceptions import KeyspaceError

if TYPE_CHECKING:
    from django_keyspace.store.stores.writable import WritableStore

logger = logging.getLogger("django_keyspace.store")

_EXIT_WAIT_S: Final = 5.0
"""A disk that hangs delays the end of a process by no more than this."""


class ExitGuard:
    """Tracks the stores that this process has written to since they were last clean.

    Attributes:
        stores: those stores.
    """

    def __init__(self) -> None:
        self.stores: set[WritableStore] = set()
        self._pid = os.getpid()

    def watch(self, store: WritableStore) -> None:
        """Take a checkpoint of a store when the process ends, unless :meth:`forget` comes first."""
        _wrap_exits()
        self._own_stores().add(store)

    def forget(self, store: WritableStore) -> None:
        """Stop watching a store."""
        self._own_stores().discard(store)

    def before_exit(self) -> None:
        """Take a checkpoint of each store that needs one, within a time limit. Other threads may write meanwhile."""
        if not self._own_stores():
            return
        # In a thread, so that the wait can end even if the disk hangs.
        thread = DaemonThread(target=self._take_checkpoints, name="keyspace-exit")
        try:
            thread.start()
        except RuntimeError:  # the interpreter is ending, or there are too many threads
            self._take_checkpoints()
        else:
            thread.join(_EXIT_WAIT_S)

    def _take_checkpoints(self) -> None:
        for store in list(self.stores):
            try:
                store.take_checkpoint()
            except KeyspaceError as error:
                logger.error("The last writes to %s may not survive a power cut: %s", store.path, error)

    def _own_stores(self) -> set[WritableStore]:
        if self._pid != os.getpid():  # a forked child leaves its parent's writes to the parent
            # One statement, so that another thread never sees the new process id beside the parent's stores.
            self.stores, self._pid = set(), os.getpid()
        return self.stores


def ends_without_notice() -> bool:
    """Return True in a daemonic child of ``multiprocessing``, such as a pool worker, that has no handler for SIGTERM.

    Its parent terminates it on leaving ``with Pool()``, and at exit. Workers of parallel tests have nothing to keep.
    """
    current_process = getattr(sys.modules.get("multiprocessing.process"), "current_process", None)
    is_daemon = current_process is not None and current_process().daemon
    return is_daemon and not sandboxes and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL


@functools.cache
def _wrap_exits() -> None:
    """Replace the functions of ``os`` that end a process with wrappers that first take checkpoints. Runs only once."""
    for name in ("_exit", "execv", "execve"):
        original = getattr(os, name)
        wrapper = _wrap_with_checkpoints(original)
        # Pickle looks a function up by these two attributes.
        wrapper.__module__ = "os"
        wrapper.__qualname__ = name
        setattr(os, name, wrapper)
        if original in os.supports_fd:
            os.supports_fd.add(wrapper)


def _wrap_with_checkpoints(exit_function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a wrapper that takes the pending checkpoints, and then calls ``os._exit`` or an ``exec`` function."""

    @functools.wraps(exit_function)
    def wrapper(*arguments: Any, **keywords: Any) -> Any:
        try:
            exit_guard.before_exit()
        except SystemExit:  # from a handler for SIGTERM, which a pool also sends to workers that are already exiting
            exit_guard.before_exit()
        finally:
            # Even after an interrupt: a forked child must not return into its parent's code.
            exit_function(*arguments, **keywords)

    return wrapper


exit_guard: Final = ExitGuard()
