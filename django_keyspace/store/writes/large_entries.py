"""Applies a log entry that is too large for one transaction.

LMDB holds the pages that a transaction writes in memory. A leader refuses such an entry, but one of an earlier release may have
logged it, and other members may have applied it. So it must be applied in full, with the same result.

The node copies its store, applies the entry to the copy in many transactions, and then switches to the copy: see
``Machine.apply``. Readers never see a part of the entry, and after a crash the node starts over.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, Final

from django_keyspace.exceptions import KeyspaceError, UnknownOutcome
from django_keyspace.operations import Call, may_take_long
from django_keyspace.store.replies import apply_block
from django_keyspace.store.writes.apply import apply
from django_keyspace.store.writes.costs import copies_exceed

if TYPE_CHECKING:
    from django_keyspace.store.tables.write_transaction import WriteContext

ENTRY_BYTES_MIN: Final = 128 * 2**20
"""An entry is too large if it copies more than this, and more than twice the reply limit."""
PART_BYTES: Final = 16 * 2**20

type Failures = dict[int, tuple[KeyspaceError, bool]]
"""The atomic blocks that are known to fail, by the identity of their calls: the error, and whether they wrote before it."""


class StartOver(Exception):
    """An atomic block has failed after parts of it were committed, so the copy must be discarded."""


def is_too_large(context: WriteContext, calls: Sequence[Call]) -> bool:
    """Return whether an entry needs too much memory for one transaction."""
    if not any(map(may_take_long, calls)):
        return False
    limit_bytes = max(ENTRY_BYTES_MIN, 2 * context.environment.options.reply_bytes_max)
    # Upper bounds are quick, but only a rehearsal justifies a copy of the store.
    return all(copies_exceed(limit_bytes, calls, context, time_us) for time_us in (0, inf))


class PartialCommits:
    """Commits a transaction whenever it has grown large, and continues in a new one.

    Arguments:
        renew: commits the context's transaction, and returns a new one.
        failures: what earlier attempts have found out. This attempt adds to it.
    """

    def __init__(self, context: WriteContext, renew: Callable[[], Any], failures: Failures) -> None:
        self._txn = context.txn
        self._renew = renew
        self._failures = failures
        self._committed_bytes = 0

    def between_operations(self, context: WriteContext) -> None:
        """Commit if that is due, unless a small atomic block is running in its child transaction."""
        if context.written_bytes - self._committed_bytes > PART_BYTES and context.txn is self._txn:
            context.txn = self._txn = self._renew()
            self._committed_bytes = context.written_bytes

    def is_large(self, context: WriteContext, calls: Sequence[Call]) -> bool:
        """Return whether an atomic block needs :meth:`apply_atomic` instead of a child transaction."""
        return id(calls) in self._failures or (
            context.txn is self._txn and copies_exceed(PART_BYTES, calls, context, 0)
        )

    def apply_atomic(self, context: WriteContext, calls: Sequence[Call]) -> list[Any] | UnknownOutcome:
        """Apply the calls of a large atomic block without a child transaction, and return their results.

        If a call fails, earlier ones may be committed already. So this notes the error and raises :class:`StartOver`.
        The next attempt then raises the noted error without applying any call of the block.
        """
        if id(calls) in self._failures:
            error, has_written = self._failures[id(calls)]
            context.changed |= (
                has_written  # as after an aborted child transaction; the exactly-once table depends on it
            )
            raise error
        try:
            return apply_block(partial(apply, context), calls, context.environment.options.reply_bytes_max)
        except KeyspaceError as error:
            self._failures[id(calls)] = error.with_traceback(None), context.changed
            raise StartOver from None
