"""The ``block`` of ``with kv.atomic() as block``: calls and conditions on keys, which commit with the objects."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from django_keyspace.backend.batch import Atomic, Reply
from django_keyspace.backend.cache import KeyspaceCache
from django_keyspace.backend.writes.destructive_reads import has_pops
from django_keyspace.exceptions import NotSupported
from django_keyspace.operations import Call
from django_keyspace.operations.steps import Steps

if TYPE_CHECKING:
    from django_keyspace.kv.access.transaction import Transaction


class KeyCalls(Atomic):
    """The calls of ``cache.atomic()``, for all levels of one transaction. An inner block that fails takes its calls back."""

    def __init__(self, cache: KeyspaceCache, transaction: Transaction) -> None:
        super().__init__(cache)
        self._transaction = transaction

    def _add_call(self, steps: Steps[Any]) -> Reply:
        with self._draft() as draft:
            return draft._add_call(steps)

    def _require(self, description: str, kind: str, key: Any, version: Any, *operands: Any) -> None:
        with self._draft() as draft:
            draft._require(description, kind, key, version, *operands)

    @contextmanager
    def _draft(self) -> Iterator[Atomic]:
        """Yield an empty block for one call, which is checked and then taken over."""
        draft = Atomic(self._cache)
        draft._is_open = self._is_open
        yield draft
        self._take_over(draft)

    def _take_over(self, other: Atomic) -> None:
        # A pop must be put back if its value cannot be loaded, which would be too late for the objects.
        if has_pops(other._block_call()):
            raise NotSupported(
                "A kv.atomic() block cannot pop or remove values. Read the value first, and call block.require_value() "
                "or block.require_revision() with block.delete()."
            )
        with self._transaction.lock:
            for own_queue, other_queue in zip(self._queues(), other._queues(), strict=True):
                for item in other_queue:
                    self._transaction.append(own_queue, item)

    def _call_to_commit(self) -> Call | None:
        """Return the ``atomic`` call for all calls and conditions, or None if there are none."""
        return self._block_call() if self._should_send() else None
