"""Unread replies and unauthenticated connections cannot exhaust a node's memory or connections."""

import contextlib
import os
import socket
from collections import Counter

import pytest

from django_keyspace.exceptions import Overloaded
from django_keyspace.node.server import output_memory
from django_keyspace.node.server.output_memory import STALLED_S, OutputBudget
from django_keyspace.node.server.unauthenticated import UnauthenticatedConnections
from django_keyspace.protocol.frames import Encoder
from django_keyspace.protocol.large_frames import LONG_BYTES
from django_keyspace.testing import running_node
from tests.node.conftest import RawClient


class Connection:
    """A transport whose client takes nothing."""

    def __init__(self, held_bytes: int = 0) -> None:
        self.held_bytes = held_bytes
        self.is_aborted = False

    def get_write_buffer_size(self) -> int:
        return self.held_bytes

    def abort(self) -> None:
        self.is_aborted, self.held_bytes = True, 0

    def is_closing(self) -> bool:
        return self.is_aborted


def test_unread_replies_share_one_memory_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(output_memory, "BYTES_MAX", 100)
    now_s = 0.0
    limit = OutputBudget(lambda: now_s)
    limit.require_room(10**9)  # one may be larger than the limit
    stuck, slow = Connection(50), Connection(40)
    limit.track(stuck)  # type: ignore[arg-type]
    limit.track(slow)  # type: ignore[arg-type]
    limit.require_room(10)
    with pytest.raises(Overloaded, match="have not read"):
        limit.require_room(11)
    now_s, slow.held_bytes = STALLED_S, 30
    limit.require_room(60)
    assert stuck.is_aborted and not slow.is_aborted, "who takes something may stay"
    limit.untrack(slow)  # type: ignore[arg-type]
    limit.require_room(10**9)


def test_large_reply_encodes_like_a_small_one() -> None:
    value = os.urandom(2 * LONG_BYTES)
    for result in (value, (value, 3, 5, "n1")):
        parts = OutputBudget(lambda: 0.0).encode_large_reply(7, "ok", result)
        assert b"".join(parts) == Encoder(2**23).encode((7, "ok", result))
        assert any(part is value for part in parts), "it was copied"
    assert OutputBudget(lambda: 0.0).encode_large_reply(7, "ok", (b"small", 3)) == []


def test_oldest_unauthenticated_connection_is_dropped_for_a_new_one() -> None:
    unauthenticated = UnauthenticatedConnections()
    connections = [Connection() for _ in range(4)]
    for number, connection in enumerate(connections[:3], 1):
        assert unauthenticated.add(connection, number, 3)  # type: ignore[arg-type]
    unauthenticated.discard(connections[0])  # type: ignore[arg-type]
    assert unauthenticated.add(connections[3], 4, 3)  # type: ignore[arg-type]
    assert [one.is_aborted for one in connections] == [False, True, False, False]
    full = UnauthenticatedConnections()
    assert not full.add(connections[0], 4, 3), "all others are known"  # type: ignore[arg-type]


def test_stalled_tls_handshake_is_dropped_for_a_new_connection() -> None:
    unauthenticated = UnauthenticatedConnections()
    silent = [Connection() for _ in range(4)]
    assert [unauthenticated.add_handshake(one, 0, 2) for one in silent] == [True] * 4  # type: ignore[arg-type]
    assert [one.is_aborted for one in silent] == [True, True, False, False]
    unauthenticated.discard_handshake(silent[2])  # type: ignore[arg-type]
    assert unauthenticated.add(silent[2], 1, 2) and not silent[3].is_aborted  # type: ignore[arg-type]
    assert not UnauthenticatedConnections().add_handshake(silent[0], 2, 2), "all others are known"  # type: ignore[arg-type]


def test_clients_connect_when_unauthenticated_connections_fill_the_limit() -> None:
    with running_node(connections_max=8) as node:
        host, _, port = node.address.rpartition(":")
        held = []
        try:
            for _ in range(120):
                held.append(socket.create_connection((host, int(port)), timeout=20))
            client = RawClient(node.address)
            client.send((1, "incr", 0, b"n", 1, 0, None, 0))
            assert client.receive()[1:] == ("ok", 1)
            client.close()
        finally:
            for connection in held:
                connection.close()


def status_of(client: RawClient) -> str | None:
    """Read a client's reply, and return its status; None if the node has dropped the client."""
    try:
        reply = client.receive()
    except ConnectionError:
        return None
    return reply and reply[1]


@pytest.mark.slow
@pytest.mark.exhaustive
def test_clients_that_never_read_do_not_fill_the_memory_of_a_node() -> None:
    with running_node() as node:
        writer = RawClient(node.address)
        writer.send((1, "set", 0, b"big", (1, 0, os.urandom(30_000_000)), None, "always"))
        assert writer.receive()[1] == "ok"
        frozen = [RawClient(node.address) for _ in range(20)]
        for client in frozen:
            client.send((1, "get", 0, b"big"))
        writer.send((2, "incr", 0, b"n", 1, 0, None, 0))
        assert writer.receive()[1:] == ("ok", 1)
        for client in frozen:  # reading would make room for those that the node has not reached yet
            with contextlib.suppress(ConnectionError):
                client.socket.recv(1, socket.MSG_PEEK)
        # The budget and the kernel hold about ten replies. The other clients were refused, or dropped as stalled.
        statuses = Counter(status_of(client) for client in frozen)
        assert 1 <= statuses["ok"] <= 12 and statuses.keys() <= {"ok", Overloaded.code, None}, statuses
        for client in (writer, *frozen):
            client.close()
