"""Finds out whether a single node keeps the writes of a durable alias, or one with ``commit``, through a power cut."""

from typing import NamedTuple

from django_keyspace.backend.config.options import Config
from django_keyspace.client.remote import ask_node, meet_node
from django_keyspace.protocol.addresses import Endpoint
from django_keyspace.protocol.security import Security


class NodeDurability(NamedTuple):
    """When a node syncs its writes.

    Attributes:
        durability: its flag of that name; ``"commit"`` for a member of a cluster, which syncs every write.
        syncs_on_request: whether it syncs the writes of the clients that ask for it.
        name: its id.
    """

    durability: str
    syncs_on_request: bool
    name: str = ""

    def protects(self, alias: Config) -> bool:
        """Return whether a power cut cannot undo the acknowledged writes of an alias that needs synced writes."""
        if self.durability == "commit":
            return True
        # After a power cut, such a node drops its evictable records, since it may have missed their deletes.
        return self.syncs_on_request and not alias.evictable

    def remedy(self) -> str:
        """Return the advice for an alias that the node does not protect."""
        remedy = (
            f"Start the node with --durability commit, or set OPTIONS['durability'] = {self.durability!r} "
            "to accept that."
        )
        if self.syncs_on_request:
            return f"{remedy} An alias with OPTIONS['evictable'] = False needs no flag."
        return remedy


def ask_durability(endpoint: Endpoint, security: Security, timeout_ms: int) -> NodeDurability:
    """Ask a node when it syncs. Raises KeyspaceError if it does not answer."""
    hello = meet_node(endpoint, timeout_ms=timeout_ms, security=security)
    if hello.cluster is not None:
        return NodeDurability("commit", syncs_on_request=False, name=hello.node)
    status = ask_node(endpoint, security, "status", timeout_ms=timeout_ms)
    return NodeDurability(status["durability"], hello.syncs_on_request, hello.node)
