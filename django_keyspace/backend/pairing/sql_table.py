"""The SQL table that records the id of each durable alias's store, in SQLite and PostgreSQL.

A row counts only in the very database that it was written to, so that a copy for staging starts without one. Its key therefore
includes something that a copy does not inherit. For other databases, nothing of that kind is known.

The table has no model and no migration, because ``flush`` and ``dumpdata`` must leave it alone.
"""

import contextlib
import os
from collections.abc import Iterator
from datetime import UTC, datetime
from hashlib import blake2b
from typing import Any, Final, NamedTuple, Self
from urllib.parse import unquote, urlsplit

from django.db import DEFAULT_DB_ALIAS, connections, transaction
from django.db.backends.base.base import NO_DB_ALIAS, BaseDatabaseWrapper

TABLE: Final = "django_keyspace_pairing"
_CREATE: Final = f"""
    CREATE TABLE {TABLE} (
        site varchar(32) NOT NULL PRIMARY KEY,
        alias text NOT NULL,
        store_id varchar(32) NOT NULL,
        location text NOT NULL,
        recorded_at text NOT NULL
    )
"""
_SELECT: Final = f"SELECT store_id, location, recorded_at FROM {TABLE} WHERE site = %s"
_UPSERT: Final = f"""
    INSERT INTO {TABLE} (site, alias, store_id, location, recorded_at) VALUES (%s, %s, %s, %s, %s)
    ON CONFLICT (site) DO UPDATE
    SET store_id = excluded.store_id, location = excluded.location, recorded_at = excluded.recorded_at
"""
_IF_SAME_STORE: Final = f"WHERE {TABLE}.store_id = excluded.store_id"
_FIND_TABLE: Final = frozendict(
    sqlite="SELECT 1 FROM sqlite_master WHERE type = 'table' AND name = %s",
    postgresql="SELECT 1 WHERE to_regclass(%s) IS NOT NULL",
)
_SQLITE_LOCK_WAIT_S: Final = 1.0
"""Short, because a writer that waits for SQLite's lock keeps new readers out."""
_CONNECT_TIMEOUT_S: Final = 10


class Row(NamedTuple):
    """What SQL has recorded about a store. ``location`` and ``recorded_at`` are for messages."""

    store_id: str
    location: str
    recorded_at: str


class Lookup(NamedTuple):
    """The result of looking for a site's row."""

    has_table: bool
    row: Row | None = None


class SqlTable:
    """The table in the site's default database.

    Each method opens a connection of its own, blocks until SQL replies, and raises the errors of Django's backend.

    Attributes:
        address: where the settings place the database.
        is_sqlite: False for PostgreSQL.
    """

    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        self._connection_class = type(connection)
        self._settings = dict(connection.settings_dict)
        self.is_sqlite = connection.vendor == "sqlite"
        options = self._settings["OPTIONS"]
        if self.is_sqlite:
            self.address = _sqlite_path(os.fspath(self._settings["NAME"]))
            options = {**options, "timeout": _SQLITE_LOCK_WAIT_S}
        else:
            parts = [self._settings["HOST"], self._settings["PORT"], self._settings["NAME"], options.get("service")]
            self.address = " ".join(str(part or "") for part in parts)
            options = {"connect_timeout": _CONNECT_TIMEOUT_S, **options}
        self._settings |= {"OPTIONS": options, "AUTOCOMMIT": True}

    @classmethod
    def of_site(cls) -> Self | None:
        """Return the site's table, which may not exist yet, or None if its default database cannot have one."""
        connection = connections[DEFAULT_DB_ALIAS]
        return cls(connection) if can_have_table(connection) else None

    def look_up(self, site: str) -> Lookup:
        """Return the row of a site, which is given by its digest."""
        with self._open_table() as cursor:
            if cursor is None:
                return Lookup(has_table=False)
            return _select(cursor, self._row_key(cursor, site))

    def record(self, site: str, alias: str, store_id: str, location: str, *, replaces: bool = False) -> Lookup:
        """Write a site's row, and return the row that it has afterwards. That of another store stays, unless ``replaces``."""
        with self._open_table() as cursor:
            if cursor is None:
                return Lookup(has_table=False)
            row_key = self._row_key(cursor, site)
            now = f"{datetime.now(UTC):%Y-%m-%d %H:%M} UTC"
            statement = _UPSERT if replaces else f"{_UPSERT} {_IF_SAME_STORE}"
            cursor.execute(statement, [row_key, alias, store_id, location, now])
            return _select(cursor, row_key)

    @contextlib.contextmanager
    def _open_table(self) -> Iterator[Any]:
        """Yield a cursor of a new connection, or None if the table does not exist."""
        if self.is_sqlite and not os.path.exists(self.address):  # connecting would create the file
            yield None
            return
        # Django uses this alias for its own connections on the side. They take no place in the site's pool.
        connection = self._connection_class(dict(self._settings), NO_DB_ALIAS)
        try:
            connection.ensure_connection()
            # Unlike cursor(), this does not warn while the apps are loading, and no tool counts its queries.
            with connection.wrap_database_errors, contextlib.closing(connection.create_cursor()) as cursor:
                yield cursor if _has_table(cursor, connection.vendor) else None
        finally:
            connection.close()

    def _row_key(self, cursor: Any, site: str) -> str:
        if self.is_sqlite:
            # The number of the device is left out, since it may change with a reboot.
            return digest_of(site, os.stat(self.address).st_ino)
        cursor.execute("SELECT oid FROM pg_database WHERE datname = current_database()")
        (database_oid,) = cursor.fetchone()
        cursor.execute("SELECT has_function_privilege('pg_control_system()', 'execute')")
        (may_ask_server,) = cursor.fetchone()
        if not may_ask_server:  # some hosting services revoke that right
            return digest_of(site, database_oid)
        cursor.execute("SELECT system_identifier FROM pg_control_system()")
        (server_id,) = cursor.fetchone()
        return digest_of(site, database_oid, server_id)


def digest_of(*parts: object) -> str:
    """Return 32 hexadecimal digits that stand for some texts, numbers and None."""
    return blake2b(ascii(parts).encode(), digest_size=16).hexdigest()


def can_have_table(connection: Any) -> bool:
    """Return whether a connection is to PostgreSQL, or to a file of SQLite."""
    if connection.vendor == "sqlite":
        return bool(connection.settings_dict["NAME"]) and not connection.is_in_memory_db()
    return bool(connection.vendor == "postgresql")


def create_table(connection: BaseDatabaseWrapper) -> None:
    """Create the table unless it exists. Raises DatabaseError, after which a surrounding transaction is still usable."""
    with connection.cursor() as cursor:
        if not _has_table(cursor, connection.vendor):
            with transaction.atomic(using=connection.alias):
                cursor.execute(_CREATE)


def _has_table(cursor: Any, vendor: str) -> bool:
    cursor.execute(_FIND_TABLE[vendor], [TABLE])
    return bool(cursor.fetchall())


def _select(cursor: Any, row_key: str) -> Lookup:
    cursor.execute(_SELECT, [row_key])
    rows = cursor.fetchall()
    return Lookup(has_table=True, row=Row(*rows[0]) if rows else None)


def _sqlite_path(name: str) -> str:
    """Return the real path of the file that SQLite's ``NAME`` stands for. That may be a URI."""
    path = unquote(urlsplit(name).path) if name.startswith("file:") else name
    return os.path.realpath(path)
