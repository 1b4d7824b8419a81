"""Refuses a peer whose settings differ where all nodes of a cluster must agree."""

from django_keyspace.exceptions import PeerRefused
from django_keyspace.node.cluster.handshake import PeerHello


def require_same_store(own: PeerHello, peer: PeerHello) -> None:
    """Compare the settings that affect the results of operations.

    Arguments:
        own: the hello of this node.
        peer: the hello of the other node.
    Raises:
        PeerRefused: they differ.
    """
    # These are the number of databases and the largest value. The third item, max_bytes, may differ.
    if peer.store[:2] != own.store[:2]:
        raise PeerRefused(
            f"Node {peer.name} has {_describe_store(peer.store)}, but node {own.name} has {_describe_store(own.store)}. "
            "These settings must be equal on all nodes. Restart the node that differs."
        )


def _describe_store(store: tuple[int, ...]) -> str:
    databases, value_bytes_max = (*store, 0, 0)[:2]
    return f"{databases} databases and values of up to {value_bytes_max:,} bytes"
