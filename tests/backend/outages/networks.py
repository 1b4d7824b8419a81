"""A node behind a network that lets chosen calls time out."""

import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.backend.outages import bypass
from django_keyspace.client import remote
from django_keyspace.client.remote import RemoteEngine
from django_keyspace.exceptions import DeadlineExceeded, KeyspaceError
from django_keyspace.operations import Call
from django_keyspace.testing import RunningNode, running_node
from tests.support.cleanup import drop_pending_deletes


class Network:
    """Lets chosen calls time out without a wait, and records those of the test's own thread."""

    def __init__(self) -> None:
        self.hangs: Callable[[Call], bool] = lambda call: False
        self.error_class: type[KeyspaceError] = DeadlineExceeded
        self.waits: list[str] = []

    def carry(self, call: Call) -> None:
        if self.hangs(call):
            if not threading.current_thread().name.startswith("keyspace-"):
                self.waits.append(call[0])
            raise self.error_class("No answer.")

    def cut(self) -> None:
        self.hangs = lambda call: True

    def mend(self) -> None:
        self.hangs = lambda call: False


@pytest.fixture(scope="module")
def node() -> Iterator[RunningNode]:
    with running_node() as found:
        yield found


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch) -> Iterator[Network]:
    found, execute, aexecute = Network(), RemoteEngine.execute, RemoteEngine.aexecute
    monkeypatch.setattr(RemoteEngine, "execute", lambda engine, *call: found.carry(call) or execute(engine, *call))
    monkeypatch.setattr(RemoteEngine, "aexecute", lambda engine, *call: found.carry(call) or aexecute(engine, *call))
    monkeypatch.setattr(remote, "_engines", {})
    monkeypatch.setattr("django_keyspace.backend.alias_state._states", {})
    monkeypatch.setattr(bypass, "_SLOW_S", 0)
    monkeypatch.setattr(bypass, "GRACE_S", 0)
    yield found
    drop_pending_deletes()
    for engine in remote._engines.values():
        engine.close()


def cache_of(location: object, **options: Any) -> KeyspaceCache:
    return KeyspaceCache(str(location), {"OPTIONS": {"on_error": "miss", "timeout_ms": 60_000} | options})
