"""Generated chains of QuerySet methods give the same results on a key-value model and on PostgreSQL.

``KEYSPACE_CHAIN_SEEDS=100-3000`` runs other seeds.
"""

import contextlib
import os
import random
from collections.abc import Iterator
from typing import Any

import pytest
from django.core.exceptions import FieldError
from django.db import DatabaseError, connections
from django.db.utils import ConnectionHandler

from tests.kv import chains
from tests.kv.chain_models import KeyValue, Table, outcome
from tests.support.postgresql import running_postgresql

freeze_time = pytest.importorskip("freezegun").freeze_time
SEEDS = range(*map(int, os.environ.get("KEYSPACE_CHAIN_SEEDS", "6").split("-")))
ZONES = ["UTC", "Europe/Berlin", "America/Los_Angeles"]
OBJECTS = 12
STATEMENTS = 40
DATABASE = "chains"


class Router:
    def db_for_read(self, model: type, **hints: Any) -> str:
        return DATABASE

    db_for_write = db_for_read


@pytest.fixture(scope="module")
def postgresql(django_db_blocker: Any) -> Iterator[None]:
    with running_postgresql() as port, django_db_blocker.unblock():
        entry = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "postgres"}
        handler = ConnectionHandler({"default": entry | {"HOST": "127.0.0.1", "PORT": port}})
        connection = connections[DATABASE] = handler["default"]
        connection.alias = DATABASE
        try:
            with connection.schema_editor() as editor:
                editor.create_model(Table)
            yield
        finally:
            connection.close()
            del connections[DATABASE]


def differences(model: Any, seed: int) -> Iterator[str]:
    """Run a seed's program, and describe each statement with another result than the ORM's."""
    chance = random.Random(seed)
    program = [chains.creation(chance, pk) for pk in range(1, OBJECTS + 1)]
    program.append(chains.ADD_ZONES)
    program += [chains.statement(chance) for _ in range(STATEMENTS)]
    refused = 0
    for statement in program:
        try:
            theirs = outcome(Table, statement)
        except DatabaseError, FieldError, ValueError:  # the last for the year 0
            refused += 1
            continue
        try:
            ours = outcome(model, statement)
        except Exception as error:
            ours = repr(error)
        if ours != theirs:
            yield f"{statement}\n  ours:   {ours}\n  theirs: {theirs}"
    assert refused < STATEMENTS / 3, "the ORM refuses too many statements for the comparison to mean much"


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_generated_chains(postgresql: None, embedded_alias: None, settings: Any, seed: int) -> None:
    settings.DATABASE_ROUTERS = [Router()]
    settings.TIME_ZONE = ZONES[seed % 3]
    Table.objects.all().delete()
    # The database's clock is not frozen, but both clocks are later than all values.
    with freeze_time("2031-05-06 07:08") if seed % 2 else contextlib.nullcontext():
        difference = next(differences(KeyValue, seed), None)
    assert difference is None, difference
