"""Tells whether a cache answers a read from its memory."""

from collections.abc import Awaitable, Callable
from typing import Any

from django_keyspace.backend import KeyspaceCache
from django_keyspace.client.leased_engine import LeasedEngine
from tests.support.waiting import await_condition


class CountingEngine:
    """Counts the calls that pass through it."""

    def __init__(self, engine: Any) -> None:
        self._engine = engine
        self.calls = 0

    def execute(self, *call: Any) -> Any:
        self.calls += 1
        return self._engine.execute(*call)

    def aexecute(self, *call: Any) -> Awaitable[Any]:
        self.calls += 1
        return self._engine.aexecute(*call)


def round_trips(cache: KeyspaceCache) -> int:
    """Return how many calls the cache has sent to its nodes since this was first called for its alias."""
    engine = cache._alias_state.pending.engine
    assert isinstance(engine, LeasedEngine)
    if not isinstance(engine.engine, CountingEngine):
        engine.engine = CountingEngine(engine.engine)
    return engine.engine.calls


def is_from_memory(cache: KeyspaceCache, read: Callable[[], object]) -> bool:
    """Make a read, and return whether it has needed no round trip."""
    before = round_trips(cache)
    read()
    return round_trips(cache) == before


def make_popular(cache: KeyspaceCache, read: Callable[[], object]) -> None:
    """Repeat a read until it is answered from memory."""
    await_condition(lambda: any(is_from_memory(cache, read) for _ in range(100)))
