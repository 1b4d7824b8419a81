"""Refuses writes on a cache inside its own ``atomic()`` block. They would take effect at once, even if the block then failed.

Writes that only fill the cache or keep it true are no part of the site's change, and stay allowed: ``get_or_set``, pages,
fragments, sessions, invalidations, and ``add`` on an evictable alias. Locks and models do not use the cache's methods, so they
never come here.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from typing import Any, Final

from django_keyspace.backend.arguments.session_keys import is_session_key
from django_keyspace.backend.tagging.computations import inherits_tags, is_page_key
from django_keyspace.exceptions import NotSupported
from django_keyspace.operations import Call, changes_data
from django_keyspace.operations.steps import R, Steps, map_calls

_guards: Final[ContextVar[tuple[WriteGuard, ...]]] = ContextVar("django_keyspace_write_guards", default=())
write_guards: Final = _guards.get
"""Returns the guards of this context. Fast path: callers look no further if there are none."""


class WriteGuard:
    """Refuses direct writes to a cache's alias in this thread or task, from its creation until :meth:`close`."""

    def __init__(self, cache: Any) -> None:
        self._cache = cache
        self._thread_id = threading.get_ident()
        self._task = _current_task()
        self._is_open = True
        _guards.set((*write_guards(), self))

    def close(self) -> None:
        """Allow direct writes again, also in the copies of this context."""
        self._is_open = False
        _guards.set(tuple(guard for guard in write_guards() if guard._is_open))

    def covers(self, cache: Any) -> bool:
        """Return whether the caller's writes on this object are refused."""
        if not self._is_open or getattr(cache, "_alias_state", None) is not self._cache._alias_state:
            return False
        # Aliases that differ only in their keys share their state.
        if cache.key_prefix != self._cache.key_prefix:
            return False
        return self._is_caller_inside()

    def _is_caller_inside(self) -> bool:
        if self._task is None:
            return threading.get_ident() == self._thread_id
        # Code without a task that has this context was called by the block's task, through sync_to_async().
        return _current_task() in (self._task, None)


class TransactionGuard(WriteGuard):
    """The guard of ``kv.atomic()``. Like that block, it follows the context into tasks, but not into forked children.

    Attributes:
        join: makes an inner ``cache.atomic()`` block a part of the transaction, for as long as its result is entered.
    """

    def __init__(self, cache: Any, join: Callable[[Any], AbstractContextManager[None]]) -> None:
        super().__init__(cache)
        self.join = join
        self._process_id = os.getpid()

    def _is_caller_inside(self) -> bool:
        return os.getpid() == self._process_id


def transaction_guard(cache: object) -> TransactionGuard | None:
    """Return the guard of the ``kv.atomic()`` block that the caller has open on this cache's alias, or None."""
    guards = (guard for guard in write_guards() if isinstance(guard, TransactionGuard) and guard.covers(cache))
    return next(guards, None)


def _current_task() -> asyncio.Task[Any] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:  # no loop runs in this thread
        return None


@contextmanager
def allowing_direct_writes() -> Iterator[None]:
    """Allow the package's own writes, such as Celery's, even if the site has an atomic block open."""
    token = _guards.set(())
    try:
        yield
    finally:
        _guards.reset(token)


def is_guarded(cache: object) -> bool:
    """Return whether the caller is inside an atomic block of this cache's alias."""
    return any(guard.covers(cache) for guard in write_guards())


def refusing_writes(cache: Any, name: str, steps: Steps[R], key: object = None) -> Steps[R]:
    """Return the steps of a call of the method ``name``. Inside an atomic block, they raise before their first write."""
    if not write_guards() or not is_guarded(cache):
        return steps
    if name == "load_script" or inherits_tags(key) or is_page_key(key) or is_session_key(key):
        return steps
    # Packages such as django-waffle fill their cache with add(), and the site cannot make them call its block.
    if name == "add" and cache._alias_state.config.evictable:
        return steps

    def refuse_write(call: Call) -> Steps[Any]:
        if call[0] in ("delete_range", "script") or changes_data(call):
            raise direct_write_error(" or ".join(f"{synonym}()" for synonym in _synonyms(cache, name)))
        return (yield call)

    return map_calls(steps, refuse_write)


def direct_write_error(what: str) -> NotSupported:
    """Return the error for a write that would escape the open block."""
    return NotSupported(
        f"{what} was called on the cache inside its atomic block, and would not be part of that block. Nothing was written. "
        'Write "with cache.atomic() as block:" and call the methods of "block", or move the call out of the with statement. '
        "If another package makes the call, give that package an alias of its own."
    )


def _synonyms(cache: object, name: str) -> list[str]:
    """Return all names of a method, such as ``pop`` and ``remove``. Which of them the site has called is not known."""
    cls = type(cache)
    method = getattr(cls, name, None)
    if method is None:
        return [name]
    return [other for other in dir(cls) if not other.startswith("_") and getattr(cls, other) is method]
