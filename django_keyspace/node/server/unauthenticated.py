"""Limits unauthenticated connections, so that they cannot exhaust the node's file descriptors."""

import asyncio
from typing import Any, Protocol

from django_keyspace.node.cluster.link import PeerLink


class Abortable(Protocol):
    """A transport, or a TLS handshake."""

    def abort(self) -> None:
        """Close the connection at once."""


class UnauthenticatedConnections:
    """The connections that have not completed the handshake of a client or a peer.

    A connection counts from the start of its TLS handshake, if there is one. At the connection limit, an old
    unauthenticated connection is dropped to make room for the new one.

    Attributes:
        clients: the connections that have not claimed to be nodes, oldest first.
    """

    def __init__(self) -> None:
        self.clients: dict[asyncio.Transport, None] = {}
        self._peer_links: dict[asyncio.Transport, PeerLink] = {}
        self._tls_handshakes: dict[Abortable, None] = {}

    def add_handshake(self, handshake: Abortable, connections: int, connections_max: int) -> bool:
        """Like :meth:`add`, for a TLS handshake, which ``connections`` does not include yet."""
        self._tls_handshakes[handshake] = None
        return self._make_room(handshake, connections, connections_max)

    def discard_handshake(self, handshake: Abortable) -> None:
        """Forget a TLS handshake that has ended."""
        self._tls_handshakes.pop(handshake, None)

    def add(self, transport: asyncio.Transport, connections: int, connections_max: int) -> bool:
        """Register a new connection.

        Arguments:
            transport: the connection.
            connections: the server's number of connections, including this one but not those of nodes.
            connections_max: the limit.
        Returns:
            Whether there is room for it.
        """
        self.clients[transport] = None
        return self._make_room(transport, connections, connections_max)

    def _make_room(self, newest: Abortable, connections: int, connections_max: int) -> bool:
        """Close one unauthenticated connection if the total exceeds the limit. Returns whether ``newest`` may stay.

        If ``newest`` is the one that has to go, the caller must close it. ``connections`` is the number of the
        server's client connections. It includes neither TLS handshakes nor connections that claim to be from nodes
        (``_peer_links``), so those are added here.
        """
        connections += len(self._tls_handshakes)
        if connections + len(self._peer_links) <= connections_max:
            return True
        # Links that have authenticated or closed no longer count.
        for connection, link in list(self._peer_links.items()):
            if link.is_up or connection.is_closing():
                del self._peer_links[connection]
        if connections + len(self._peer_links) <= connections_max:
            return True
        # Take the oldest connection of the first group that has any. Each dict is in the order of arrival.
        groups: tuple[dict[Any, Any], ...] = (self._peer_links, self._tls_handshakes, self.clients)
        oldest: Abortable = next(connection for group in groups for connection in group)
        for group in groups:
            group.pop(oldest, None)
        if oldest is newest:
            return False
        oldest.abort()
        return True

    def add_peer(self, transport: asyncio.Transport, link: PeerLink) -> None:
        """Register a connection that claims to be a peer. It counts until its link is up."""
        self._peer_links[transport] = link

    def discard(self, transport: asyncio.Transport | None) -> None:
        """Forget a client that has authenticated or disconnected."""
        if transport is not None:
            self.clients.pop(transport, None)
