"""A store that is written by a log."""

import struct
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from django_keyspace.operations import LEFTOVERS_SINCE, SESSION_ID_BYTES
from django_keyspace.store import StoreOptions
from django_keyspace.store.stores.replicated import ReplicatedStore
from tests.store.helpers import MIB, val
from tests.store.strategies import START_MS


class Logged(NamedTuple):
    """An entry."""

    index: int  # type: ignore[assignment]
    log_ms: int
    calls: Sequence[Any]
    version: int = LEFTOVERS_SINCE


def options(**more: Any) -> StoreOptions:
    return StoreOptions(
        **{"durability": "none", "databases": 2, "map_bytes": 64 * MIB, "replicated": True, **more},
    )


def set_call(key: bytes, payload: bytes = b"v", expire: Any = None, *, kept: bool = False, database: int = 0) -> Any:
    return ("set", database, key, val(payload, kept=kept), expire, "always")


def session_id(number: int = 1, birth_ms: int = START_MS) -> bytes:
    return struct.pack(">Q", birth_ms) + bytes([number]) * (SESSION_ID_BYTES - 8)


def once(call: Any, sequence: int = 1, session: bytes | None = None, *, again: bool = False) -> Any:
    return ("once", session or session_id(), sequence, 1, again, call, None)


Make = Callable[..., ReplicatedStore]


@pytest.fixture
def make(tmp_path: Path) -> Iterator[Make]:
    """Makes stores, each in a folder of its own unless it is given one."""
    made: list[ReplicatedStore] = []

    def make_store(name: str = "", **more: Any) -> ReplicatedStore:
        store = ReplicatedStore(str(tmp_path / (name or f"s{len(made)}")), options(**more), boot="boot-1")
        made.append(store)
        return store

    yield make_store
    for store in made:
        store.end("the test is over", clean=False)


def write(store: ReplicatedStore, *calls: Any, log_ms: int = START_MS) -> list[Any]:
    """Apply one entry; its results."""
    return store.apply_entries([Logged(store.applied_index + 1, log_ms, calls)])[0]
