"""Accepts connections while a node does not belong to a cluster yet."""

import asyncio
from typing import cast

from django_keyspace.exceptions import KeyspaceError, NoLeader
from django_keyspace.node.cluster.handshake import is_peer_hello
from django_keyspace.node.cluster.peers import Peers
from django_keyspace.protocol.frames import CONNECTION_ID, HELLO_BYTES_MAX, Decoder, Encoder, FrameReader


class JoiningConnection(asyncio.Protocol):
    """A connection to a node that has no cluster yet. It serves peers and refuses clients.

    Arguments:
        peers: takes over the connections of nodes.
        name: the node's name.
    """

    def __init__(self, peers: Peers, name: str) -> None:
        self._peers = peers
        self._name = name
        self._reader = FrameReader(HELLO_BYTES_MAX)
        self._reader.one_by_one = True
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keep the new connection's transport."""
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        """Dispatch on the first message: hand a node to the peers, and refuse a client."""
        transport = self._transport
        if transport is None:
            return
        try:
            # This is empty until the first frame is complete.
            bodies = self._reader.feed(data)
            message = Decoder().decode(bodies[0]) if bodies else None
        except KeyspaceError:
            transport.close()
            return
        if is_peer_hello(message):
            # A peer link replaces this object as the connection's protocol, and continues with the handshake.
            self._peers.accept().take_over(transport, message, self._reader)
        elif bodies:
            error = NoLeader(f"Node {self._name} is waiting for the other nodes of its cluster. Nothing was done.")
            transport.write(Encoder(HELLO_BYTES_MAX).encode((CONNECTION_ID, error.code, str(error))))
            transport.close()
