"""The three kinds of places that a command works on, empty for each test."""

import contextlib
import io
import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from django.core.management import call_command
from django.core.management.base import CommandError

from django_keyspace.client.embedded import EmbeddedEngine, Engine
from django_keyspace.client.remote import remote_engine
from django_keyspace.store import open_store
from django_keyspace.store.stores.registry import forget_store
from django_keyspace.testing import RunningCluster, RunningNode, running_cluster, running_node

CLUSTER = pytest.param("cluster", marks=[pytest.mark.slow, pytest.mark.node])
KINDS = ("folder", pytest.param("node", marks=pytest.mark.node), CLUSTER)


@dataclass(frozen=True)
class Place:
    """A target for commands: its kind, its ``--location``, and direct access to its data."""

    kind: str
    location: str
    engine: Engine

    def put(self, key: str, text: str, database: int = 0, **options: Any) -> None:
        call = (
            "set",
            database,
            key.encode(),
            (2, options.get("flags", 0), text.encode()),
            options.get("expire"),
            "always",
        )
        assert self.engine.execute(*call) is True

    def has(self, key: str, database: int = 0) -> bool:
        return bool(self.engine.execute("exists", database, key.encode()))


@dataclass(frozen=True)
class Ran:
    """What a command wrote, and how it ended."""

    out: str
    error: str | None
    code: int
    err: str

    @property
    def json(self) -> Any:
        assert self.error is None, self.error
        return json.loads(self.out)


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def run(name: str, *arguments: object, on_terminal: bool = False, **options: Any) -> Ran:
    out, err = io.StringIO(), Terminal() if on_terminal else io.StringIO()
    try:
        call_command(name, *map(str, arguments), stdout=out, stderr=err, no_color=True, **options)
    except CommandError as error:
        return Ran(out.getvalue(), str(error), error.returncode, err.getvalue())
    except SystemExit as end:
        return Ran(out.getvalue(), None, int(end.code or 0), err.getvalue())
    return Ran(out.getvalue(), None, 0, err.getvalue())


@pytest.fixture(scope="session")
def one_node() -> Iterator[RunningNode]:
    with running_node(http="127.0.0.1:0") as node:
        yield node


@pytest.fixture(scope="session")
def three_nodes() -> Iterator[RunningCluster]:
    with running_cluster(3, http="127.0.0.1:0") as cluster:
        cluster.leader()
        yield cluster


@contextlib.contextmanager
def place_of(kind: str, request: pytest.FixtureRequest, folder: Path) -> Iterator[Place]:
    if kind == "folder":
        store = open_store(folder)
        store.read("status")
        try:
            yield Place(kind, str(folder), EmbeddedEngine(store))
        finally:
            forget_store(store)
        return
    running = request.getfixturevalue("one_node" if kind == "node" else "three_nodes")
    engine = remote_engine(running.location, timeout_ms=20_000)
    for database in (0, 1, 2, 1024):
        engine.execute("clear", database, True)
        engine.execute("clear_expiries", database)
    yield Place(kind, running.location, engine)


@pytest.fixture(params=KINDS)
def place(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Place]:
    with place_of(request.param, request, tmp_path / "place") as found:
        yield found


def alias_at(location: object, **options: Any) -> dict[str, Any]:
    """An entry of CACHES whose records are never evicted, unless the options say otherwise."""
    backend = "django_keyspace.backend.KeyspaceCache"
    return {"BACKEND": backend, "LOCATION": str(location), "TIMEOUT": None, "OPTIONS": {"evictable": False, **options}}
