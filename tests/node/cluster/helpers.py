"""Nodes with real links and a fake runtime."""

import asyncio
import socket
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from random import Random
from typing import Any

import pytest

from django_keyspace.node.cluster.handshake import LINK, PeerHello
from django_keyspace.node.cluster.joining_listener import JoiningConnection
from django_keyspace.node.cluster.peers import Credentials, Peers
from django_keyspace.node.raft import BadMessage, Membership, make_membership
from django_keyspace.node.security.tls import ServerTls
from django_keyspace.node.state.identity import member_info
from tests.support.certificates import Certificates
from tests.support.waiting import until

CLUSTER = "c0ffee"
FRAME_BYTES_MAX = 8 * 1024 * 1024
IDS = {"a": "a.00000001", "b": "b.00000002", "c": "c.00000003"}


class FakeRuntime:
    """Records what it receives."""

    def __init__(self) -> None:
        self.received: list[tuple[str, Any]] = []
        self.lost: list[str] = []
        self.gone: list[str] = []
        self.refuses = False

    def receive(self, sender: str, frames: Any) -> None:
        if self.refuses:
            raise BadMessage("nonsense")
        self.received += [(sender, frame) for frame in frames]

    def peer_lost(self, node: str, *, is_gone: bool = False) -> None:
        (self.gone if is_gone else self.lost).append(node)


class Node:
    """A listener and the links of one node."""

    def __init__(self, name: str, cluster: str | None = CLUSTER, **options: Any) -> None:
        self.runtime = FakeRuntime()
        self.socket = socket.socket()
        self.socket.bind(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self.socket.getsockname()[1]}"
        self.tls: ServerTls | None = options.pop("tls", None)
        node = options.pop("node", IDS.get(name, f"{name}.00000009"))
        credentials = Credentials(options.pop("secret", None), self.tls.dialling if self.tls else None)
        answer = options.pop("answer", None)
        hello = replace(PeerHello(node, cluster, LINK, self.address, 5, (16, 1000)), **options)
        self.node, self.hello, self.credentials = node, hello, credentials
        self.peers = Peers(hello, credentials, FRAME_BYTES_MAX, Random(1), answer)

    async def listen(self) -> None:
        self.server = await asyncio.get_running_loop().create_server(
            lambda: JoiningConnection(self.peers, self.node),
            sock=self.socket,
            ssl=self.tls.context if self.tls else None,
        )

    async def begin(self, membership: Membership) -> None:
        await self.listen()
        self.peers.start(self.runtime, membership)

    async def end(self) -> None:
        self.server.close()
        await self.peers.stop()


def members_of(*nodes: Node, **more: Any) -> Membership:
    info = {node.node: member_info(node.node.partition(".")[0], node.address) for node in nodes}
    return make_membership(info, info=info, **more)


@pytest.fixture
async def started() -> AsyncIterator[Callable[..., Any]]:
    """Starts nodes that are members of one cluster."""
    running: list[Node] = []

    async def start(*nodes: Node, membership: Membership | None = None) -> None:
        running.extend(nodes)
        for node in nodes:
            await node.begin(membership if membership is not None else members_of(*nodes))

    yield start
    for node in running:
        await node.end()


async def until_linked(first: Node, second: Node) -> None:
    await until(lambda: second.node in first.peers._dialled and first.node in second.peers._dialled)


def tls_of(certificates: Certificates, name: str, *, ca: str | None = None, authority: Any = None) -> ServerTls:
    cert, key = certificates.issue(name, "127.0.0.1", authority)
    found = ServerTls(cert, key, None)
    found.meet_peers(ca or certificates.ca)
    return found
