"""A cache in a folder or on a node, and processes that use it."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.client.remote import RemoteEngine
from django_keyspace.protocol.addresses import parse_location
from django_keyspace.testing import RunningNode, running_node
from tests.support.aliases import DATABASE, alias_params


@pytest.fixture(scope="session")
def lasting_node() -> Iterator[RunningNode]:
    """A node that stays up for all tests."""
    with running_node() as node:
        yield node


@pytest.fixture(params=["embedded", pytest.param("node", marks=pytest.mark.node)])
def location(request: pytest.FixtureRequest, store_folder: Path) -> str:
    """An empty cache location: a folder or a node."""
    if request.param == "embedded":
        return str(store_folder)
    node: RunningNode = request.getfixturevalue("lasting_node")
    engine = RemoteEngine(parse_location(node.location).endpoints, timeout_ms=60_000)
    engine.execute("batch", [("clear", database, True) for database in (0, DATABASE)])
    engine.close()
    return node.location


@pytest.fixture
def cache(location: str) -> Iterator[KeyspaceCache]:
    """A cache at that place. Another one shares its keys if it has the same ``alias_params()``."""
    cache = KeyspaceCache(location, alias_params())
    yield cache
    cache.shutdown()
