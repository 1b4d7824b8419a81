"""What the figures for operators need of a store. ``BaseStore`` and ``WritableStore`` explain the members."""

from collections.abc import Callable
from typing import Any, Protocol

from django_keyspace.store.environment.environment import Environment
from django_keyspace.store.options import StoreOptions


class ReadableStore(Protocol):
    """Any open store."""

    path: str
    options: StoreOptions

    def read_transaction[T](self, what: str, do: Callable[[Any, Environment], T]) -> T:
        """Call a function in a read transaction."""

    def read_ahead(self) -> None:
        """Prepare for a pass over the whole store."""

    def _now(self, txn: Any) -> int:
        """Return the time by which records expire in a read transaction."""


class LimitedStore(ReadableStore, Protocol):
    """A store that this process writes to, and whose limit it therefore knows."""

    def read(self, name: str, *arguments: Any) -> Any:
        """Run one reading operation."""

    def capacity_bytes(self) -> int:
        """Return how much non-evictable data fits."""
