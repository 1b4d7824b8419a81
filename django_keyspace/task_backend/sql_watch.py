"""Learns how an SQL transaction ends.

Django announces only commits, and a dropped commit hook does not prove a rollback. So a watch shadows some methods of one
connection object, until that connection's transaction has ended.
"""

from collections.abc import Callable
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet

from django.db import DatabaseError

from django_keyspace._platform import register_at_fork
from django_keyspace.backend.tagging.transactions import is_aborted, is_manual, open_transactions, outermost_block

_ATTRIBUTE: Final = "keyspace_task_watch"
"""The attribute of a connection that has its watch."""

open_watches: Final[WeakSet[TransactionWatch]] = WeakSet()
"""Those of all threads. A watch lives no longer than its connection."""
_inherited_blocks: Final[WeakKeyDictionary[Any, object]] = WeakKeyDictionary()
"""For each connection that was in a transaction when this process was forked, the outermost block."""


class TransactionWatch:
    """Calls the methods of a subclass as the open transaction of a connection proceeds. They must not raise."""

    def __init__(self, connection: Any) -> None:
        self.connection = connection
        self.has_ended = False
        self._has_commit_failed = False
        self._positions: dict[str, int] = {}
        shadows = {
            "commit": self._commit,
            "rollback": self._rollback,
            "savepoint": self._savepoint,
            "savepoint_rollback": self._savepoint_rollback,
            "close": self._close,
        }
        self._methods: dict[str, Callable[..., Any]] = {name: getattr(connection, name) for name in shadows}
        self._shadows = shadows | {_ATTRIBUTE: self}
        self._sites_patches = {name: value for name, value in vars(connection).items() if name in shadows}
        vars(connection).update(self._shadows)
        open_watches.add(self)

    def position(self) -> int:
        """Return how many things have joined the transaction so far."""
        raise NotImplementedError

    def on_savepoint_rollback(self, savepoint_id: str, position: int) -> None:
        """Everything from a position on is undone, and the transaction goes on."""
        raise NotImplementedError

    def on_commit(self) -> None:
        """The transaction has committed. Django has not run its commit hooks yet."""
        raise NotImplementedError

    def on_rollback(self) -> None:
        """The transaction has certainly not committed, and never will."""
        raise NotImplementedError

    def on_unknown_outcome(self) -> None:
        """The commit was interrupted, or the connection was lost during it."""
        raise NotImplementedError

    def _commit(self) -> None:
        if self.connection.in_atomic_block:  # Django refuses the call
            self._methods["commit"]()
            return
        # PostgreSQL answers the commit of such a transaction with a rollback, and without an error.
        is_doomed = is_aborted(self.connection)
        try:
            self._methods["commit"]()
        except DatabaseError:
            # Django rolls back next. If that works, the database has refused the commit. If not, Django closes.
            self._has_commit_failed = True
            raise
        except BaseException:
            self._end(self.on_unknown_outcome)
            raise
        self._end(self.on_rollback if is_doomed else self.on_commit)

    def _rollback(self) -> None:
        self._methods["rollback"]()
        self._end(self.on_rollback)

    def _savepoint(self) -> Any:
        savepoint_id = self._methods["savepoint"]()
        self._positions[savepoint_id] = self.position()
        return savepoint_id

    def _savepoint_rollback(self, sid: str) -> None:
        self._methods["savepoint_rollback"](sid)
        if not self.has_ended:
            # An unknown savepoint is older than the watch.
            self.on_savepoint_rollback(sid, self._positions.get(sid, 0))

    def _close(self) -> None:
        try:
            self._methods["close"]()
        finally:
            # SQLite in memory ignores the call.
            if self.connection.connection is None or self.connection.closed_in_transaction:
                self._end(self.on_unknown_outcome if self._has_commit_failed else self.on_rollback)

    def _end(self, report: Callable[[], None]) -> None:
        if not self.has_ended:  # a site's patch may still call a shadow
            self.remove()
            report()

    def remove(self) -> None:
        """Restore the connection's own methods, and report nothing more."""
        self.has_ended = True
        open_watches.discard(self)
        attributes = vars(self.connection)
        for name, shadow in self._shadows.items():
            if attributes.get(name) is shadow:  # otherwise a patch of the site's has replaced it
                del attributes[name]
                if name in self._sites_patches:
                    attributes[name] = self._sites_patches[name]


def watch_of(connection: Any) -> Any:
    """Return the watch on a connection's transaction, or None."""
    return vars(connection).get(_ATTRIBUTE)


def followed_connection(database: str | None) -> Any:
    """Return this thread's connection to a database if it is in a transaction that can be followed, or else None.

    A connection without autocommit is always in a transaction, and a reader may never commit it.
    """
    for connection in open_transactions():
        if connection.alias == database and not is_manual(connection) and not connection.closed_in_transaction:
            is_parents = _inherited_blocks.get(connection) is outermost_block(connection)
            return None if is_parents else connection
    return None


def _forget_parents_transactions() -> None:
    """A forked child never sees their end, and must not take the closing of its copy for a rollback."""
    for watch in list(open_watches):
        watch.remove()
    for connection in open_transactions():
        _inherited_blocks[connection] = outermost_block(connection)


register_at_fork(after_in_child=_forget_parents_transactions)
