"""Takes a last checkpoint when a process ends without running its ``atexit`` handlers.

Forked jobs end with ``os._exit``, which has no hook, so it is wrapped, as are ``os.execv`` and ``os.execve``.

Process pools and service managers end a process with SIGTERM. Where that signal has no handler, ``faulthandler`` writes to a pipe
instead, and a thread takes the checkpoint and then lets the signal kill the process. A handler in Python would not do: only the
main thread can install one, and it never runs while that thread is blocked in C code.

Nothing is installed before the first write that needs a checkpoint, and SIGTERM is caught only until the store is clean again.
"""

from __future__ import annotations

import contextlib
import ctypes
import faulthandler
import functools
import inspect
import logging
import os
import select
import signal
import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from django_keyspace._platform import CATCHES_SIGTERM, register_at_fork
from django_keyspace.exceptions import KeyspaceError
from django_keyspace.store.clock import steady_s
from django_keyspace.store.concurrency.background_thread import BackgroundThread
from django_keyspace.store.files.closed_descriptors import Identity, close_unless_reused, identity_of
from django_keyspace.store.files.file_ownership import move_up

if TYPE_CHECKING:
    from django_keyspace.store.store import Store

logger = logging.getLogger("django_keyspace.store")

_EXIT_WAIT_S: Final = 5.0
"""A disk that hangs delays the end of a process by no more than this."""
_QUIET_WAIT_S: Final = 0.5
_POLL_MS: Final = 1000
_WAKE: Final = b"\0"

# Unlike the module "signal", these know the handlers that C code has installed, such as uWSGI's.
_get_handler: Final = ctypes.PYFUNCTYPE(ctypes.c_size_t, ctypes.c_int)(("PyOS_getsig", ctypes.pythonapi))
_set_handler: Final = ctypes.PYFUNCTYPE(ctypes.c_size_t, ctypes.c_int, ctypes.c_size_t)(
    ("PyOS_setsig", ctypes.pythonapi)
)


class ExitGuard(BackgroundThread):
    """Tracks the stores that this process has written to since they were last clean.

    Attributes:
        stores: those stores.
    """

    def __init__(self) -> None:
        super().__init__("keyspace-exit-guard")
        self.stores: set[Store] = set()
        self._pid = os.getpid()
        self._pipe: dict[int, Identity | None] = {}  # the reading end, then the writing end
        self._handler = 0  # the address of faulthandler's handler, while it is installed

    def watch(self, store: Store) -> None:
        """Take a checkpoint of a store when the process ends, unless :meth:`forget` comes first."""
        try:
            self.stores.add(store)
            _wrap_exits()
            if _can_catch_sigterm() and self.start():
                until_s = steady_s() + _QUIET_WAIT_S
                while not self._handler and (self.is_running or self.is_starting) and steady_s() < until_s:
                    time.sleep(0.0001)
                self._rearm()
        except BaseException:
            self.stores.discard(store)  # an interrupt: the next write tries again
            raise

    def forget(self, store: Store) -> None:
        """Stop watching a store."""
        if self._pid != os.getpid():  # forked without Python's hooks
            self.after_fork_in_child()
        if store in self.stores:
            self.stores.discard(store)
            if not self.stores:
                self.stop()

    def work(self) -> None:
        """Catch SIGTERM until the thread is stopped."""
        try:
            self._pipe = {end: identity_of(end) for end in map(move_up, os.pipe())}
        except OSError:
            return  # no descriptors are left
        reading, writing = self._pipe
        try:
            os.set_blocking(writing, False)
            if not _get_handler(signal.SIGTERM):
                faulthandler.unregister(signal.SIGTERM)  # otherwise it may believe that its handler is installed
            faulthandler.register(signal.SIGTERM, writing, all_threads=False)
            self._handler = _get_handler(signal.SIGTERM)
            poll = select.poll()
            poll.register(reading, select.POLLIN)
            while not (self.is_stopping or poll.poll(_POLL_MS)):
                self._rearm()
            if self._has_caught_signal():
                _run_briefly(self._terminate)
                self._kill()
            self._unregister()
            if self._has_caught_signal():  # the signal arrived just before the line above
                self._kill()
        finally:
            self._release()

    def is_needed(self) -> bool:
        """Return True if a store was written while the thread was being stopped."""
        return self.is_stopping and bool(self.stores) and _can_catch_sigterm()

    def wake(self) -> None:
        """End the thread's wait."""
        for end, identity in list(self._pipe.items())[1:]:
            if identity_of(end) == identity:
                with contextlib.suppress(BrokenPipeError, BlockingIOError):
                    os.write(end, _WAKE)

    def take_checkpoints(self) -> None:
        """Take a checkpoint of each store that needs one. Other threads may write meanwhile."""
        for store in list(self.stores):
            try:
                store.take_checkpoint()
            except KeyspaceError as error:
                logger.error("The last writes to %s may not survive a power cut: %s", store.path, error)

    def before_fork(self) -> None:
        """End the thread. The next write starts it again."""
        self.stores.clear()
        self.stop()

    def after_fork_in_child(self) -> None:
        """Keep the child's SIGTERM from reaching the parent, in case another thread wrote during the fork."""
        self._release()
        ExitGuard.__init__(self)

    def _rearm(self) -> None:
        """Catch SIGTERM again after the program has installed its own handler and then restored the default."""
        if (handler := self._handler) and not _get_handler(signal.SIGTERM):
            _set_handler(signal.SIGTERM, handler)
            if not self._handler and _get_handler(signal.SIGTERM) == handler:  # the thread has just stopped
                _set_handler(signal.SIGTERM, 0)

    def _has_caught_signal(self) -> bool:
        reading, identity = next(iter(self._pipe.items()))
        if identity_of(reading) != identity:
            return False  # a daemon has closed the pipe
        os.set_blocking(reading, False)
        try:
            return bool(os.read(reading, 4096).strip(_WAKE))
        except BlockingIOError:
            return False

    def _terminate(self) -> None:
        gates = [store.gate for store in list(self.stores)]
        try:
            for gate in gates:
                gate.shut(_QUIET_WAIT_S)  # no write may return after the checkpoint
            self.take_checkpoints()
            self._kill()
        finally:
            for gate in gates:
                gate.open()  # reached only if the program has installed a handler meanwhile

    def _kill(self) -> None:
        self._unregister()
        os.kill(os.getpid(), signal.SIGTERM)

    def _unregister(self) -> None:
        handler, self._handler = self._handler, 0
        if handler:
            current = _get_handler(signal.SIGTERM)
            faulthandler.unregister(signal.SIGTERM)  # which restores the default, even over a later handler
            if current != handler:
                _set_handler(signal.SIGTERM, current)

    def _release(self) -> None:
        self._unregister()
        pipe, self._pipe = self._pipe, {}
        for end, identity in pipe.items():
            close_unless_reused(end, identity)


def _can_catch_sigterm() -> bool:
    if not CATCHES_SIGTERM:
        return False
    # Process 1 ignores SIGTERM, and under gevent or eventlet the thread could not run while another one computes.
    return not _get_handler(signal.SIGTERM) and os.getpid() != 1 and inspect.isbuiltin(select.select)


def _run_briefly(work: Callable[[], None]) -> None:
    thread = threading.Thread(target=work, name="keyspace-exit", daemon=True)
    try:
        thread.start()
    except RuntimeError:  # the interpreter is ending, or there are too many threads
        work()
    else:
        thread.join(_EXIT_WAIT_S)


@functools.cache
def _wrap_exits() -> None:
    for name in ("_exit", "execv", "execve"):
        original = getattr(os, name)
        setattr(os, name, wrapper := _after_checkpoints(original))
        if original in os.supports_fd:
            os.supports_fd.add(wrapper)


def _after_checkpoints(leave: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(leave)
    def wrapper(*arguments: Any, **keywords: Any) -> Any:
        try:
            if exit_guard.stores:
                _run_briefly(exit_guard.take_checkpoints)
        finally:
            leave(
                *arguments, **keywords
            )  # even after an interrupt: a forked child must not return into its parent's code

    return wrapper


exit_guard: Final = ExitGuard()
register_at_fork(before=exit_guard.before_fork, after_in_child=exit_guard.after_fork_in_child)
