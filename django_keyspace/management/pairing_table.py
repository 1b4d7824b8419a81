"""Lets ``migrate`` create the table in which SQL records the site's durable stores. It never touches a store."""

import logging

from django.db import DEFAULT_DB_ALIAS, DatabaseError, connections, router

from django_keyspace.backend.aliases import keyspace_aliases, pairing_of
from django_keyspace.backend.pairing.sql_table import TABLE, can_have_table, create_table

logger = logging.getLogger("django_keyspace.backend")


def create_pairing_table(using: str) -> None:
    """Create the table in the database that was migrated, if that is the default one and an alias needs it."""
    connection = connections[using]
    if using != DEFAULT_DB_ALIAS or not can_have_table(connection):
        return
    if not any(map(pairing_of, keyspace_aliases())) or not router.allow_migrate(using, "django_keyspace"):
        return
    try:
        create_table(connection)
    except DatabaseError as error:  # another migrate may just have created it
        logger.warning("The table %s was not created. Without it, a lost store goes unnoticed: %s", TABLE, error)
