"""The access outside ``kv.atomic()``: reads go to the store, and each write commits at once."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from django_keyspace.backend.direct_writes import require_inherited_commit
from django_keyspace.backend.sync_async.effects import CallMethod
from django_keyspace.exceptions import NotSupported
from django_keyspace.kv.access.announced_writes import AnnouncedWrite
from django_keyspace.kv.access.base import Access
from django_keyspace.kv.access.rollbacks import warn_on_rollback
from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.records import Data
from django_keyspace.operations import ops
from django_keyspace.operations.steps import Steps

if TYPE_CHECKING:
    from django_keyspace.kv.model import Model


class StoreAccess(Access):
    """The committed objects of one model."""

    __slots__ = ()

    is_direct = True

    def __init__(self, storage: Storage) -> None:
        self.storage = storage

    def read(self, keys: Sequence[bytes], is_for_write: bool = False) -> Steps[list[bytes | None]]:
        return self.storage.committed.read_keys(keys)

    def ttl_ms(self, key: bytes) -> Steps[int | None]:
        return ops.ttl(self.storage.database, self.storage.meta.record_key(key))

    def instance(self, record: bytes) -> Any:
        return self.storage.codec.instance(record)

    def instances(self, records: list[bytes], deferred: Collection[str]) -> list[Any]:
        return self.storage.codec.instances(records, deferred)

    def require_writable(self) -> None:
        """There is no block that a write could escape."""

    def refuse_repeated_change(self, obj: Model) -> None:
        """No function is repeated outside a block."""

    def record_to_edit(self, key: bytes) -> Steps[bytes | None]:
        return ops.get(self.storage.database, self.storage.meta.record_key(key))

    def write_and_announce(self, announced_write: AnnouncedWrite) -> Steps[bool]:
        result: bool = yield CallMethod(announced_write, "run", {})
        return result

    def expect_absent(self, data: Data) -> None:
        """The write assumes that in any case."""

    def note_write(self) -> None:
        warn_on_rollback(self.storage.meta.label)

    def note_needless_write(self) -> None:
        """Outside a block, that is a read like any other, which waits for no sync."""

    def remember_state(self, obj: Model, markers: Iterable[str]) -> None:
        """A committed write is never taken back."""

    def remember_values(self, obj: Model, before: Mapping[str, Any]) -> None:
        """A committed write is never taken back."""


class InheritedAccess(StoreAccess):
    """The committed objects of one model, for a task or thread that has outlived the block in which it was started."""

    __slots__ = ()

    def require_writable(self) -> None:
        require_inherited_commit()


class ReadOnlyAccess(StoreAccess):
    """The committed objects of one model, for a caller whose writes would escape a block. ``refusal`` says why."""

    __slots__ = ("_refusal",)

    def __init__(self, storage: Storage, refusal: str) -> None:
        super().__init__(storage)
        self._refusal = refusal

    def require_writable(self) -> None:
        raise NotSupported(self._refusal)
