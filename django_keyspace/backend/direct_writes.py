"""Refuses writes on a cache inside its own ``atomic()`` block. They would take effect at once, even if the block then failed.

Writes that only fill the cache or keep it true are no part of the site's change, and stay allowed: ``get_or_set``, pages,
fragments, sessions, invalidations, and ``add`` on an evictable alias. Locks and models do not use the cache's methods, so they
never come here.

Tasks and threads may outlive the ``kv.atomic()`` block in which they were started. They inherit its guard, and may write only
if that block has committed. Otherwise, half of the block's work could take effect.
"""

import asyncio
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from typing import Any, Final, Protocol

from django_keyspace.backend.arguments.session_keys import is_session_key
from django_keyspace.backend.tagging.computations import inherits_tags, is_page_key
from django_keyspace.exceptions import NotSupported
from django_keyspace.operations import Call, changes_data
from django_keyspace.operations.steps import Steps, map_calls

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
        _guards.set(tuple(guard for guard in write_guards() if guard is not self and guard._is_needed()))

    def covers(self, cache: Any) -> bool:
        """Return whether the caller's writes on this object are refused."""
        return self._is_open and self.is_of(cache) and self._is_caller_inside()

    def is_of(self, cache: Any) -> bool:
        """Return whether an object is a cache of the block's alias."""
        if getattr(cache, "_alias_state", None) is not self._cache._alias_state:
            return False
        # Aliases that differ only in their keys share their state.
        return bool(cache.key_prefix == self._cache.key_prefix)

    def _is_needed(self) -> bool:
        return self._is_open

    def _is_caller_inside(self) -> bool:
        if self._task is None:
            return threading.get_ident() == self._thread_id
        # Code without a task that has this context was called by the block's task, through sync_to_async().
        return _current_task() in (self._task, None)


class ObjectBlock(Protocol):
    """What the cache and Celery's broker may ask of the ``Transaction`` of ``kv.atomic()``, which they cannot import."""

    has_handed_over: bool
    """Whether the running job's successor has been sent at once, so the block's function must not run again."""

    @property
    def has_jobs(self) -> bool:
        """Whether one of Celery's jobs waits for the commit."""

    def note_job(self) -> None:
        """Note that one of Celery's jobs waits for the commit."""

    def on_commit(self, callback: Callable[[], object]) -> None:
        """Call a function after the commit."""

    def joined_by(self, inner: Any) -> AbstractContextManager[None]:
        """Make an inner ``cache.atomic()`` block a part of the transaction, for as long as the result is entered."""

    def guard_keys(self, keys: Sequence[bytes], records: Sequence[bytes | None]) -> None:
        """Make the commit depend on the records that were read under some stored keys."""

    def has_missed(self, key: bytes) -> bool:
        """Return whether the commit depends on the absence of a stored key."""

    def forget_miss(self, key: bytes) -> None:
        """Let the commit no longer depend on the absence of a stored key."""

    def require_committed(self) -> None:
        """Wait until the block, whose body has ended, is committed. Raises InvalidArgument if it has failed."""

    def call_if_committed(self, callback: Callable[[], object]) -> None:
        """Call a function after :meth:`require_committed`. If the caller cannot wait, the commit calls it."""

    async def await_outcome(self) -> None:
        """Wait until :meth:`require_committed` would not block."""


class TransactionGuard(WriteGuard):
    """The guard of ``kv.atomic()``. Like that block, it follows the context into tasks, but not into forked children."""

    def __init__(self, cache: Any, block: ObjectBlock) -> None:
        # A block begins only if the one that its task has inherited is committed, so that guard has done its work.
        _guards.set(tuple(guard for guard in write_guards() if guard._is_open))
        super().__init__(cache)
        self.block = block
        self._process_id = os.getpid()

    def _is_caller_inside(self) -> bool:
        return os.getpid() == self._process_id

    def _is_needed(self) -> bool:
        return True


def open_block() -> ObjectBlock | None:
    """Return the ``kv.atomic()`` block that the caller has open, on any alias."""
    for guard in write_guards():
        if isinstance(guard, TransactionGuard) and guard._is_open and guard._is_caller_inside():
            return guard.block
    return None


def _inherited_guard() -> TransactionGuard | None:
    """Return the guard of the ``kv.atomic()`` block in which the caller was started, if the block's body has ended."""
    for guard in write_guards():
        if isinstance(guard, TransactionGuard) and not guard._is_open and guard._is_caller_inside():
            return guard
    return None


def require_inherited_commit() -> None:
    """Raise InvalidArgument if the caller was started in a ``kv.atomic()`` block that has failed."""
    if guard := _inherited_guard():
        guard.block.require_committed()


def after_inherited_commit(callback: Callable[[], object]) -> None:
    """Call a function, provided that the ``kv.atomic()`` block in which the caller was started, if any, commits."""
    if guard := _inherited_guard():
        guard.block.call_if_committed(callback)
    else:
        callback()


async def await_inherited_commit() -> None:
    """Wait while the block in which the caller was started is committing, so that no check blocks the event loop."""
    if guard := _inherited_guard():
        await guard.block.await_outcome()


def open_block_on(cache: object) -> ObjectBlock | None:
    """Return the ``kv.atomic()`` block that the caller has open on this cache's alias, or None."""
    for guard in write_guards():
        if isinstance(guard, TransactionGuard) and guard.covers(cache):
            return guard.block
    return None


def _current_task() -> asyncio.Task[Any] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:  # no loop runs in this thread
        return None


@contextmanager
def allowing_direct_writes() -> Iterator[None]:
    """Keep the package's own writes and reads, such as Celery's, out of an atomic block that the site has open."""
    token = _guards.set(())
    try:
        yield
    finally:
        _guards.reset(token)


def is_guarded(cache: object) -> bool:
    """Return whether the caller is inside an atomic block of this cache's alias."""
    return any(guard.covers(cache) for guard in write_guards())


def is_written_at_once(key: object) -> bool:
    """Return whether a key is that of a page, a fragment or a session, which are no part of a block."""
    return inherits_tags(key) or is_page_key(key) or is_session_key(key)


def refusing_writes[R](cache: Any, name: str, steps: Steps[R], key: object = None) -> Steps[R]:
    """Return the steps of a call of the method ``name``. They raise before a write that would escape an atomic block."""
    if not write_guards():
        return steps
    is_inside = is_guarded(cache)
    inherited = _inherited_guard()
    has_outlived = inherited is not None and inherited.is_of(cache)
    if not is_inside and not has_outlived:
        return steps
    if name == "load_script" or is_written_at_once(key):
        return steps
    # Packages such as django-waffle fill their cache with add(), and the site cannot make them call its block.
    if name == "add" and cache._alias_state.config.evictable:
        return steps

    def refuse_write(call: Call) -> Steps[Any]:
        if call[0] in ("delete_range", "script") or changes_data(call):
            if is_inside:
                raise direct_write_error(" or ".join(f"{synonym}()" for synonym in _synonyms(cache, name)))
            require_inherited_commit()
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
