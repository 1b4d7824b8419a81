"""The interface to etcd that the real client and the simulator implement.

Methods and callbacks run on the event loop's thread. A callback is never called before its method has returned.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

from django_keyspace.exceptions import KeyspaceError


class KeyValue(NamedTuple):
    """A key in etcd.

    Attributes:
        key: its name.
        value: its value; empty in a deletion event.
        create_revision: the revision that created it; 0 in a deletion event.
        mod_revision: the revision of its last change.
    """

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int


class Compare(NamedTuple):
    """A condition of a transaction, on either a key's value or its create revision. A missing key has revision 0."""

    key: bytes
    value: bytes | None = None
    create_revision: int | None = None


class Put(NamedTuple):
    """Write a key, attached to ``lease`` unless that is 0."""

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
        limit: the maximum number of keys; 0 for all.
        is_keys_only: leave the values out.
    """

    begin: bytes
    end: bytes = b""
    limit: int = 0
    is_keys_only: bool = False


class Done(NamedTuple):
    """The response to a transaction.

    Attributes:
        succeeded: whether all conditions held.
        revision: etcd's revision afterwards.
        found: the result of each :class:`Read` that was executed.
    """

    succeeded: bool
    revision: int
    found: Sequence[Sequence[KeyValue]]


class Events(NamedTuple):
    """A batch of changes from a watch.

    Attributes:
        revision: all changes up to this revision have been delivered.
        changed: the written and deleted keys, in order; empty in a progress notification.
    """

    revision: int
    changed: Sequence[KeyValue]


class EtcdError(KeyspaceError):
    """A request was refused or not answered. The message names the cause and the remedy."""


class EtcdUnknown(EtcdError):
    """The request's outcome is unknown: it timed out, or the connection was lost."""


class EtcdCompacted(EtcdError):
    """The requested revision was compacted."""


class EtcdLeaseLost(EtcdError):
    """The lease has expired, was revoked, or never existed."""


class EtcdFull(EtcdError):
    """The quota is used up. The transaction that first exceeds it may have been applied anyway."""


class EtcdDenied(EtcdError):
    """The user lacks a permission."""


class EtcdTooLarge(EtcdError):
    """The request exceeds etcd's ``--max-request-bytes``."""


class EtcdTooManyOperations(EtcdTooLarge):
    """The transaction exceeds etcd's ``--max-txn-ops``."""


class Watch(Protocol):
    """A running watch."""

    def cancel(self) -> None:
        """Stop the watch. Its callback is not called again."""


class Etcd(Protocol):
    """A connection to an etcd cluster, through any member that responds."""

    @property
    def trouble(self) -> str:
        """Why no member can be used; empty if one can."""

    @property
    def quota_bytes(self) -> int | None:
        """The quota that the member in use reports, or else the configured one; None if there is neither."""

    @property
    def used_bytes(self) -> int:
        """How much of the quota all of etcd's users take, as last reported; 0 if unknown."""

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
        """Atomically run ``success`` if all conditions hold, else ``failure``. Reads are linearizable."""

    def watch(self, begin: bytes, end: bytes, revision: int, on_events: Callable[[Events | EtcdError], None]) -> Watch:
        """Report every change to a range of keys, starting at a revision. An error ends the watch."""

    def hurry(self) -> None:
        """Deliver watch events immediately for a moment, instead of batching them for some tens of milliseconds."""

    def grant(self, ttl_s: int, done: Callable[[int | EtcdError], None]) -> None:
        """Create a lease. The callback gets its id."""

    def keep_alive(self, lease: int, done: Callable[[int | EtcdError], None]) -> None:
        """Renew a lease once. The callback gets its TTL in seconds."""

    def revoke(self, lease: int, done: Callable[[EtcdError | None], None]) -> None:
        """Revoke a lease, which deletes its keys."""

    def compact(self, revision: int, done: Callable[[EtcdError | None], None]) -> None:
        """Discard etcd's history before a revision. The callback runs once the space is free."""

    def close(self) -> None:
        """Close the connection. Pending requests fail with :class:`EtcdUnknown`."""
