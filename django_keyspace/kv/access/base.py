"""What readers and writers may ask of the store and of a transaction alike."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar

from django_keyspace.kv.access.announced_writes import AnnouncedWrite
from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.records import Data
from django_keyspace.operations.steps import Steps

if TYPE_CHECKING:
    from django_keyspace.kv.model import Model


class Access(ABC):
    """The objects of one model, as one call sees them.

    Attributes:
        is_direct: whether the caller sees just what is committed. Only then may a fast path talk to the store itself,
            and only then is each write a commit of its own, with a limited size.
    """

    __slots__ = ("storage",)

    storage: Storage
    is_direct: ClassVar[bool]

    @abstractmethod
    def read(self, keys: Sequence[bytes], is_for_write: bool = False) -> Steps[list[bytes | None]]:
        """Return the records under some keys of the store. ``is_for_write`` says that the keys are about to be written."""

    @abstractmethod
    def ttl_ms(self, key: bytes) -> Steps[int | None]:
        """Return the time until an object expires: negative if it never does, and None if it does not exist."""

    @abstractmethod
    def instance(self, record: bytes) -> Any:
        """Return the object of a record."""

    @abstractmethod
    def instances(self, records: list[bytes], deferred: Collection[str]) -> list[Any]:
        """Return the objects of a query's records. Deferred fields are read when they are used."""

    @abstractmethod
    def require_writable(self) -> None:
        """Raise an error if a write would escape the caller's block."""

    @abstractmethod
    def refuse_repeated_change(self, obj: Model) -> None:
        """Raise NotSupported if ``kv.atomic(retry=True)`` could apply its function to this object more than once."""

    @abstractmethod
    def record_to_edit(self, key: bytes) -> Steps[bytes | None]:
        """Return the record that a ``Writer`` should assume for an object. It is only a guess, which the writer checks."""

    @abstractmethod
    def write_and_announce(self, announced_write: AnnouncedWrite) -> Steps[bool]:
        """Run a write, and see to it that its signal follows the commit. Returns the write's result."""

    @abstractmethod
    def expect_absent(self, data: Data) -> None:
        """Note that the key of a new object is almost certainly free, because it has an automatic id."""

    @abstractmethod
    def note_write(self) -> None:
        """Note that the site's code has written objects."""

    @abstractmethod
    def note_needless_write(self) -> None:
        """Note that the site's code has found the object that it would have created."""

    @abstractmethod
    def remember_state(self, obj: Model, markers: Iterable[str]) -> None:
        """Prepare for a write that changes ``obj._state``, and removes the attributes named by ``markers``."""

    @abstractmethod
    def remember_values(self, obj: Model, before: Mapping[str, Any]) -> None:
        """Note that a write has just set some of an object's attributes. ``before`` is a copy of its former dict."""
