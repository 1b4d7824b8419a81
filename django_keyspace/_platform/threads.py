"""The one kind of thread that the package starts in a site's process, and calls that signals must not interrupt."""

from __future__ import annotations

import _thread
import functools
import os
import signal
import socket
import sys
import threading
from collections.abc import Callable
from queue import SimpleQueue
from types import BuiltinFunctionType
from typing import Any, TypeVar, cast

from django_keyspace._platform import call_with_signals_blocked, register_at_fork

_T = TypeVar("_T")


class DaemonThread(threading.Thread):
    """A thread that neither keeps the process alive nor receives its signals.

    The system delivers a signal to any thread that has not blocked it. An ordinary thread would therefore let SIGTERM end the
    process while the host has blocked that signal, as Celery's workers do while they hold a shared lock.
    """

    def start(self) -> None:
        self.daemon = True
        call_with_signals_blocked(super().start)


def threads_are_greenlets() -> bool:
    """Return whether gevent or eventlet has replaced threads. One that blocks in C code then blocks them all."""
    return not isinstance(_thread.start_new_thread, BuiltinFunctionType)


def sockets_belong_to_threads() -> bool:
    """Return whether gevent has replaced sockets but not threads. A socket then works only on the thread that opened it."""
    return socket.socket.__module__.startswith("gevent") and not threads_are_greenlets()


def is_uwsgi_master() -> bool:
    """Return whether uWSGI may fork this process. Its child hangs if another thread is waiting for the GIL at that moment."""
    uwsgi: Any = sys.modules.get("uwsgi")
    if not hasattr(uwsgi, "worker_id"):
        return False
    is_worker = uwsgi.worker_id() != 0
    # The master's id is 0 if uWSGI runs without one. Its first process then forks the workers.
    return not is_worker and uwsgi.masterpid() in (0, os.getpid())


def call_uninterrupted(work: Callable[[], _T]) -> _T:
    """Call a function so that it finishes even if the handler of a shutdown signal sleeps.

    The main thread passes the function to another thread. Blocking signals would not be enough: any thread of the host may
    receive one, and Python then runs the handler in the main thread.
    """
    if threads_are_greenlets():
        return _call_in_greenlet(work)
    if threading.current_thread() is not threading.main_thread():
        return work()
    answers: SimpleQueue[tuple[_T | None, BaseException | None]] = SimpleQueue()
    _requests(os.getpid()).put((work, answers))
    result, error = answers.get()
    if error is not None:
        raise error
    return cast(_T, result)


@functools.cache
def _requests(pid: int) -> SimpleQueue[Any]:
    """Start a process's thread, and return its queue. Unlike an executor, that queue is safe to use in a signal handler."""
    requests: SimpleQueue[Any] = SimpleQueue()

    def serve() -> None:
        for work, answers in iter(requests.get, None):
            try:
                answers.put((work(), None))
            except BaseException as error:
                answers.put((None, error))

    DaemonThread(target=serve, name="keyspace-uninterrupted").start()
    return requests


_greenlet_calls: list[object] = []


def _call_in_greenlet(work: Callable[[], _T]) -> _T:
    """Block the shutdown signals during a call. Greenlets share one mask, and their calls overlap while they wait for a lock."""
    if not hasattr(signal, "pthread_sigmask"):
        return work()
    _greenlet_calls.append(work)
    try:
        signal.pthread_sigmask(signal.SIG_BLOCK, _shutdown_signals())
        return work()
    finally:
        _greenlet_calls.pop()
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _shutdown_signals())  # runs the pending handlers
        if _greenlet_calls:
            signal.pthread_sigmask(signal.SIG_BLOCK, _shutdown_signals())


@functools.cache
def _shutdown_signals() -> set[signal.Signals]:
    """Return the signals to block. A subprocess that another greenlet starts meanwhile must not inherit the mask."""
    signals = {signal.SIGINT, signal.SIGQUIT, signal.SIGTERM}
    register_at_fork(after_in_child=lambda: _greenlet_calls and signal.pthread_sigmask(signal.SIG_UNBLOCK, signals))
    return signals
