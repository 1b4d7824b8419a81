"""Defers invalidations until the database transaction that caused them commits.

All access to Django's undocumented state of transactions is here, also that of ``kv/access/rollbacks.py`` and of tasks.
"""

import logging
import sys
from collections.abc import Callable, Collection, Sequence
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

from django.conf import settings

from django_keyspace.exceptions import KeyspaceError

logger = logging.getLogger("django_keyspace.backend")

type Invalidate = Callable[[Collection[str]], object]

_POSTGRESQL_IN_ERROR: Final = 3
"""libpq's ``PQTRANS_INERROR``."""

_deferred: Final[ContextVar[tuple[DeferredInvalidation, ...]]] = ContextVar("django_keyspace_deferred", default=())


class DeferredInvalidation:
    """The ``on_commit`` callback that invalidates the tags which one transaction has changed.

    Django drops the callback at a rollback, which is how this object learns of it.
    """

    def __init__(self, connection: Any, invalidate: Invalidate) -> None:
        self.names: set[str] = set()
        self.connection = connection
        self.invalidate = invalidate
        self._has_run = False

    def run(self) -> None:
        """Invalidate the tags."""
        self._has_run = True
        self.invalidate(self.names)

    def concerns(self, names: Collection[str]) -> bool:
        """Return whether the transaction has changed one of these tags."""
        return not self.names.isdisjoint(names)

    def is_waiting(self) -> bool:
        """Return whether the transaction has neither committed nor rolled back."""
        return not self._has_run and in_transaction(self.connection) and self._is_registered()

    def is_open(self) -> bool:
        """Return whether the transaction may hold uncommitted changes."""
        return self.is_waiting()

    def is_committed(self) -> bool:
        """Return whether the transaction has committed, or would have outside a ``TestCase``."""
        return self._has_run or (not in_transaction(self.connection) and self._is_registered())

    def _is_registered(self) -> bool:
        return any(entry[1] == self.run for entry in self.connection.run_on_commit)


class ObjectTransaction(DeferredInvalidation):
    """Stands for a ``kv.atomic()`` block, which has no connection. The package of models has the subclass."""

    def invalidate_at_commit(self, names: Collection[str], invalidate: Invalidate) -> None:
        """Call ``invalidate(names)`` once the block has committed."""
        raise NotImplementedError


class _ManualInvalidation(DeferredInvalidation):
    """Runs when a transaction with autocommit off ends, even by a rollback.

    Parts of it may have been committed before: by raw SQL, by DDL on MySQL, or by an ``atomic`` block on SQLite.
    """

    was_committed = False

    def is_waiting(self) -> bool:
        return not self._has_run

    def is_open(self) -> bool:
        return not self._has_run and not _is_idle(self.connection.connection)

    def is_committed(self) -> bool:
        return self.was_committed if self._has_run else not self.is_open()


class _ManualTransaction:
    """Shadows the methods of one connection object that end its transaction, since Django announces no manual commit.

    The public methods call these. A site may have bound a public one before its first write.
    """

    def __init__(self, connection: Any) -> None:
        self.invalidations: dict[Invalidate, _ManualInvalidation] = {}
        self._connection = connection
        self._shadows: dict[str, object] = {
            name: partial(self._call_and_watch, name, getattr(connection, name))
            for name in ("_commit", "_rollback", "_close", "_set_autocommit")
        }
        self._shadows["keyspace_transaction"] = self
        self._original_attributes = {name: value for name, value in vars(connection).items() if name in self._shadows}
        vars(connection).update(self._shadows)

    def _call_and_watch(self, name: str, method: Callable[..., object], *arguments: object) -> object:
        """Call one of the shadowed methods, and run the invalidations if it ends the transaction."""
        if name == "_close":  # it may fail, and commits nothing
            self._end(was_committed=False)
        result = method(*arguments)
        if arguments != (False,):  # turning autocommit on commits on SQLite and MySQL
            self._end(was_committed=name != "_rollback")
        return result

    def _end(self, *, was_committed: bool) -> None:
        """Restore the connection's own methods, and run the transaction's invalidations, even after a rollback.

        An invalidation that fails is only logged, so that the commit or rollback does not raise.
        """
        attributes = vars(self._connection)
        for name, shadow in self._shadows.items():
            if attributes.get(name) is shadow:  # otherwise a patch of the site's has replaced it
                del attributes[name]
                if name in self._original_attributes:
                    attributes[name] = self._original_attributes[name]
        while self.invalidations:
            _, invalidation = self.invalidations.popitem()
            invalidation.was_committed = was_committed
            try:
                invalidation.run()
            except KeyspaceError as error:
                logger.error("Tags could not be invalidated at the end of a transaction: %s", error)


def _is_idle(driver: Any) -> bool:
    """Return whether a driver's connection has begun no transaction. Django does not know, nor does every driver."""
    if hasattr(driver, "in_transaction"):  # SQLite, MySQL Connector
        return not driver.in_transaction
    return driver is None or not getattr(getattr(driver, "info", None), "transaction_status", True)  # psycopg


def is_manual(connection: Any) -> bool:
    """Return whether the site has turned autocommit off, outside a ``TestCase``."""
    if connection.in_atomic_block:
        return not connection.commit_on_exit and not in_test_case(connection)
    return not (connection.settings_dict["AUTOCOMMIT"] if connection.connection is None else connection.autocommit)


def in_transaction(connection: Any) -> bool:
    """Return whether a connection's writes wait for a commit. The blocks of a ``TestCase`` never commit, and do not count."""
    return not all(map(_is_of_test_case, connection.atomic_blocks)) or is_manual(connection)


def in_test_case(connection: Any) -> bool:
    """Return whether a ``TestCase`` keeps the connection from committing."""
    return any(map(_is_of_test_case, connection.atomic_blocks))


def _is_of_test_case(block: object) -> bool:
    return getattr(block, "_from_testcase", False)


def innermost_block(connection: Any) -> object:
    """Return the innermost open ``atomic`` block, or None."""
    return connection.atomic_blocks[-1] if connection.atomic_blocks else None


def outermost_block(connection: Any) -> object:
    """Return the outermost open ``atomic`` block, or None."""
    return connection.atomic_blocks[0] if connection.atomic_blocks else None


def savepoints_of_test_case(connection: Any) -> Sequence[str]:
    """Return the ids of the savepoints that a ``TestCase`` has opened. Its outermost block has none."""
    block_count = sum(map(_is_of_test_case, connection.atomic_blocks))
    return tuple(connection.savepoint_ids[: max(block_count - 1, 0)])


def is_aborted(connection: Any) -> bool:
    """Return whether a failed statement has made PostgreSQL give up the transaction. Django may not know."""
    status = getattr(getattr(connection.connection, "info", None), "transaction_status", None)
    return bool(connection.vendor == "postgresql" and status == _POSTGRESQL_IN_ERROR)


def open_savepoints(connection: Any) -> frozenset[str]:
    """Return the ids of the savepoints of a connection's open atomic blocks."""
    return frozenset(filter(None, connection.savepoint_ids))


def first_commit_hook(connection: Any) -> object:
    """Return the function that will run first after a commit, or None."""
    if not connection.run_on_commit:
        return None
    _, hook, *_ = connection.run_on_commit[0]
    return hook


def on_commit_first(connection: Any, hook: Callable[[], None], savepoints: frozenset[str]) -> None:
    """Like a robust ``on_commit`` inside some savepoints, but ahead of the site's hooks, which may fail and skip later ones."""
    connection.run_on_commit.insert(0, (set(savepoints), hook, True))


def on_commit_after_invalidations(connection: Any, hook: Callable[[], None]) -> None:
    """Add a robust hook to a transaction that has just committed: after its invalidations, and ahead of the site's hooks."""
    position = 0
    for count, (_, function, _) in enumerate(connection.run_on_commit, 1):
        if isinstance(getattr(function, "__self__", None), DeferredInvalidation):
            position = count
    connection.run_on_commit.insert(position, (set(), hook, True))


def commit_hooks(connection: Any) -> list[Any]:
    """Return a copy of a connection's commit hooks, for :func:`drop_commit_hooks`."""
    return list(connection.run_on_commit)


def drop_commit_hooks(connection: Any, earlier_hooks: list[Any], should_drop: Callable[[object], bool]) -> None:
    """Drop some of the commit hooks that were registered after ``earlier_hooks`` was copied."""
    # Only the functions keep their identity, since the rollback of a savepoint rebuilds each hook's tuple.
    earlier_ids = {id(function) for _, function, _ in earlier_hooks}
    hooks = connection.run_on_commit
    for position in reversed(range(len(hooks))):
        _, function, _ = hooks[position]
        if id(function) not in earlier_ids and should_drop(function):
            del hooks[position]


def open_transactions() -> list[Any]:
    """Return this thread's database connections that are in a transaction."""
    if "django.db" not in sys.modules or not settings.configured:
        return []
    from django.db import connections

    return list(filter(in_transaction, connections.all(initialized_only=True)))


def open_invalidations() -> Sequence[DeferredInvalidation]:
    """Return the invalidations of this context whose transactions may hold uncommitted changes."""
    return [invalidation for invalidation in _prune_waiting() if invalidation.is_open()] if _deferred.get() else ()


def _prune_waiting() -> tuple[DeferredInvalidation, ...]:
    """Forget this context's invalidations whose transactions have ended, and return the others."""
    waiting = tuple(invalidation for invalidation in _deferred.get() if invalidation.is_waiting())
    _deferred.set(waiting)
    return waiting


def watch(transaction: ObjectTransaction) -> None:
    """Add a ``kv.atomic()`` block to the transactions of this context."""
    _deferred.set((*_prune_waiting(), transaction))


def open_object_transactions() -> list[ObjectTransaction]:
    """Return the ``kv.atomic()`` block of this context, if one is open."""
    return [waiting for waiting in _deferred.get() if isinstance(waiting, ObjectTransaction) and waiting.is_waiting()]


def defer(connection: Any, names: Collection[str], invalidate: Invalidate) -> DeferredInvalidation:
    """Invalidate tags when a connection's transaction commits, together with the others of that transaction."""
    waiting = _prune_waiting()
    invalidation = next(
        (other for other in waiting if other.connection is connection and other.invalidate == invalidate), None
    )
    if invalidation is None:
        invalidation = _schedule(connection, invalidate)
        _deferred.set((*waiting, invalidation))
    invalidation.names.update(names)
    return invalidation


def _schedule(connection: Any, invalidate: Invalidate) -> DeferredInvalidation:
    """Return an invalidation, still without names, that will run at the end of the connection's transaction."""
    if is_manual(connection):
        transaction = vars(connection).get("keyspace_transaction") or _ManualTransaction(connection)
        return transaction.invalidations.setdefault(invalidate, _ManualInvalidation(connection, invalidate))
    invalidation = DeferredInvalidation(connection, invalidate)
    if in_test_case(connection):
        connection.on_commit(invalidation.run, robust=True)  # captureOnCommitCallbacks() looks only at the end
    else:  # later hooks must find no old values
        on_commit_first(connection, invalidation.run, open_savepoints(connection))
    return invalidation
