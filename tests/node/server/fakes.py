"""A server in the test's process, over a fake log and store."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from typing import Any

import pytest

from django_keyspace.client.remote import RemoteEngine
from django_keyspace.exceptions import (
    KeyspaceError,
)
from django_keyspace.node.server.server import Server
from django_keyspace.node.settings.config import NodeConfig
from django_keyspace.operations import Limits
from django_keyspace.protocol.addresses import parse_location


class FakeLog:
    """A log that answers when the test says so."""

    gives_claims = confirms_leader = False
    grantor = None

    def __init__(self, store: Any) -> None:
        self.store, self.reads = store, self
        self.proposed: list[tuple[Sequence[Any], Any]] = []
        self.barriers: list[Any] = []
        self.reads_wait = False
        self.asked: list[Any] = []
        self.refusals: list[KeyspaceError] = []
        self.committed: list[Any] = []
        self.at_once_results: list[Any] = []

    def propose(self, calls: Sequence[Any], size_bytes: int, done: Any, writer: int = 0) -> None:
        if self.refusals:
            raise self.refusals.pop()
        self.proposed.append((calls, done))

    def write_at_once(self, call: Any, size_bytes: int, writer: int) -> list[Any] | None:
        return [self.at_once_results.pop(0)] if self.at_once_results else None

    def at_once(self, level: str, min_index: int, max_staleness_ms: int | None) -> Any:
        self.asked.append((level, min_index, max_staleness_ms))
        return None if self.reads_wait else self.store

    def read(
        self, level: str, ready: Any, min_index: int = 0, max_staleness_ms: int | None = None, call: Any = None
    ) -> None:
        if self.reads_wait:
            self.barriers.append(ready)
        else:
            ready(self.store)

    def let_read(self, number: int, view: Any) -> None:
        self.barriers[number](view)
        for callback in self.committed:
            callback(0)

    def on_commit(self, callback: Any) -> None:
        self.committed.append(callback)

    @property
    def pending_calls(self) -> int:
        return len(self.proposed)

    async def answer(self, result: Any) -> None:
        """Answer the oldest write that has come, waiting for it if need be."""
        while not self.proposed:
            await asyncio.sleep(0.001)
        _, done = self.proposed.pop(0)
        done([result])
        for callback in self.committed:
            callback(1)


class FakeStore:
    def __init__(self) -> None:
        self.result: Any = b"record"

    def read(self, name: str, *arguments: Any) -> Any:
        if isinstance(self.result, Exception):
            raise self.result
        return self.result

    def read_transaction(self, what: str, do: Any) -> None:
        """No-op: every write is estimated to need no memory."""

    def answer(self, call: Any) -> Any:
        return self.read(*call), 7, 30, "n1"

    def log_time_ms(self) -> int:
        return 1_700_000_000_000


class Setting:
    """A running server, its parts, and an engine."""

    def __init__(self) -> None:
        self.store = FakeStore()
        self.log = FakeLog(self.store)
        config = NodeConfig("n1", "127.0.0.1", 0, "nowhere", connections_max=3)
        self.server = Server(config, self.store, self.log, Limits())

    async def start(self) -> None:
        self.address = await self.server.listen()
        self.engine = self.new_engine()

    def new_engine(self, timeout_ms: int = 5000) -> RemoteEngine:
        return RemoteEngine(parse_location(f"keyspace://{self.address}/0").endpoints, timeout_ms=timeout_ms)


@pytest.fixture
async def setting() -> AsyncIterator[Setting]:
    setting = Setting()
    await setting.start()
    yield setting
    setting.engine.close()
    await setting.server.stop()
