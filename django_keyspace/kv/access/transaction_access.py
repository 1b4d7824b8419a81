"""The access inside ``kv.atomic()``: reads are guarded, and writes wait for the block's commit."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from django_keyspace.exceptions import NotSupported
from django_keyspace.kv.access.announced_writes import AnnouncedWrite
from django_keyspace.kv.access.base import Access
from django_keyspace.kv.access.field_trackers import TrackedAnnouncement, restore_trackers, tracked_values
from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.access.transaction import Transaction
from django_keyspace.kv.records import Data
from django_keyspace.operations.steps import Steps

if TYPE_CHECKING:
    from django_keyspace.kv.model import Model


class TransactionAccess(Access):
    """The objects of one model, with the pending writes of a transaction on its alias."""

    __slots__ = ("transaction",)

    is_direct = False

    def __init__(self, storage: Storage, transaction: Transaction) -> None:
        self.storage = storage
        self.transaction = transaction

    def read(self, keys: Sequence[bytes], is_for_write: bool = False) -> Steps[list[bytes | None]]:
        return self.transaction.read(keys, is_for_write)

    def ttl_ms(self, key: bytes) -> Steps[int | None]:
        return self.transaction.view.ttl(self.storage.meta.record_key(key))

    def instance(self, record: bytes) -> Any:
        obj = self.storage.codec.instance(record)
        self.transaction.objects.note_read(obj)
        return obj

    def instances(self, records: list[bytes], deferred: Collection[str]) -> list[Any]:
        objs = self.storage.codec.instances(records, deferred)
        for obj in objs:
            self.transaction.objects.note_read(obj)
        return objs

    def require_writable(self) -> None:
        self.transaction.require_open()

    def refuse_repeated_change(self, obj: Model) -> None:
        if self.transaction.objects.outlives_retry(obj) and self.storage.codec.key_as_read(obj) is not None:
            raise NotSupported(
                f"{obj!r} was read before the function with kv.atomic(retry=True), so a retry would change it twice. "
                "Read it inside the function, or call refresh_from_db() there first."
            )

    def record_to_edit(self, key: bytes) -> Steps[bytes | None]:
        """Return None, since a writer reads the records of a transaction itself."""
        yield from ()
        return None

    def write_and_announce(self, announced_write: AnnouncedWrite) -> Steps[bool]:
        result = yield from announced_write.write
        announcement = TrackedAnnouncement(announced_write) if self.storage.meta.calls_save_base else announced_write
        self.transaction.append(self.transaction.announcements, announcement)
        return result

    def expect_absent(self, data: Data) -> None:
        transaction = self.transaction
        meta = self.storage.meta
        key = meta.record_key(meta.key_of(data))
        with transaction.lock:
            # Fast path: this saves a read. If it is wrong, the commit fails, and the next attempt reads the key.
            if transaction.may_guess and not transaction.view.has_seen(key):
                transaction.view.guard([transaction.view.row(key, None)], is_for_write=True)

    def note_write(self) -> None:
        """A pending write stays only once it is committed, so the commit notes it."""

    def note_needless_write(self) -> None:
        self.transaction.confirms_writes = True

    def remember_state(self, obj: Model, markers: Iterable[str]) -> None:
        self.transaction.objects.remember_state(obj, markers)
        if self.storage.meta.calls_save_base:
            self.transaction.on_rollback(partial(restore_trackers, tracked_values([obj])))

    def remember_values(self, obj: Model, before: Mapping[str, Any]) -> None:
        self.transaction.objects.remember_values(obj, before)
