"""Copies a store that is in use. A thread has LMDB write the copy to a channel, and the caller reads it in chunks.

The copy is a compacted snapshot of one read transaction. So what the caller reads in that transaction, such as the
applied index, matches the copy. The transaction prevents page reuse until the copy ends.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any

import lmdb

from django_keyspace._platform import Channel
from django_keyspace._platform.threads import DaemonThread
from django_keyspace.exceptions import KeyspaceError, StorageError
from django_keyspace.store.environment.environment import Environment
from django_keyspace.store.errors import explain
from django_keyspace.store.files.pacing import PIECE_BYTES

if TYPE_CHECKING:
    from django_keyspace.store.stores.writable import WritableStore

logger = logging.getLogger("django_keyspace.store")


class StoreCopy:
    """Context manager for one copy. Iterating over it yields the bytes of a ``data.mdb``.

    Arguments:
        store: an open store.
        read: called with the copy's transaction, before the first byte is read.

    Attributes:
        facts: the result of ``read``; available inside the ``with`` block.

    Raises:
        StorageError: on entering or while iterating: the copy failed, or was cancelled because the map had to grow.
            Discard the bytes read so far.
    """

    def __init__(self, store: WritableStore, read: Callable[[Any], Any] = lambda transaction: None) -> None:
        self.facts: Any = None
        self._store = store
        self._read = read
        self._read_results: SimpleQueue[Any] = SimpleQueue()
        self._error: KeyspaceError | None = None
        self._channel = Channel()
        self._cancelled = False
        self._reading_ahead: Iterator[None] = iter(())
        self._thread = DaemonThread(target=self._run, name="keyspace-copy")

    def __enter__(self) -> StoreCopy:
        self._store.prepare_copy()
        self._store.handle.copies.add(self)
        self._thread.start()
        self.facts = self._read_results.get()
        if self._error is not None and not self._cancelled:
            self._close()
            raise self._error
        return self

    def __exit__(self, *_: object) -> None:
        self._close()

    def __iter__(self) -> Iterator[bytes]:
        """Yield the copy in chunks, and then raise the error of the copying thread, if it had one."""
        while chunk := self._channel.receive(PIECE_BYTES):
            yield chunk
            # Read ahead one more step of the file. Reading all of a large, cold file first would keep a backup's client waiting
            # beyond its timeout.
            next(self._reading_ahead, None)
        self._thread.join()
        if self._cancelled:
            raise StorageError(
                f"The copy of {self._store.path} was cancelled because the store needed exclusive access. Try again."
            )
        if self._error is not None:
            raise self._error

    def cancel(self) -> None:
        """Cancel the copy and wait for its transaction to end. May be called from another thread."""
        self._cancelled = True
        self._channel.cancel()
        self._thread.join()

    def _close(self) -> None:
        self._store.handle.copies.discard(self)
        self.cancel()
        self._channel.close()

    def _run(self) -> None:
        """In the copying thread, begin a transaction, pass the result of ``read`` to ``__enter__``, and write the copy.

        An error is saved in ``_error``, for the caller's thread to raise.
        """
        store = self._store
        try:
            environment = store._opened()
            # The gate counts running transactions, so that a fork or a resize of the map cannot happen during one.
            store.gate.enter("copy")
            try:
                with environment.begin_checked() as transaction:
                    self._read_results.put(self._read(transaction))
                    self._write(environment, transaction)
            finally:
                store.gate.leave()
        except lmdb.Error as error:
            self._error = explain(error, store.path)
        except KeyspaceError as error:
            self._error = error
        except Exception as error:
            logger.exception("A copy of %s failed.", store.path)
            self._error = StorageError(f"The store {store.path} could not be copied: {error}.")
        finally:
            self._channel.finish()
            # Wake __enter__(), in case the copy failed before ``read`` returned.
            self._read_results.put(None)

    def _write(self, environment: Environment, transaction: Any) -> None:
        """Write the content of the copy to the channel."""
        self._reading_ahead = environment.read_ahead_in_steps(environment.data_bytes(transaction))
        next(self._reading_ahead, None)
        environment.lmdb.copyfd(self._channel.descriptor, compact=True, txn=transaction)
