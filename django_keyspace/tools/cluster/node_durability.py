"""Finds out whether a single node keeps the writes of a durable alias, or one with ``commit``, through a power cut."""

from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from django_keyspace.backend.config.options import Config
from django_keyspace.client.remote import ask_node, meet_node
from django_keyspace.exceptions import KeyspaceError
from django_keyspace.operations.durability import AUTO
from django_keyspace.protocol.addresses import Endpoint
from django_keyspace.protocol.security import Security


class NodeDurability(NamedTuple):
    """When a node syncs its writes.

    Attributes:
        durability: its flag of that name. For a member of a cluster, ``"auto"`` if it answers a cache's writes early, and
            otherwise ``"commit"``.
        syncs_on_request: whether it syncs the writes of the clients that ask for it.
        name: its id.
        is_member: whether it belongs to a cluster.
    """

    durability: str
    syncs_on_request: bool
    name: str = ""
    is_member: bool = False

    def protects(self, alias: Config) -> bool:
        """Return whether a power cut cannot undo the acknowledged writes of an alias that needs synced writes."""
        if self.durability == "commit":
            return True
        # After a power cut, such a node drops its evictable records, since it may have missed their deletes.
        return self.syncs_on_request and not alias.evictable

    def remedy(self) -> str:
        """Return the advice for an alias that the node does not protect."""
        nodes = "the cluster's nodes" if self.is_member else "the node"
        remedy = f"Start {nodes} with --durability commit, or set OPTIONS['durability'] = {self.durability!r} to accept that."
        if self.syncs_on_request:
            return f"{remedy} An alias with OPTIONS['evictable'] = False needs no flag."
        return remedy


def ask_durability(endpoints: Sequence[Endpoint], security: Security, timeout_ms: int) -> NodeDurability:
    """Ask the first node that answers when it syncs. Raises KeyspaceError if none does."""
    for endpoint in endpoints[:-1]:
        with suppress(KeyspaceError):
            return _ask_node_durability(endpoint, security, timeout_ms)
    return _ask_node_durability(endpoints[-1], security, timeout_ms)


def _ask_node_durability(endpoint: Endpoint, security: Security, timeout_ms: int) -> NodeDurability:
    hello = meet_node(endpoint, timeout_ms=timeout_ms, security=security)
    if hello.cluster is not None:
        durability = AUTO if hello.answers_early else "commit"
        return NodeDurability(durability, syncs_on_request=True, name=hello.node, is_member=True)
    status = ask_node(endpoint, security, "status", timeout_ms=timeout_ms)
    return NodeDurability(status["durability"], hello.syncs_on_request, hello.node)
