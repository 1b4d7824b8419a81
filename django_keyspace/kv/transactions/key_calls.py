"""The ``block`` of ``with kv.atomic() as block``: calls and conditions on keys, which commit with the objects."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from django_keyspace.backend.batch import Atomic, Reply
from django_keyspace.backend.cache import KeyspaceCache
from django_keyspace.backend.writes.destructive_reads import has_pops
from django_keyspace.exceptions import NotSupported
from django_keyspace.kv.access.transaction import Transaction
from django_keyspace.operations import Call
from django_keyspace.operations.steps import Steps
from django_keyspace.store.records.record import unchanged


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


class BlockForCache:
    """A transaction as the cache and Celery's broker see it: the ``ObjectBlock`` of ``backend/direct_writes.py``."""

    def __init__(self, transaction: Transaction, keys: KeyCalls) -> None:
        self._transaction = transaction
        self._keys = keys
        self._jobs: list[None] = []  # a list, so that a failed inner block takes its jobs back
        self.has_handed_over = False

    @property
    def has_jobs(self) -> bool:
        return bool(self._jobs)

    def note_job(self) -> None:
        self._transaction.append(self._jobs, None)

    def note_hand_over(self) -> None:
        self.has_handed_over = True

    def on_commit(self, callback: Callable[[], object]) -> None:
        self._transaction.append(self._transaction.callbacks, callback)

    @contextmanager
    def joined_by(self, inner: Atomic) -> Iterator[None]:
        with self._transaction.savepoint():
            yield
            self._keys._take_over(inner)

    def guard_keys(self, keys: Sequence[bytes], records: Sequence[bytes | None]) -> None:
        conditions = map(unchanged, keys, records)
        with self._transaction.lock:
            self._transaction.key_conditions.update(dict.fromkeys(conditions))

    def has_missed(self, key: bytes) -> bool:
        return unchanged(key, None) in self._transaction.key_conditions

    def forget_miss(self, key: bytes) -> None:
        with self._transaction.lock:
            self._transaction.key_conditions.pop(unchanged(key, None), None)

    def require_committed(self) -> None:
        self._transaction.require_committed()

    def call_if_committed(self, callback: Callable[[], object]) -> None:
        self._transaction.call_if_committed(callback)

    async def await_outcome(self) -> None:
        await self._transaction.await_outcome()
