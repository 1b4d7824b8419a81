"""The base class of the execute wrappers that invalidate tags after SQL statements."""

import logging
from collections.abc import Callable, Collection, Iterator
from functools import lru_cache
from itertools import islice
from typing import Any, Final, Self

from django.db import connections
from django.db.backends.signals import connection_created

from django_keyspace._utils.rate_limited_log import RateLimitedLog
from django_keyspace.backend.tagging.tables import Access, Scanner

logger = logging.getLogger("django_keyspace.tags")

type Changed = Callable[[Collection[str], Any], None]
"""Gets the names of changed tags, and the database connection that changed them or None."""

_CACHED_SCANS_MAX: Final = 1024
_CACHED_SQL_LENGTH_MAX: Final = 16_000


class StatementWatcher:
    """An execute wrapper of every database connection. A subclass says which tags a statement changes."""

    def __init__(self, changed: Changed) -> None:
        self._changed = changed
        self._log = RateLimitedLog(logger)  # a log handler may itself write a watched table

    def _watch_connections(self) -> None:
        """Cover this thread's existing connections, and all that appear later."""
        connection_created.connect(self._install)
        for connection in connections.all(initialized_only=True):
            self._install(connection)

    def _install(self, connection: Any, **details: object) -> None:
        if self not in connection.execute_wrappers:
            connection.execute_wrappers.insert(0, self)  # an open execute_wrapper() block will pop the last one

    def _inspect(self, sql: str, connection: Any) -> Collection[str]:
        """Look at a statement that is about to run, and return the tags that it changes."""
        raise NotImplementedError

    def __call__(self, execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
        """Run a statement, and invalidate the tags that it changes."""
        connection = context["connection"]
        text = sql if type(sql) is str else _text_of(sql, connection)
        writes = self._inspect(text, connection)
        if not writes:
            return execute(sql, params, many, context)
        try:
            result = execute(sql, params, many, context)
            if connection.vendor == "sqlite" and not connection.in_atomic_block and context["cursor"].description:
                # SQLite commits a write with RETURNING at its last row, so fetch the rows before invalidating.
                result = context["cursor"].cursor = _FetchedCursor(context["cursor"])
            return result
        finally:  # a failed statement may have written some rows
            if logger.isEnabledFor(logging.DEBUG):
                message = f"A write invalidates {', '.join(sorted(writes))}: {text:.300}"
                self._log.log(logging.DEBUG, (message,), message)
            self._changed(writes, connection)


def cached_scan(scanner: Scanner) -> Callable[[str], Access]:
    """Return a scanner's ``scan``, which remembers its latest results."""
    remembering_scan = lru_cache(_CACHED_SCANS_MAX)(scanner.scan)

    # Very long statements are not cached, which bounds the cache's memory.
    def scan(sql: str) -> Access:
        return remembering_scan(sql) if len(sql) <= _CACHED_SQL_LENGTH_MAX else scanner.scan(sql)

    return scan


class _FetchedCursor:
    """Stands in for an SQLite cursor whose rows were fetched at once.

    SQLite commits a write with RETURNING when its last row is fetched, and the invalidation must follow the commit.
    """

    def __init__(self, wrapper: Any) -> None:
        self._wrapper = wrapper
        self._cursor = wrapper.cursor
        self._rows: Iterator[Any] = iter(wrapper.fetchall())

    def __getattr__(self, name: str) -> Any:
        if name.startswith("execute"):
            self._wrapper.cursor, self._rows = self._cursor, self._cursor
        return getattr(self._cursor, name)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        return next(self._rows)

    def fetchone(self) -> Any:
        return next(self._rows, None)

    def fetchmany(self, size: int | None = None) -> list[Any]:
        return list(islice(self._rows, self._cursor.arraysize if size is None else size))

    def fetchall(self) -> list[Any]:
        return list(self._rows)


def _text_of(sql: Any, connection: Any) -> str:
    """Return the text of a statement that is bytes, or was composed with psycopg."""
    if isinstance(sql, bytes):
        return sql.decode(errors="replace")
    return str(sql.as_string(connection.connection) if hasattr(sql, "as_string") else sql)
