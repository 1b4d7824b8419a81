"""PostgreSQL tells a lost store from staging, for a user without special rights."""

import asyncio
import secrets
from collections.abc import Iterator
from typing import Any

import pytest
from django.db import transaction

from django_keyspace.exceptions import WrongStore
from tests.backend.pairing.conftest import Site
from tests.support.postgresql import running_postgresql

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def port() -> Iterator[int]:
    with running_postgresql() as server_port:
        yield server_port


def as_superuser(port: int, *statements: str, database: str = "postgres") -> None:
    import psycopg

    with psycopg.connect(host="127.0.0.1", port=port, user="postgres", dbname=database, autocommit=True) as connection:
        for statement in statements:
            connection.execute(statement)


@pytest.fixture
def database(site: Site, port: int) -> dict[str, Any]:
    """The settings of a new database, on which the site has been migrated."""
    name = f"shop_{secrets.token_hex(4)}"
    as_superuser(port, f"CREATE ROLE {name} LOGIN", f"CREATE DATABASE {name} OWNER {name}")
    database = {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": "127.0.0.1",
        "PORT": port,
        "NAME": name,
        "USER": name,
    }
    site.use_sql(database)
    site.start()
    site.migrate()
    site.migrate()
    return database


@pytest.mark.parametrize("may_ask_server", [True, False])
def test_a_lost_store_is_refused_and_staging_is_not(site: Site, database: dict[str, Any], may_ask_server: bool) -> None:
    name = database["NAME"]
    if not may_ask_server:
        as_superuser(database["PORT"], "REVOKE EXECUTE ON FUNCTION pg_control_system() FROM PUBLIC", database=name)
    site.order()
    site.start("empty")
    with pytest.raises(WrongStore):
        asyncio.run(site.members.acount())
    site.drop_connection()
    as_superuser(
        database["PORT"],
        f"ALTER DATABASE {name} RENAME TO {name}_production",
        f"CREATE DATABASE {name} TEMPLATE {name}_production OWNER {name}",
    )
    site.start("staging")
    assert site.order() == 1
    assert len(site.rows()) == 2


def test_a_rollback_does_not_undo_the_record(site: Site, database: dict[str, Any]) -> None:
    with transaction.atomic():
        site.records.set("tip", "text")
        transaction.set_rollback(True)
    assert len(site.rows()) == 1


def test_the_store_works_while_the_database_refuses_connections(site: Site, database: dict[str, Any]) -> None:
    site.drop_connection()
    as_superuser(database["PORT"], f"ALTER ROLE {database['USER']} NOLOGIN")
    assert site.order() == 1
    as_superuser(database["PORT"], f"ALTER ROLE {database['USER']} LOGIN")
    site.start()
    assert site.order() == 2
    assert len(site.rows()) == 1
