"""Estimates the memory that a write will need, and refuses it before it reaches the log if that is too much.

A small request can be expensive on every member: it may return large records, or make the store copy them. The estimate also
counts towards the limits on pending writes, so expensive writes get log entries of their own and slow their client down.

The estimate sees the store and the large writes that are pending. If other writes make it wrong, ``store/replies.py`` still
bounds the reply.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from django_keyspace.exceptions import StorageError, ValueTooLarge
from django_keyspace.node.server.output_memory import OUTPUT_BYTES_HIGH
from django_keyspace.node.write_queue import Done
from django_keyspace.operations import BLOCKS, BY_KEY, OPERATIONS, WRITES, Call, is_retry, unwrap_once
from django_keyspace.operations.collections import OPERATIONS as COLLECTION_OPERATIONS
from django_keyspace.store import collections
from django_keyspace.store.environment import Environment
from django_keyspace.store.plain_values import plain_bytes
from django_keyspace.store.queries import list_page
from django_keyspace.store.record import HEADER_BYTES, Flag, unpack_header
from django_keyspace.store.replies import reply_too_large, size_of
from django_keyspace.store.retention.eviction import Address

if TYPE_CHECKING:
    from django_keyspace.node.server.interfaces import Service

CHEAP_WRITES: Final = frozenset(
    name
    for name, row in OPERATIONS.items()
    if name in BY_KEY & WRITES and row.bounds.stores in ("nothing", "value") and row.bounds.returns == "summary"
)
"""Writes that neither return nor copy stored records."""
LARGE_REQUEST_BYTES: Final = 16 * 1024
"""A cheap write of this size is estimated too, so that later writes know about its values."""
_PAGE_BYTES: Final = 4096
_RESULT_BYTES: Final = 16


class Estimate:
    """The memory that one call needs.

    Arguments:
        limit_bytes: the limit of the reply, and of the copies.
        pending: by address, the estimate of the last pending call that writes it.
        decompresses: whether the reply will hold decompressed values.

    Attributes:
        reply_bytes: the size of the reply.
        copied_bytes: the size of the stored records that are written again. LMDB holds them in memory until the commit.
        has_decompressed: whether any of these sizes is that of a decompressed value.
        written: the size of each record that the call writes; 0 if it deletes the record.
    """

    def __init__(self, limit_bytes: int, pending: Mapping[Address, Estimate], decompresses: bool) -> None:
        self.reply_bytes = self.copied_bytes = 0
        self.has_decompressed = False
        self.written: dict[Address, int] = {}
        self._limit_bytes = limit_bytes
        self._pending = pending
        self._decompresses = decompresses
        self._stored: dict[Address, int] = {}

    @property
    def total_bytes(self) -> int:
        """The reply and the copies together."""
        return self.reply_bytes + self.copied_bytes

    def refusal(self) -> ValueTooLarge | None:
        """Return the error for a call that exceeds a limit."""
        if self.reply_bytes > self._limit_bytes:
            return reply_too_large(self._limit_bytes)
        if self.copied_bytes > self._limit_bytes:
            return ValueTooLarge(
                f"The call would rewrite more than {self._limit_bytes:,} bytes of stored values, by appending, renaming or "
                "changing expiries. Nothing was changed. Split it into smaller calls."
            )
        return None

    def add(self, call: Call, txn: Any, store: Environment) -> None:
        """Count an operation. Stops early once a limit is exceeded."""
        name = call[0]
        self.reply_bytes += _RESULT_BYTES
        if name in BLOCKS:
            for inner in call[-1]:
                if max(self.reply_bytes, self.copied_bytes) <= self._limit_bytes:
                    self.add(inner, txn, store)
        elif name == "list":
            self.reply_bytes += size_of(list_page(txn, store, 0, *call[1:]))
        elif name in ("get", "get_many"):
            for key in call[2] if name == "get_many" else call[2:3]:
                if self.reply_bytes <= self._limit_bytes:
                    self.reply_bytes += _RESULT_BYTES + self._size(txn, store, call[1], key)
        elif name in COLLECTION_OPERATIONS:
            self.reply_bytes += collections.reply_bytes(txn, store, call)
        elif name in WRITES:
            self._add_write(call, partial(self._size, txn, store, call[1]))

    def _add_write(self, call: Call, size: Callable[[bytes], int]) -> None:
        written = self.written
        match call:
            case "set", database, key, (_, _, payload), _, presence:
                kept_bytes = 0 if presence == "always" else size(key)
                written[database, key] = max(HEADER_BYTES + len(payload), kept_bytes)
            case "set_many", database, pairs, _:
                written.update({(database, key): HEADER_BYTES + len(payload) for key, (_, _, payload) in pairs})
            case "cas", database, (_, key, *_), value, _:
                old_bytes = size(key)
                self.reply_bytes += old_bytes
                written[database, key] = max(HEADER_BYTES + len(value[-1]) if value else 0, old_bytes)
            case ("delete" | "remove") as name, database, key:
                self.reply_bytes += size(key) if name == "remove" else 0
                written[database, key] = 0
            case "rename", database, key, new_key:
                if moved_bytes := size(key):
                    written[database, key] = 0
                    self._copy((database, new_key), moved_bytes)
            case "append", database, key, (_, _, payload), _:
                self._copy((database, key), (size(key) or HEADER_BYTES) + len(payload))
            case (("touch" | "set_expiry" | "remove_expiry"), database, key, *_):
                self._copy((database, key), size(key))

    def _copy(self, address: Address, size_bytes: int) -> None:
        # LMDB overwrites a record in place if this transaction wrote it, and it needs no more pages.
        if size_bytes // _PAGE_BYTES > self.written.get(address, 0) // _PAGE_BYTES:
            self.copied_bytes += size_bytes
        self.written[address] = size_bytes

    def _size(self, txn: Any, store: Environment, database: int, key: bytes) -> int:
        """Return the size that a record has at this point of the call, or 0."""
        address = database, key
        if address in self.written:
            return self.written[address]
        if address in self._pending:
            return self._pending[address].written[address]
        if address not in self._stored:
            record = txn.get(key, b"", store.databases[database])
            if record and self._decompresses and unpack_header(record)[1] & Flag.COMPRESSED:
                record, self.has_decompressed = plain_bytes(record, store.limits.value_bytes_max), True
            self._stored[address] = len(record)
        return self._stored[address]


class WriteAdmission:
    """Admits the writes of a node's clients to its log."""

    def __init__(self, service: Service) -> None:
        self._service = service
        self._pending: dict[Address, Estimate] = {}

    def estimate(self, call: Call, *, decompresses: bool = False) -> Estimate:
        """Estimate the memory that a call needs, from this node's copy of the store."""
        estimate = Estimate(self._service.hello.frame_bytes_max, self._pending, decompresses)
        with suppress(StorageError):  # the store is being replaced or is damaged, which the call itself will report
            self._service.store.read_transaction("estimate", partial(estimate.add, unwrap_once(call)))
        return estimate

    def propose(self, call: Call, size_bytes: int, estimate: Estimate, done: Done) -> None:
        """Propose a write to the log, unless it needs too much memory.

        Arguments:
            size_bytes: the size of the request.
        Raises:
            KeyspaceError: the write was refused, and ``done`` will not be called.
        """
        log, refusal = self._service.log, estimate.refusal()
        # A retry may have been applied already, and only the log can tell.
        if refusal is not None and not is_retry(call):
            if not estimate.has_decompressed:  # the leader would not count decompression for a forwarded call
                log.require_leader()  # a follower's copy may be out of date
            raise refusal
        if estimate.reply_bytes > OUTPUT_BYTES_HIGH:
            self._service.outputs.require_room(estimate.reply_bytes + log.pending_bytes)
        log.propose((call,), size_bytes + estimate.total_bytes, partial(self._finish, estimate, done))
        self._pending.update(dict.fromkeys(estimate.written, estimate))

    def _finish(self, estimate: Estimate, done: Done, results: list[Any]) -> None:
        for address in estimate.written:
            if self._pending.get(address) is estimate:
                del self._pending[address]
        done(results)
