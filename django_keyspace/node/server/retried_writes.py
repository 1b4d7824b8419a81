"""Keeps a retry out of the log while its first attempt is pending.

A client cannot tell a long queue from a frozen node, so it sends its write again. The store would apply the write only
once, but every member would have to log each copy, which makes the queue longer still.

A write that may be retried is wrapped in ``once``, with a session and a sequence number that identify it. The store
*records* the result under those, and returns it for any later copy.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from django_keyspace.exceptions import KeyspaceError, Overloaded, StorageError
from django_keyspace.node.log.bulk_writes import SMALL_BYTES
from django_keyspace.node.log.commit_log import ReplicatedLog
from django_keyspace.node.log.write_queue import Done, Proposal
from django_keyspace.operations import Call, wrap_once
from django_keyspace.store.environment.environment import Environment
from django_keyspace.store.tables import deduplication
from django_keyspace.store.tables.write_transaction import WriteContext

_STAND_IN: Final = ("delete_many", 0, ())
"""Replaces a large write that was applied just before its retry arrived. The store returns the recorded result for it."""
_STAND_IN_BYTES: Final = 100
type _WriteId = tuple[bytes, int]
"""A session and a sequence number."""


class RetriedWrites:
    """Proposes writes to a log, one attempt of each at a time.

    Arguments:
        read_transaction: runs a function in a read transaction of the current store.
    """

    def __init__(self, log: ReplicatedLog, read_transaction: Callable[[str, Callable[..., Any]], Any]) -> None:
        self._log = log
        self._read_transaction = read_transaction
        self._retry_by_pending_write: dict[_WriteId, Proposal | None] = {}  # with the retry that waits for each, if any

    def propose(self, call: Call, size_bytes: int, done: Done, writer: int = 0) -> None:
        """Propose one write, as :meth:`ReplicatedLog.propose` does.

        If another attempt of it is pending, the write waits for that one instead. Only the latest retry waits.
        """
        # Only a write that is wrapped in "once" has an id, by which its retries can be recognized.
        if call[0] != "once":
            self._log.propose((call,), size_bytes, done, writer)
            return
        _, session, sequence, lowest_pending_sequence, is_retry, _, _ = call
        write_id = session, sequence
        # This dict has an entry for each write with a pending attempt: the retry that waits for it, or None if none
        # does.
        if write_id not in self._retry_by_pending_write:
            # The store will only return the recorded result, so a small stand-in saves logging the large write again.
            if is_retry and size_bytes >= SMALL_BYTES and self._is_recorded(call):
                call = wrap_once((session, sequence, lowest_pending_sequence, is_retry), _STAND_IN)
                size_bytes = _STAND_IN_BYTES
            self._log.propose((call,), size_bytes, partial(self._on_attempt_done, write_id, done), writer)
            self._retry_by_pending_write[write_id] = None
            return
        earlier_retry = self._retry_by_pending_write[write_id]
        self._retry_by_pending_write[write_id] = Proposal((call,), size_bytes, done, writer)
        if earlier_retry is not None:  # free its memory: the client has given up on it
            earlier_retry.done([Overloaded("An earlier attempt of this write is still waiting. Try again later.")])

    def _on_attempt_done(self, write_id: _WriteId, done: Done, results: list[Any]) -> None:
        """Deliver the result of an attempt. A retry that has waited for it shares the result, or is proposed now."""
        retry = self._retry_by_pending_write.pop(write_id)
        done(results)
        if retry is None:
            return
        (call,), (result,) = retry.calls, results
        # The retry may share the result only if the store has recorded it. A first attempt that changed nothing leaves
        # no record. The retry is then proposed to make one, or a late copy of the write could still take effect.
        if not isinstance(result, Exception) and self._is_recorded(call):
            retry.done(results)
            return
        try:
            self.propose(call, retry.size_bytes, retry.done, retry.writer)
        except KeyspaceError as error:
            retry.done([error])

    def _is_recorded(self, call: Call) -> bool:
        """Return whether the store has recorded the result of a ``once``."""

        def look_up(txn: Any, store: Environment) -> bool:
            return deduplication.has_saved_result(WriteContext(txn, store, 0, 0), call)

        with suppress(StorageError):  # the retry will report it
            return bool(self._read_transaction("look up a write", look_up))
        return False
