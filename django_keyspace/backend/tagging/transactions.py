"""Defers invalidations until the database transaction that caused them commits.

All access to Django's undocumented state of transactions is here, also that of ``kv/persistence/rollbacks.py``.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Sequence
from contextvars import ContextVar
from typing import Any, Final

from django.conf import settings

from django_keyspace.exceptions import NotSupported

Invalidate = Callable[[Collection[str]], object]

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

    def is_open(self) -> bool:
        """Return whether the transaction has neither committed nor rolled back."""
        return not self._has_run and in_transaction(self.connection) and self._is_registered()

    def is_committed(self) -> bool:
        """Return whether the transaction has committed, or would have outside a ``TestCase``."""
        return self._has_run or (not in_transaction(self.connection) and self._is_registered())

    def _is_registered(self) -> bool:
        return any(entry[1] == self.run for entry in self.connection.run_on_commit)


def in_transaction(connection: Any) -> bool:
    """Return whether a connection is in an ``atomic`` block other than those of a ``TestCase``, which never commit."""
    return not all(map(_is_of_test_case, connection.atomic_blocks))


def in_test_case(connection: Any) -> bool:
    """Return whether a ``TestCase`` keeps the connection from committing."""
    return any(map(_is_of_test_case, connection.atomic_blocks))


def _is_of_test_case(block: object) -> bool:
    return getattr(block, "_from_testcase", False)


def innermost_block(connection: Any) -> object:
    """Return the innermost open ``atomic`` block, or None."""
    return connection.atomic_blocks[-1] if connection.atomic_blocks else None


def require_autocommit(connection: Any) -> None:
    """Raise NotSupported if the site commits by hand. Django announces no such commit, so no invalidation could follow it."""
    if _is_manual(connection):
        raise NotSupported(
            f"Tags cannot follow a transaction of the database {connection.alias!r} while its autocommit is off, because Django "
            "does not announce the commit. Roll back, and use transaction.atomic() with autocommit on. If the models are neither "
            "registered nor tracked, you can also invalidate right after commit()."
        )


def _is_manual(connection: Any) -> bool:
    """Return whether autocommit is off for another reason than an ``atomic`` block."""
    if connection.connection is None:
        return False
    return not (connection.commit_on_exit if connection.in_atomic_block else connection.autocommit)


def open_savepoints(connection: Any) -> frozenset[str]:
    """Return the ids of the savepoints of a connection's open atomic blocks."""
    return frozenset(filter(None, connection.savepoint_ids))


def first_commit_hook(connection: Any) -> object:
    """Return the function that will run first after a commit, or None."""
    return connection.run_on_commit[0][1] if connection.run_on_commit else None


def on_commit_first(connection: Any, hook: Callable[[], None], savepoints: frozenset[str]) -> None:
    """Like a robust ``on_commit`` inside some savepoints, but ahead of the site's hooks, which may fail and skip later ones."""
    connection.run_on_commit.insert(0, (set(savepoints), hook, True))


def open_transactions() -> list[Any]:
    """Return this thread's database connections that are in a transaction. Raises NotSupported for a manual one."""
    connections = _connections()
    for connection in filter(_in_manual_transaction, connections):
        require_autocommit(connection)
    return list(filter(in_transaction, connections))


def has_manual_transaction() -> bool:
    """Return whether this thread has begun a transaction with autocommit off."""
    return any(map(_in_manual_transaction, _connections()))


def _in_manual_transaction(connection: Any) -> bool:
    """Ask the driver, since Django does not know. A driver that cannot tell counts as idle."""
    if not _is_manual(connection):
        return False
    driver = connection.connection
    return bool(
        getattr(driver, "in_transaction", False)  # SQLite, MySQL Connector
        or getattr(getattr(driver, "info", None), "transaction_status", False)  # psycopg
        or getattr(driver, "transaction_in_progress", False)  # Oracle
    )


def _connections() -> Sequence[Any]:
    if "django.db" not in sys.modules or not settings.configured:
        return ()
    from django.db import connections

    return connections.all(initialized_only=True)


def open_invalidations() -> Sequence[DeferredInvalidation]:
    """Return the invalidations that wait for a commit in this context."""
    deferred = _deferred.get()
    if deferred:
        deferred = tuple(invalidation for invalidation in deferred if invalidation.is_open())
        _deferred.set(deferred)
    return deferred


def defer(connection: Any, names: Collection[str], invalidate: Invalidate) -> DeferredInvalidation:
    """Invalidate tags when a connection's transaction commits, together with the others of that transaction."""
    waiting = open_invalidations()
    found = next((each for each in waiting if each.connection is connection and each.invalidate == invalidate), None)
    if found is None:
        found = DeferredInvalidation(connection, invalidate)
        if in_test_case(connection):
            connection.on_commit(found.run, robust=True)  # captureOnCommitCallbacks() looks only at the end
        else:
            on_commit_first(connection, found.run, open_savepoints(connection))  # later hooks must find no old values
        _deferred.set((*waiting, found))
    found.names.update(names)
    return found
