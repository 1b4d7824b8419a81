"""Reads the changes of a folder, a node or a cluster, one stream at a time."""

import os
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Final, Protocol

import msgpack

from django_keyspace._platform.freeze_guard import FreezeGuard
from django_keyspace.exceptions import StorageError, TooStale
from django_keyspace.operations import safe_read
from django_keyspace.store import Store
from django_keyspace.store.files.folder import DATA_FILE
from django_keyspace.store.reads.lasting_rows import Range
from django_keyspace.store.stores.changes import StoreChanges, StoreState
from django_keyspace.tools.targets import Target
from django_keyspace.tools.transfer.backup import NodeSource, ask, read_chunks, source_of

FROZEN_S = 10
"""A follower that is frozen for this long while it reads a folder is killed. It is not Final, because tests lower it."""
_ANY_READ: Final = ("exists", 0, b"backup")
_CATCH_UP_ATTEMPTS: Final = 20

type Stream = tuple[StoreState, Iterator[Range]]


class ChangeSource(Protocol):
    """The store to follow. After an error, it is closed, and a new one is made.

    Attributes:
        kind: ``folder``, ``node`` or ``cluster``.
        name: which folder or node is read, for display.
    """

    kind: str
    name: str

    def read(self, opening: bytes, after: int, start: bytes) -> AbstractContextManager[Stream]:
        """Yield a state with every write acknowledged so far, and its ranges. See ``StoreChanges`` for the arguments."""

    def close(self) -> None:
        """Release what it holds."""


def change_source(target: Target, member: str | None) -> ChangeSource:
    """Return the source for a target. In a cluster, that is the named member, or else a follower. Raises KeyspaceError."""
    source = source_of(target, member)
    if isinstance(source, NodeSource):
        return _NodeChanges(target, source)
    if target.store is None:
        raise StorageError(f"{target.name} cannot be followed.")
    return _FolderChanges(target.store)


def _ranges(chunks: Iterable[bytes]) -> Iterator[Range]:
    unpacker = msgpack.Unpacker(max_buffer_size=0)  # no limit but that of a value
    for chunk in chunks:
        unpacker.feed(chunk)
        yield from unpacker


class _FolderChanges:
    kind = "folder"

    def __init__(self, store: Store) -> None:
        self.name = store.path
        self._store = store
        self._guard = FreezeGuard(FROZEN_S)

    @contextmanager
    def read(self, opening: bytes, after: int, start: bytes) -> Iterator[Stream]:
        # While a read transaction is open, each write of the site lengthens the file.
        with self._guard.armed():
            self._store.reopen_if_replaced()
            # Opening would create an empty store.
            if not self._store.is_open and not os.path.exists(self._store.folder.file(DATA_FILE)):
                raise StorageError(
                    f"There is no store in {self.name} any more. Check the volume, or restore the archive."
                )
            with StoreChanges(self._store, opening, after, start) as changes:
                if changes.facts is None:
                    raise StorageError(f"The store {self.name} needed exclusive access.")
                yield changes.facts, _ranges(changes)

    def close(self) -> None:
        with self._guard.armed():
            self._store.shutdown()
        self._guard.close()


class _NodeChanges:
    """Stays with one node, since another one would have to send all rows."""

    def __init__(self, target: Target, node: NodeSource) -> None:
        self.kind = node.kind
        self.name = node.name
        self._engine = target.engine
        self._cluster_id = node.cluster_id
        self._connection = node.connect()

    @contextmanager
    def read(self, opening: bytes, after: int, start: bytes) -> Iterator[Stream]:
        if self.kind == "cluster":
            # A member that is cut off would otherwise look like an idle store.
            _, index, *_ = self._engine.execute(*safe_read(_ANY_READ))
            self._await_index(index)
        state = ask(self._connection, "changes_begin", opening, after, start)
        # Each member has its own store id.
        state["store_id"] = self._cluster_id or state["store_id"]
        yield state, _ranges(read_chunks(self._connection, state["copy"]))

    def _await_index(self, index: int) -> None:
        """Wait until the member has applied an entry. Raises :class:`TooStale` if that takes long."""
        call = ("at", "session", index, None, _ANY_READ)
        # A member waits only briefly, and the entry of a cache's write may still have to be synced.
        for _ in range(_CATCH_UP_ATTEMPTS - 1):
            with suppress(TooStale):
                ask(self._connection, *call)
                return
        ask(self._connection, *call)

    def close(self) -> None:
        self._connection.close()
