"""Names and addresses of the members, and the errors that redirect a client to the leader."""

import logging
from collections.abc import Collection
from typing import Final, Protocol

from django_keyspace.exceptions import (
    ChangeRefused,
    KeyspaceError,
    NoSpace,
    NotLeader,
    Overloaded,
    ValueTooLarge,
)
from django_keyspace.node import raft as consensus
from django_keyspace.node.io.clock import NodeClock
from django_keyspace.node.log.disk_space import full_disks
from django_keyspace.node.state.identity import address_of, name_of
from django_keyspace.operations.results import MemberRow, Members

logger = logging.getLogger("django_keyspace.node")


class HasRaft(Protocol):
    """The owner of the consensus core, which it may replace."""

    node: str
    name: str
    cluster: str
    raft: consensus.Raft
    is_full: bool


class MemberDirectory:
    """The members and their addresses, according to the log.

    Arguments:
        clock: the node's clock.
        patience_ms: how long an election may take.
    """

    def __init__(self, driver: HasRaft, clock: NodeClock, patience_ms: int) -> None:
        self._driver = driver
        self._clock = clock
        self.patience_ms = patience_ms
        self.full_since_ms = 0

    def members(self) -> Members:
        """Return the result of the operation ``members``."""
        membership = self._driver.raft.membership
        nodes = [
            MemberRow(
                name=name_of(node),
                address=self.address_of(node),
                role="voter" if node in membership.voters else "learner",
            )
            for node in (*membership.voters, *membership.learners)
        ]
        leader = self._driver.raft.leader
        return {"cluster": self._driver.cluster, "leader": name_of(leader) if leader else None, "nodes": nodes}

    def membership_at(self, index: int) -> consensus.Membership:
        """The members as of an applied entry: see :meth:`Raft.membership_at`."""
        return self._driver.raft.membership_at(index)

    def address_of(self, node: str | None) -> str | None:
        """The address of a member, as the cluster knows it."""
        return address_of(self._driver.raft.membership, node) if node else None

    def not_leader(self) -> NotLeader:
        """Return the error that redirects a client to the leader."""
        leader = self._driver.raft.leader if self._driver.raft.leader != self._driver.node else None
        address = self.address_of(leader)
        where = "the leader is unknown"
        if leader:
            where = f"the leader is {name_of(leader)} at {address or 'an unknown address'}"
        return NotLeader(
            f"Node {self._driver.name} does not lead the cluster; {where}. Nothing was done.", leader, address
        )

    def set_full(self, is_full: bool) -> None:
        """Note whether the node's disk is full."""
        if is_full and not self._driver.is_full:
            self.full_since_ms = self._clock.monotonic_ms()
        self._driver.is_full = is_full

    def waits_for_room(self, error: NoSpace) -> None:
        """Mark the disk as full, because a write that this node cannot skip has no room."""
        if not self._driver.is_full:
            logger.error("%s Node %s is waiting for disk space.", error, self._driver.node)
        self.set_full(True)

    def no_room(self, also_full: Collection[str]) -> KeyspaceError:
        """Return the error for a full disk: a redirect if another node leads or soon may, else :class:`NoSpace`.

        Arguments:
            also_full: the other voters whose disks are full.
        """
        raft = self._driver.raft
        became_full_recently = self._clock.monotonic_ms() - self.full_since_ms < self.patience_ms
        has_other_leader = raft.leader not in (None, self._driver.node)
        may_redirect = len(raft.membership.voters) > 1 and (became_full_recently or has_other_leader)
        if not may_redirect:
            return NoSpace(f"{full_disks([self._driver.node, *also_full])}. Nothing was done. Free some space there.")
        return self.redirect_from_full_disk()

    def redirect_from_full_disk(self) -> NotLeader:
        """Return the error that sends a client on to another node."""
        refusal = self.not_leader()
        return NotLeader(f"{refusal} Its disk is full.", refusal.leader, refusal.address)

    def public(self, error: Exception) -> KeyspaceError:
        """Translate a refusal by the core into the package's error."""
        if isinstance(error, KeyspaceError):
            return error
        if isinstance(error, consensus.NotLeader):
            return self.not_leader()
        for core_class, public_class in _PUBLIC_ERRORS:
            if isinstance(error, core_class):
                return public_class(str(error))
        raise error


_PUBLIC_ERRORS: Final[tuple[tuple[type[Exception], type[KeyspaceError]], ...]] = (
    (consensus.Overloaded, Overloaded),
    (consensus.EntryTooLarge, ValueTooLarge),
    (consensus.ChangeRefused, ChangeRefused),
    (consensus.TransferRefused, ChangeRefused),
)
