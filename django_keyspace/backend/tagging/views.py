"""Tells SQL views from tables. No statement writes a view, so its own tag is never invalidated."""

from contextlib import closing
from typing import Any, Final

from django_keyspace.backend.tagging.tables import plain_name

# Unlike Django's introspection, this sees other schemas. A materialized view counts as a table, since REFRESH names it.
_POSTGRESQL_QUERY: Final = "SELECT relkind = 'v' FROM pg_catalog.pg_class WHERE oid = to_regclass(%s)"


class Views:
    """Asks each database once whether a name stands for a view."""

    def __init__(self) -> None:
        self._is_view: dict[tuple[str, str], bool] = {}

    def is_view(self, connection: Any, db_table: str) -> bool:
        """Return whether a model's ``db_table`` is a view in a connection's database."""
        key = connection.alias, db_table
        if key not in self._is_view:
            is_view = _ask_database(connection, db_table)
            if is_view is None:  # a migration may still create it
                return False
            self._is_view[key] = is_view
        return self._is_view[key]


def _ask_database(connection: Any, db_table: str) -> bool | None:
    """Return whether a name stands for a view, or None if the database does not know it."""
    # The driver's own cursor passes no execute wrapper, and assertNumQueries() does not count its queries.
    with connection.wrap_database_errors, closing(connection.create_cursor()) as cursor:
        if connection.vendor == "postgresql":
            cursor.execute(_POSTGRESQL_QUERY, [connection.ops.quote_name(db_table)])
            row = cursor.fetchone()
            return None if row is None else bool(row[0])
        tables = connection.introspection.get_table_list(cursor)
    return next((table.type == "v" for table in tables if table.name.lower() == plain_name(db_table)), None)
