"""Keeps a process from forking while one of the package's threads is inside OpenSSL or the resolver.

Those libraries take locks without the GIL. A child that inherited a held one would wait for it forever.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from django_keyspace._platform import register_at_fork, steady_s
from django_keyspace._platform.threads import DaemonThread, threads_are_greenlets

_FORK_S_MAX: Final = 5.0

_blocks: Final[dict[threading.Event, float]] = {}
"""The end of each running block, and until when a fork waits for it."""
_forks: Final[dict[int, threading.Event]] = {}
"""The end of each running fork, by thread."""


def is_background_thread() -> bool:
    """Return whether the caller runs on a thread of the package, which a program that forks does not know about."""
    return isinstance(threading.current_thread(), DaemonThread) and not threads_are_greenlets()


@contextmanager
def delaying_forks(limit_s: float = 1.0) -> Iterator[None]:
    """On a background thread, make forks wait until the block has ended, or has run for ``limit_s``."""
    if not is_background_thread():
        yield
        return
    ended = _register_block(limit_s)
    try:
        yield
    finally:
        _unregister_block(ended)


def _register_block(limit_s: float) -> threading.Event:
    """Wait until no fork is running, and register a block that forks wait for. Returns the event for its end.

    A fork that has not ended after ``_FORK_S_MAX`` is no longer waited for.
    """
    while True:
        # Each side registers before it looks for the other, so at least one of them waits.
        _blocks[ended := threading.Event()] = steady_s() + limit_s
        if not (forks := _forks.copy()):
            return ended
        _unregister_block(ended)
        for thread, fork in forks.items():
            if not fork.wait(_FORK_S_MAX):
                _forks.pop(thread, None)


def _unregister_block(ended: threading.Event) -> None:
    _blocks.pop(ended, None)
    ended.set()


def _before_fork() -> None:
    _forks[threading.get_ident()] = threading.Event()
    for ended, until_s in _blocks.copy().items():
        ended.wait(max(until_s - steady_s(), 0))


def _after_fork_in_parent() -> None:
    if fork := _forks.pop(threading.get_ident(), None):
        fork.set()


def _after_fork_in_child() -> None:
    _forks.clear()
    _blocks.clear()


register_at_fork(before=_before_fork, after_in_parent=_after_fork_in_parent, after_in_child=_after_fork_in_child)
