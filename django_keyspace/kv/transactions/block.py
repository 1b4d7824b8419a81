"""``kv.atomic()`` and ``kv.on_commit()``."""

import asyncio
import functools
import inspect
import logging
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from typing import Any, Final, cast, overload

from asgiref.sync import iscoroutinefunction

from django_keyspace._utils.interrupts import is_from_signal_handler
from django_keyspace._utils.quoting import shown
from django_keyspace.backend.aliases import keyspace_cache
from django_keyspace.backend.batch import Atomic
from django_keyspace.backend.celery_outages import send_outlasting_outages
from django_keyspace.backend.direct_writes import (
    after_inherited_commit,
    await_inherited_commit,
    is_guarded,
    require_inherited_commit,
)
from django_keyspace.backend.sync_async.shielding import call_in_thread, run_to_completion
from django_keyspace.exceptions import InvalidArgument, NotSupported, TransportError, UnknownOutcome
from django_keyspace.kv.access.rollbacks import is_sql_transaction_broken, refuse_broken_transaction, warn_on_rollback
from django_keyspace.kv.access.transaction import Transaction, open_transaction
from django_keyspace.kv.errors import CheckViolation, Conflict, ConstraintViolation, DuplicateValue
from django_keyspace.kv.transactions.commit import Commit
from django_keyspace.kv.transactions.postponed_jobs import drop_postponed_jobs_on_rollback
from django_keyspace.kv.transactions.retries import Retries
from django_keyspace.kv.writes.invalidation import with_merged_invalidations
from django_keyspace.operations.steps import Steps, map_calls

logger = logging.getLogger("django_keyspace.kv")


_INTEGRITY_ERRORS: Final = (CheckViolation, ConstraintViolation, DuplicateValue)
"""A rival can cause these halfway through a block: the seat was free when it was read, but its order exists by now.

So a block that one of them ends verifies its reads, and raises Conflict instead if they are outdated.
"""
_ERROR_AFTER_COMMIT: Final = "An error has followed the commit of a kv.atomic() block, whose writes stay."
_COMMITTED_NOTE: Final = "The kv.atomic() block was committed before this error."


class _Outermost:
    """An outermost block, which begins a transaction and commits it."""

    def __init__(self, alias: str, retries: Retries | None) -> None:
        cache = keyspace_cache(alias)
        if is_guarded(cache):
            raise NotSupported(
                "kv.atomic() would commit inside cache.atomic(), and would not be part of that block. Make kv.atomic() "
                "the outer block."
            )
        require_inherited_commit()
        may_guess = retries is not None and not retries.has_lost
        self.transaction = Transaction(alias, cache, is_repeated=retries is not None, may_guess=may_guess)
        self.commit = Commit(self.transaction, retries.turns if retries else None)
        self._retries = retries
        # The errors that have come after the commit, and must not be only logged.
        self._interrupts: list[Exception] = []
        self._breaking_errors: list[Exception] = []

    def __enter__(self) -> Atomic:
        self.transaction.begin()
        drop_postponed_jobs_on_rollback(self.transaction)
        return self.transaction.keys

    def _may_be_due_to_rival(self, error: BaseException) -> bool:
        """Return whether a block that has raised an error should raise Conflict instead, if its reads are outdated."""
        if self.transaction.has_handed_over or is_from_signal_handler(error):
            return False
        if isinstance(error, _INTEGRITY_ERRORS):
            return True
        if self._retries is None or not isinstance(error, Exception) or isinstance(error, TransportError):
            return False
        # Two queries have disagreed, as when get() misses what exists() has found. Another run will not fail like that.
        if self.transaction.view.has_seen_changes:
            return True
        # A rival may have committed between two reads: its order was not there yet, but the stock was already gone.
        return self.commit.has_several_reads and self._retries.doubts_error()

    def __exit__(self, kind: type[BaseException] | None, error: Any, traceback: Any) -> None:
        self.transaction.close()
        if kind is not None:
            self.transaction.end()
            if self._may_be_due_to_rival(error):
                self.commit._run(self.commit.verify_reads())
            return
        with self._raising_after_callbacks():
            self._commit()

    def _commit(self) -> None:
        # Taken beforehand, because a rollback empties the transaction's list.
        announcements = with_merged_invalidations(self.transaction.announcements)
        try:
            with self._committing():
                outcome = self.commit._run(self._commit_steps())
                self._finish(outcome)
        except UnknownOutcome as unknown:
            for announcement in announcements:
                with self._logging_errors():
                    announcement.announce(unknown)
            raise
        for announcement in announcements:
            with self._logging_errors():
                announcement.announce()
        self._run_callbacks()

    async def __aenter__(self) -> Atomic:
        return self.__enter__()

    async def __aexit__(self, kind: type[BaseException] | None, error: Any, traceback: Any) -> None:
        self.transaction.close()
        if kind is not None:
            self.transaction.end()
            if self._may_be_due_to_rival(error):
                await self.commit._arun(self.commit.verify_reads())
            return
        with self._raising_after_callbacks():
            await run_to_completion(self._acommit())

    async def _acommit(self) -> None:
        announcements = with_merged_invalidations(self.transaction.announcements)
        try:
            with self._committing():
                outcome = await self.commit._arun(self._commit_steps())
                self._finish(outcome)
        except UnknownOutcome as unknown:
            for announcement in announcements:
                with self._logging_errors():
                    await announcement.aannounce(unknown)
            raise
        for announcement in announcements:
            try:
                await announcement.aannounce()
            except Exception as error:
                # SQL transactions belong to the thread of the sync receivers.
                await call_in_thread(functools.partial(self._note_error_after_commit, error))
        if self.transaction.callbacks:
            await call_in_thread(self._run_callbacks)

    @contextmanager
    def _committing(self) -> Iterator[None]:
        """End the transaction, whether or not the commit succeeds. Only an error before the commit is raised."""
        try:
            yield
        except Exception as error:
            if not self.transaction.is_committed:
                raise
            self._note_error_after_commit(error)
        finally:
            self.transaction.end()

    def _commit_steps(self) -> Steps[tuple[bool, Any]]:
        transaction = self.transaction
        transaction.refuse_overlapping_tasks()
        key_block = transaction.keys._call_to_commit()
        if key_block or transaction.view.pending or transaction.callbacks:
            refuse_broken_transaction()
        steps = self.commit.steps(key_block)
        return map_calls(steps, send_outlasting_outages) if transaction.has_jobs else steps

    def _finish(self, outcome: tuple[bool, Any]) -> None:
        """Resolve the replies of the calls on keys. Raises ConditionFailed if one of their conditions did not hold."""
        self.transaction.keys._finish(outcome)
        for storage in self.transaction.schemas:
            warn_on_rollback(storage.meta.label)

    def _run_callbacks(self) -> None:
        for callback in self.transaction.callbacks:
            try:
                callback()
            except Exception as error:
                error.add_note(_COMMITTED_NOTE)
                if not isinstance(callback, _RobustCallback):
                    raise
                self._breaking_errors.append(error)

    @contextmanager
    def _logging_errors(self) -> Iterator[None]:
        """Log the error of a receiver or an invalidation. If it were raised, the caller would take the block for failed."""
        try:
            yield
        except Exception as error:
            self._note_error_after_commit(error)

    def _note_error_after_commit(self, error: Exception) -> None:
        if is_from_signal_handler(error):
            self._interrupts.append(error)
            return
        logger.error(_ERROR_AFTER_COMMIT, exc_info=error)
        if is_sql_transaction_broken():
            error.add_note(_COMMITTED_NOTE)
            self._breaking_errors.append(error)

    @contextmanager
    def _raising_after_callbacks(self) -> Iterator[None]:
        """Raise a receiver's interrupt, such as Celery's soft time limit, or an error that has broken an SQL transaction.

        The invalidations and callbacks run first.
        """
        try:
            yield
        except Exception as later_error:
            if errors := self._interrupts or self._breaking_errors:
                raise errors[0] from later_error
            raise
        if errors := self._interrupts or self._breaking_errors:
            raise errors[0]


class _Inner:
    """A block inside another, which is a savepoint."""

    def __init__(self, transaction: Transaction) -> None:
        self._savepoint: AbstractContextManager[None] = transaction.savepoint()
        self._transaction = transaction

    def __enter__(self) -> Atomic:
        self._savepoint.__enter__()
        drop_postponed_jobs_on_rollback(self._transaction)
        return self._transaction.keys

    def __exit__(self, kind: type[BaseException] | None, error: Any, traceback: Any) -> None:
        self._savepoint.__exit__(kind, error, traceback)

    async def __aenter__(self) -> Atomic:
        return self.__enter__()

    async def __aexit__(self, kind: type[BaseException] | None, error: Any, traceback: Any) -> None:
        self.__exit__(kind, error, traceback)


_entered: Final[ContextVar[tuple[_Outermost | _Inner, ...]]] = ContextVar("django_keyspace_blocks", default=())
"""The blocks of the open ``with`` statements. Like Django's, one ``atomic()`` object may serve several at once."""


def _make_block(alias: str, retries: Retries | None = None) -> _Outermost | _Inner:
    """Return a new block. Only a function that is repeated after a conflict has ``retries``."""
    transaction = open_transaction()
    if transaction is None:
        return _Outermost(alias, retries)
    if transaction.alias != alias:
        raise NotSupported(
            f"kv.atomic(using={alias!r}) cannot be part of kv.atomic(using={transaction.alias!r}), because a commit "
            "covers one alias. Open it after that block, or in kv.on_commit()."
        )
    return _Inner(transaction)


def _lost_commit(block: _Outermost | _Inner, error: Conflict) -> Commit | None:
    """Return the block's own commit if that has raised a conflict, and the block may run again.

    Returns None if a save or a receiver has raised it.
    """
    if not isinstance(block, _Outermost) or block.transaction.has_handed_over:
        return None
    return block.commit if error is block.commit.conflict else None


class AtomicBlock:
    """The result of :func:`atomic`: a context manager and a decorator."""

    def __init__(self, alias: str, retry: bool) -> None:
        self._alias = alias
        self._retry = retry

    def __enter__(self) -> Atomic:
        if self._retry:
            raise NotSupported(
                "A with statement cannot be repeated. Make its body a function, and decorate that with "
                "@kv.atomic(retry=True)."
            )
        block = _make_block(self._alias)
        keys = block.__enter__()
        _entered.set((*_entered.get(), block))
        return keys

    def __exit__(self, kind: type[BaseException] | None, error: Any, traceback: Any) -> None:
        _pop_block().__exit__(kind, error, traceback)

    async def __aenter__(self) -> Atomic:
        await await_inherited_commit()
        return self.__enter__()

    async def __aexit__(self, kind: type[BaseException] | None, error: Any, traceback: Any) -> None:
        await _pop_block().__aexit__(kind, error, traceback)

    def __call__[Function: Callable[..., Any]](self, function: Function) -> Function:
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise NotSupported(
                "kv.atomic() cannot decorate a generator, whose body would run after the block has ended. "
                "Move the writes into a function of their own, and decorate that."
            )

        def call(*args: Any, **kwargs: Any) -> Any:
            retries = Retries(self._alias)
            try:
                while True:
                    retries.begin_attempt()
                    block = _make_block(self._alias, retries if self._retry else None)
                    try:
                        with block:
                            return _refuse_coroutine(function(*args, **kwargs))
                    except Conflict as error:
                        if not (self._retry and (commit := _lost_commit(block, error))):
                            raise
                    retries._run(retries.wait(commit.contested_turns))
            except BaseException as error:
                retries._run(retries.turns.release(error))
                raise

        async def acall(*args: Any, **kwargs: Any) -> Any:
            await await_inherited_commit()
            retries = Retries(self._alias)
            try:
                while True:
                    retries.begin_attempt()
                    block = _make_block(self._alias, retries if self._retry else None)
                    try:
                        async with block:
                            return await function(*args, **kwargs)
                    except Conflict as error:
                        if not (self._retry and (commit := _lost_commit(block, error))):
                            raise
                    await retries._arun(retries.wait(commit.contested_turns))
            except (Exception, asyncio.CancelledError) as error:
                if retries.turns.held:
                    await run_to_completion(retries._arun(retries.turns.release(error)))
                raise

        return cast(Function, functools.wraps(function)(acall if iscoroutinefunction(function) else call))


def _refuse_coroutine(result: object) -> object:
    """Return a sync function's result, unless it is work that would only begin after the block."""
    if inspect.iscoroutine(result):
        result.close()
        raise NotSupported(
            "A sync function with kv.atomic() has returned a coroutine, which would run after the block has ended. "
            "Decorate the async function instead, such as a view's post() in place of its dispatch()."
        )
    return result


def _pop_block() -> _Outermost | _Inner:
    *outer_blocks, block = _entered.get()
    _entered.set(tuple(outer_blocks))
    return block


@overload
def atomic(using: str | None = "default", *, retry: bool = False) -> AtomicBlock: ...
@overload
def atomic[Function: Callable[..., Any]](using: Function) -> Function: ...
def atomic(using: Any = "default", *, retry: bool = False) -> Any:
    """Write objects and keys of one alias all together, or not at all.

    Use it in ``with`` or ``async with``, or as a decorator of a sync or async function. Saves and queries inside join the
    block. ``as block`` gives the calls and conditions of ``cache.atomic()``. An inner block is a savepoint.

    Arguments:
        using: an alias of ``CACHES``.
        retry: call the decorated function again if the commit raises ``Conflict``.
    Raises:
        Conflict: something that the block has read was changed, or has expired. Nothing was written.
        ConditionFailed: a condition on a key does not hold. Nothing was written.
        exceptions.NotSupported: a write inside the block cannot be part of it, such as one on another alias.
        TransactionManagementError: the SQL transaction around the block is going to roll back. Nothing was written.

    Example:
        with kv.atomic(using="records") as block:
            Visit.objects.create(user="joe", city="Rome")
            visits = block.incr("visits", default=0)
        visits.result  # -> 1
    """
    if callable(using):  # @kv.atomic, without parentheses
        return AtomicBlock("default", retry)(using)
    if not isinstance(using, str | None):
        raise InvalidArgument(f"using must be an alias of CACHES, not {shown(using, 80)}.")
    return AtomicBlock(using or "default", retry)


def on_commit(func: Callable[[], object], using: str | None = None, robust: bool = False) -> None:
    """Call a function after the open ``kv.atomic()`` block has committed, or at once outside a block.

    Arguments:
        func: a sync function without arguments. After ``async with``, it runs in a thread.
        using: wait only for a block of this alias.
        robust: log the function's error instead of raising it, so that later functions still run. An error that has broken
            an open SQL transaction is also raised, after them.

    Example:
        sent = []
        with kv.atomic(using="records"):
            kv.on_commit(lambda: sent.append("ticket"))
            sent  # -> []
        sent  # -> ['ticket']
    """
    if not callable(func) or iscoroutinefunction(func):
        raise InvalidArgument(
            f"on_commit() takes a sync function, not {shown(func, 80)}. Wrap an async one in async_to_sync()."
        )
    callback = _RobustCallback(func) if robust else func
    transaction = open_transaction()
    if transaction is None:
        after_inherited_commit(callback)
    elif using not in (None, transaction.alias):
        callback()
    else:
        transaction.on_commit(callback)


class _RobustCallback:
    """Logs the error of a function, and raises it only if it has broken an SQL transaction."""

    def __init__(self, function: Callable[[], object]) -> None:
        self._function = function

    def __call__(self) -> None:
        try:
            self._function()
        except Exception:
            logger.exception("%r has failed in kv.on_commit().", self._function)
            if is_sql_transaction_broken():
                raise
