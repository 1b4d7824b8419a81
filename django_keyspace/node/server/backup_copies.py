"""Streams consistent copies of a running node's store to clients, for backups.

A copy is the state of one read transaction: see ``store/files/backup.py``. It pins old pages for as long as it runs, so
a client that stops reading loses its copy. All copies are cancelled when the store must close its transactions, and the
clients then start again.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Iterator
from typing import Any, Final

from django_keyspace._utils.checksum import crc32
from django_keyspace.exceptions import InvalidArgument, KeyspaceError, Overloaded, StorageError
from django_keyspace.operations import Call
from django_keyspace.store import WritableStore
from django_keyspace.store.files.backup import StoreCopy

PIECE_BYTES: Final = 1024 * 1024
IDLE_S: Final = 30.0
"""A copy is cancelled after this long without a read."""
COPIES_MAX: Final = 8
CRC_BYTES: Final = 4

Answer = Callable[[Any], None]


def copy_store(store: WritableStore) -> StoreCopy:
    """Open a consistent copy of a store. Its ``facts`` describe the source.

    Arguments:
        store: an open store.
    """

    def facts(transaction: Any) -> dict[str, Any]:
        figures = store._opened().figures(transaction, 0)
        wanted = ("revision", "records", "records_by_database", "model_records_by_database", "expiries")
        return {name: value for name, value in figures.items() if name in wanted} | {
            "used_bytes": store._opened().data_bytes(transaction),  # a copy also holds what deletions have left
            "log_ms": figures["log_time_ms"],
            "store_id": store.folder.state.store_id,
        }

    return store.copy(facts)


class _Copy:
    """One copy that a client reads."""

    def __init__(self, copy: StoreCopy) -> None:
        self.copy = copy
        self.number = 0
        self.piece = b""
        self.is_busy = False
        self.timer: asyncio.TimerHandle | None = None
        self._source: Iterator[bytes] = iter(())

    def begin(self) -> dict[str, Any]:
        """Open the copy. Raises :class:`StorageError`."""
        self.copy.__enter__()
        if self.copy.facts is None:
            self.end()
            raise StorageError(
                "The backup was cancelled because the store had to close its transactions. Start it again."
            )
        self._source = iter(self.copy)
        facts: dict[str, Any] = self.copy.facts
        return facts

    def next_piece(self) -> bytes:
        """Return a checksum followed by the next piece, or empty bytes at the end. Raises :class:`StorageError`."""
        parts: list[bytes] = []
        size_bytes = 0
        for part in self._source:
            parts.append(part)
            size_bytes += len(part)
            if size_bytes >= PIECE_BYTES:
                break
        data = b"".join(parts)
        return crc32(data).to_bytes(CRC_BYTES, "big") + data if data else b""

    def end(self) -> None:
        """Release the store."""
        self.copy.__exit__()


class Copies:
    """The copies that a node's clients read.

    Arguments:
        current: returns the current store.
    """

    def __init__(self, current: Callable[[], WritableStore]) -> None:
        self._current = current
        self._copies: dict[int, _Copy] = {}
        self._numbers = itertools.count(1)

    def begin(self, call: Call, take: Answer) -> None:
        """Answer ``copy_begin``."""
        if len(self._copies) >= COPIES_MAX:
            raise Overloaded(f"{COPIES_MAX} copies of this node are being made already. Try again later.")
        copy = _Copy(copy_store(self._current()))
        number = next(self._numbers)
        self._copies[number] = copy
        self._do(number, copy, lambda: copy.begin() | {"copy": number}, take)

    def read(self, call: Call, take: Answer) -> None:
        """Answer ``copy_read``."""
        _, number, piece = call
        copy = self._copies.get(number)
        if copy is None:
            raise StorageError(
                f"There is no copy {number}: it was cancelled, or idle for {IDLE_S:.0f} seconds. Start the backup "
                "again."
            )
        if copy.is_busy or piece not in (copy.number, copy.number + 1) or not piece:
            raise InvalidArgument(f"Piece {piece} of copy {number} is not available: the latest one is {copy.number}.")
        if piece == copy.number:
            self._watch(number, copy)
            take(copy.piece)
            return

        def advance() -> bytes:
            copy.piece = copy.next_piece()
            copy.number = piece
            return copy.piece

        self._do(number, copy, advance, take)

    def _do(self, number: int, copy: _Copy, work: Callable[[], Any], take: Answer) -> None:
        """Run part of a copy on a thread, and pass on the result."""
        copy.is_busy = True
        if copy.timer is not None:
            copy.timer.cancel()

        def done(future: asyncio.Future[Any]) -> None:
            copy.is_busy = False
            error = future.exception()
            if error is None:
                result = future.result()
                if result:
                    self._watch(number, copy)
                else:
                    self._drop(number)  # the copy is complete
                take(result)
                return
            self._drop(number)
            take(error if isinstance(error, KeyspaceError) else StorageError(f"The copy failed: {error}."))

        asyncio.get_running_loop().run_in_executor(None, work).add_done_callback(done)

    def _watch(self, number: int, copy: _Copy) -> None:
        """Cancel the copy when it becomes idle."""
        if copy.timer is not None:
            copy.timer.cancel()
        copy.timer = asyncio.get_running_loop().call_later(IDLE_S, self._drop, number)

    def _drop(self, number: int) -> None:
        copy = self._copies.pop(number, None)
        if copy is not None:
            if copy.timer is not None:
                copy.timer.cancel()
            copy.end()
