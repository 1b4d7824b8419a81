"""The client classes take their nodes and their database in each form of ``LOCATION``."""

from collections.abc import Iterator
from typing import Any

import pytest

from django_keyspace import keyspace
from django_keyspace.exceptions import ConfigurationError
from django_keyspace.kyoto import KyotoTycoon, TokyoTyrant
from django_keyspace.testing import running_node

CLIENTS = [(KyotoTycoon, "default_db"), (TokyoTyrant, "default_db"), (keyspace.Client, "database")]


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    with running_node(durability="none") as node:
        yield node.address


@pytest.mark.node
@pytest.mark.parametrize(("kind", "argument"), CLIENTS)
def test_a_client_changes_only_the_database_that_it_was_given(address: str, kind: Any, argument: str) -> None:
    witness = KyotoTycoon(f"keyspace://{address}")
    witness.set("session", "ada")
    for client in (
        kind(f"keyspace://{address}/3"),
        kind(f"{address}/3"),
        kind([f"keyspace://{address}/3"]),
        kind(f"keyspace://{address}/3", **{argument: 3}),
        kind(f"keyspace://{address}/0", **{argument: 3}),
        kind(address, **{argument: 3}),
    ):
        client.set("order", "paid")
        assert witness.get("order", db=3) == "paid"
        if kind is keyspace.Client:
            client.prune("")
        else:
            client.clear()
        assert [witness.keys(db=0), witness.keys(db=3)] == [["session"], []]


@pytest.mark.parametrize(("kind", "argument"), CLIENTS)
@pytest.mark.parametrize("database", [0, 5])
def test_two_different_databases_are_refused(kind: Any, argument: str, database: int) -> None:
    with pytest.raises(ConfigurationError, match=f"names database 3, but {argument} is {database}"):
        kind("keyspace://127.0.0.1:7080/3", **{argument: database})
