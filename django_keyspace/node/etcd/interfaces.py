"""What a node needs of etcd, as requests with callbacks: a real one answers over the network, the simulator's over events.

All methods are called on the loop's thread, and every callback comes back there, never before the method has returned.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

from django_keyspace.exceptions import KeyspaceError


class KeyValue(NamedTuple):
    """One key as etcd has it.

    Attributes:
        key: its name.
        value: its value; empty in an event that says that it was deleted.
        create_revision: of the whole of etcd, when the key was made; 0 if it does not exist.
        mod_revision: when it was written last.
    """

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int


class Compare(NamedTuple):
    """A condition of a transaction: exactly one of both is not None.

    Attributes:
        key: what is looked at.
        value: what has to be its value.
        create_revision: what has to be its create revision; 0 if it must not exist.
    """

    key: bytes
    value: bytes | None = None
    create_revision: int | None = None


class Put(NamedTuple):
    """Write a key; under a lease if that is not 0."""

    key: bytes
    value: bytes
    lease: int = 0


class Delete(NamedTuple):
    """Delete the keys from ``begin`` to before ``end``; only ``begin`` if ``end`` is empty."""

    begin: bytes
    end: bytes = b""


class Read(NamedTuple):
    """Read the keys from ``begin`` to before ``end`` in order; only ``begin`` if ``end`` is empty.

    Attributes:
        limit: so many at most; 0 for all.
        is_keys_only: leave the values out.
    """

    begin: bytes
    end: bytes = b""
    limit: int = 0
    is_keys_only: bool = False


class Done(NamedTuple):
    """The answer of a transaction.

    Attributes:
        succeeded: whether all conditions held.
        revision: of the whole of etcd, after it.
        found: for each :class:`Read` that was carried out, what it found.
    """

    succeeded: bool
    revision: int
    found: Sequence[Sequence[KeyValue]]


class Events(NamedTuple):
    """What a watch saw: the keys that were written or deleted, in order.

    Attributes:
        revision: everything up to it has been told. With no ``changed``: nothing else happened.
        changed: the keys; one that was deleted has the create revision 0.
    """

    revision: int
    changed: Sequence[KeyValue]


class EtcdError(KeyspaceError):
    """Etcd refused, or did not answer. The text names the cause and the remedy."""


class EtcdUnknown(EtcdError):
    """Nobody knows whether the request was carried out: the connection broke, or the time was over."""


class EtcdCompacted(EtcdError):
    """A watch, or a read of an earlier revision, began at a revision that etcd has forgotten."""


class EtcdLeaseLost(EtcdError):
    """The lease has ended, or never was."""


class EtcdFull(EtcdError):
    """Etcd's quota is used up: it takes no writes until it was compacted, defragmented and disarmed."""


class EtcdDenied(EtcdError):
    """The user lacks a permission."""


class EtcdTooLarge(EtcdError):
    """The request exceeds etcd's ``--max-request-bytes``."""


class EtcdTooManyOperations(EtcdTooLarge):
    """The transaction exceeds etcd's ``--max-txn-ops``."""


class Watch(Protocol):
    """A watch that is under way."""

    def cancel(self) -> None:
        """Hear no more of it."""


class Etcd(Protocol):
    """A connection to a cluster of etcd, by whichever of its members answers."""

    @property
    def trouble(self) -> str:
        """Why no member can be used; empty if one can."""

    @property
    def connection(self) -> int:
        """A number that changes whenever the connection is lost. Watches then end with :class:`EtcdUnknown`."""

    def transact(
        self,
        compares: Sequence[Compare],
        success: Sequence[Put | Delete | Read],
        failure: Sequence[Put | Delete | Read],
        done: Callable[[Done | EtcdError], None],
    ) -> None:
        """Carry out ``success`` if all conditions hold, else ``failure``, in one step. Reads in it are linearizable."""

    def watch(self, begin: bytes, end: bytes, revision: int, told: Callable[[Events | EtcdError], None]) -> Watch:
        """Tell of each change of some keys from a revision on. After an error nothing more is told."""

    def hurry(self) -> None:
        """Have watches tell at once what they hear, for a moment. Otherwise they may gather it for some hundredths of one."""

    def grant(self, ttl_s: int, done: Callable[[int | EtcdError], None]) -> None:
        """Begin a lease that ends when it is not kept alive for so long. Gives its number."""

    def keep_alive(self, lease: int, done: Callable[[int | EtcdError], None]) -> None:
        """Renew a lease once. Gives the seconds that it lasts from when this was asked."""

    def revoke(self, lease: int, done: Callable[[EtcdError | None], None]) -> None:
        """End a lease, and delete its keys."""

    def compact(self, revision: int, done: Callable[[EtcdError | None], None]) -> None:
        """Have etcd forget what was overwritten or deleted before a revision."""

    def close(self) -> None:
        """Let go of the connections; what is under way ends as :class:`EtcdUnknown`."""
