"""Deals with the rollback of an SQL transaction, in which objects take no part.

A block does not commit if the rollback is already certain. A later one logs a warning, since the writes stay.
Django has no rollback hook, but it drops the commit hooks of an atomic block that rolls back.
"""

import logging
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from django.db import connections
from django.db.transaction import TransactionManagementError

from django_keyspace._utils.redirects import sandboxes
from django_keyspace.backend.tagging.transactions import (
    first_commit_hook,
    on_commit_first,
    open_savepoints,
    open_transactions,
)

logger = logging.getLogger("django_keyspace.kv")

_is_warning_wanted: Final = ContextVar("django_keyspace_warns_on_rollback", default=True)


class _Transaction:
    """The labels of the models that were written in one transaction.

    As a commit hook, it lives as long as the transaction.
    """

    def __init__(self) -> None:
        self.labels: set[str] = set()
        self._has_warned = False

    def __call__(self) -> None:
        pass

    def warn(self) -> None:
        if not self._has_warned:
            self._has_warned = True
            logger.warning(
                "A database transaction was rolled back, but the changes to %s stay: key-value models take no part in "
                "transactions. Write them in transaction.on_commit().",
                ", ".join(sorted(self.labels)),
            )


class _Hook:
    """A commit hook for the writes inside some savepoints. It warns if it is dropped without being called."""

    def __init__(self, transaction: _Transaction, savepoints: frozenset[str]) -> None:
        self.transaction = transaction
        self.savepoints = savepoints
        self._finalizer = weakref.finalize(self, transaction.warn)
        self._finalizer.atexit = False

    def __call__(self) -> None:
        self._finalizer.detach()


def refuse_broken_transaction() -> None:
    """Raise TransactionManagementError if an open SQL transaction of this thread is marked for a rollback."""
    for connection in open_transactions():
        if connection.needs_rollback:
            raise TransactionManagementError(
                f"The transaction of the database {connection.alias!r} is going to roll back, because of set_rollback() "
                "or an error that was caught, so nothing in the kv.atomic() block was written. To go on after such an "
                "error, put the query in a transaction.atomic() of its own."
            )


def is_sql_transaction_broken() -> bool:
    """Return whether an open SQL transaction of this thread can no longer commit. This may send a query.

    The error that broke it must be raised. Otherwise Django rolls back in silence, and the caller reports a success.
    """
    for connection in open_transactions():
        # Django marks the transaction after a failed write of a model. PostgreSQL also aborts it after any other failed query.
        if connection.needs_rollback or (connection.connection is not None and not connection.is_usable()):
            return True
    return False


@contextmanager
def without_rollback_warning() -> Iterator[None]:
    """Exempt a block's writes from :func:`warn_on_rollback`, because the caller undoes them by itself."""
    token = _is_warning_wanted.set(False)
    try:
        yield
    finally:
        _is_warning_wanted.reset(token)


def warn_on_rollback(label: str) -> None:
    """Note a write to a model in the open transactions of this thread, so that a rollback logs a warning.

    Each transaction gets one ``_Transaction``, which collects the models' labels. A ``_Hook`` is registered for the
    open savepoints, and warns if Django drops it.
    """
    if sandboxes:  # tests roll back all the time
        return
    if not _is_warning_wanted.get():
        return
    for connection in connections.all(initialized_only=True):
        if not connection.in_atomic_block:
            continue
        latest_hook = first_commit_hook(connection)  # each of our hooks is put first
        savepoints = open_savepoints(connection)
        transaction = latest_hook.transaction if isinstance(latest_hook, _Hook) else latest_hook
        # This is the transaction's first write. Registered for no savepoint, the hook lasts until the transaction ends.
        if not isinstance(transaction, _Transaction):
            transaction = _Transaction()
            on_commit_first(connection, transaction, frozenset())
        transaction.labels.add(label)
        # A hook that was registered inside all these savepoints is already dropped if any of them rolls back.
        is_watched = isinstance(latest_hook, _Hook) and savepoints <= latest_hook.savepoints
        if not is_watched:
            on_commit_first(connection, _Hook(transaction, savepoints), savepoints)
